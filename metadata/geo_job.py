"""The entry point of the geo-replication process, which is a client of several clusters."""

import contextlib
import logging
import os
from collections.abc import AsyncIterator

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import Unreachable
from dfs.geo.replicator import ClusterAccess
from dfs.geo.worker import run_worker
from dfs.system import linux
from dfs.system.log_level import configure_log_level
from dfs.volume.records.params import VolumeParams


@contextlib.asynccontextmanager
async def _connect_to_peer(credential: bytes) -> AsyncIterator[Cluster]:
    async with contextlib.AsyncExitStack() as stack:
        # OpenSSL takes keys only from files.
        file = stack.enter_context(os.fdopen(linux.memfd_create("peer"), "wb", buffering=0))
        file.write(credential)
        ref = ClusterRef.load(f"/proc/self/fd/{file.fileno()}")
        try:
            peer = await stack.enter_async_context(connect(ref, name="geo-replication"))
        except Unreachable as e:
            raise Unreachable(
                f"none of its nodes answers at {', '.join(ref.seeds)}: check that cluster and the"
                " network; replication continues by itself"
            ) from e
        yield peer


def _chunks(cluster: Cluster, params: VolumeParams) -> ChunkClient:
    return ChunkClient(
        cluster.rpc,
        cluster.get_map,
        cluster.clock,
        salt=params["salt"],
        compress=params.get("compress", True),
        random=cluster.random,
        offload=trio.to_thread.run_sync,
        machine=b"",
    )


async def replicate(map_bytes: bytes, number: int) -> None:
    """Run the worker for the metadata node `number`, until no volume has links."""
    configure_log_level(logging.INFO, "dfs.geo")
    known = ClusterMap.decode(map_bytes)
    address = known.address(METADATA, number)
    async with connect(ClusterRef((address,), known.cluster_id), name="geo-replication") as cluster:
        await run_worker(cluster, address, ClusterAccess(_connect_to_peer, _chunks))
