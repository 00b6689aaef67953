"""Connects to the cluster for one CSI call, with the caller's credential or the driver's own.

The secret `credential` has the content of a `credential.pem` or of a user's file (`dfs user add`).
The driver passes it to the client library in a memory file, so it never reaches a disk.  The same
holds for the secret `PEER.dfs`, an operator's file of another cluster.
"""

import contextlib
import os
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path

import trio

from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.opening import registry
from dfs.client.registry import Registry
from dfs.csi.refusal import Refused, as_refusal, invalid
from dfs.errors import DfsError
from dfs.system import linux
from dfs.system.usertext import split_pem, trim, with_cluster

CREDENTIAL, KEY = "credential", "key"  # entries of a call's secrets; KEY is an encryption key
NAME = "csi"  # the client name that nodes see


@contextlib.asynccontextmanager
async def connect_as_caller(file: Path, secrets: Mapping[str, str]) -> AsyncIterator[Cluster]:
    """Connect to the cluster of a cluster file for the duration of the block."""
    secret = trim(secrets.get(CREDENTIAL, "")).encode()
    if not secret:
        async with reached(file, name=NAME) as cluster:
            yield cluster
        return
    secret = await trio.to_thread.run_sync(with_cluster, secret, file)
    with _memory_file(secret) as path:
        async with reached(path, name=NAME) as cluster:
            yield cluster


@contextlib.contextmanager
def _memory_file(secret: bytes) -> Iterator[Path]:
    memory = linux.memfd_create("credential")
    try:
        os.write(memory, secret)
        yield Path(f"/proc/self/fd/{memory}")
    finally:
        os.close(memory)


@contextlib.asynccontextmanager
async def registry_as_caller(file: Path, secrets: Mapping[str, str]) -> AsyncIterator[Registry]:
    """Connect like `connect_as_caller`, and open the volume registry."""
    async with connect_as_caller(file, secrets) as cluster, registry(cluster) as found:
        yield found


def peer_entry(peer: str) -> str:
    """The entry of a call's secrets that gives access to another cluster."""
    return f"{peer}.dfs"


@contextlib.asynccontextmanager
async def registry_of_peer(peer: str, secrets: Mapping[str, str]) -> AsyncIterator[Registry]:
    """Open the volume registry of another cluster; raises `Refused`, which names that cluster."""
    entry = peer_entry(peer)
    secret = trim(secrets.get(entry, "")).encode()
    if not all(split_pem(secret, entry)):
        raise invalid(
            f"the provisioner secret needs the entry {entry!r}, with the whole file that `dfs user"
            f" add NAME --admin -o {entry}` writes at {peer}"
        )
    async with contextlib.AsyncExitStack() as stack:
        path = stack.enter_context(_memory_file(secret))
        try:
            cluster = await stack.enter_async_context(reached(path, name=NAME))
            volumes = await stack.enter_async_context(registry(cluster))
        except DfsError as e:
            refusal = as_refusal(e)
            why = str(e).replace(str(path), entry)
            raise Refused(refusal.code if refusal else "INTERNAL", f"cluster {peer}: {why}") from e
        yield volumes
