"""Connects to the cluster of a mirror or site."""

import contextlib
import os
from collections.abc import AsyncIterator

from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.errors import Unreachable
from dfs.system import linux
from dfs.volume.records.session_kinds import WorkerName


@contextlib.asynccontextmanager
async def connect_to_peer(credential: bytes) -> AsyncIterator[Cluster]:
    """Connect with the content of a credential file. Raises `Unreachable` or `ConfigError`."""
    async with contextlib.AsyncExitStack() as stack:
        # OpenSSL takes keys only from files.
        file = stack.enter_context(os.fdopen(linux.memfd_create("peer"), "wb", buffering=0))
        file.write(credential)
        ref = ClusterRef.load(f"/proc/self/fd/{file.fileno()}")
        try:
            peer = await stack.enter_async_context(connect(ref, name=WorkerName.GEO.value))
        except Unreachable as e:
            raise Unreachable(
                f"none of its nodes answers at {', '.join(ref.seeds)}: check that cluster and the"
                " network; replication continues by itself"
            ) from e
        yield peer
