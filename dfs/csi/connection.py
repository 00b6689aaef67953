"""Connecting to the cluster for one call: as the driver, or as who the call's secrets say.

A secret `credential` is the content of a `credential.pem`, or of a user's file (`dfs user add`).
It is only ever in memory, and read there like a file.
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

CREDENTIAL, KEY = "credential", "key"  # in a call's secrets; the latter of an encrypted volume
NAME = "csi"  # what nodes know us by


@contextlib.asynccontextmanager
async def connect_as_caller(file: Path, secrets: Mapping[str, str]) -> AsyncIterator[Cluster]:
    """The cluster of a cluster file, for the length of a call."""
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
    """The registry of volumes, likewise."""
    async with connect_as_caller(file, secrets) as cluster, registry(cluster) as found:
        yield found
