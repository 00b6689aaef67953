"""Connects to the cluster for one CSI call, with the caller's credential or the driver's own.

The secret `credential` has the content of a `credential.pem` or of a user's file (`dfs user add`).
The driver passes it to the client library in a memory file, so it never reaches a disk.
"""

import contextlib
import os
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import trio

from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.opening import registry
from dfs.client.registry import Registry
from dfs.system import linux
from dfs.system.usertext import trim, with_cluster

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
    memory = linux.memfd_create("credential")
    try:
        os.write(memory, secret)
        async with reached(Path(f"/proc/self/fd/{memory}"), name=NAME) as cluster:
            yield cluster
    finally:
        os.close(memory)


@contextlib.asynccontextmanager
async def registry_as_caller(file: Path, secrets: Mapping[str, str]) -> AsyncIterator[Registry]:
    """Connect like `connect_as_caller`, and open the volume registry."""
    async with connect_as_caller(file, secrets) as cluster, registry(cluster) as found:
        yield found
