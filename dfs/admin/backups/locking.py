"""Named locks across a cluster, which end with the session of a killed process."""

import contextlib
from collections.abc import AsyncIterator

from dfs.base.hashing import digest
from dfs.base.ids import NO_SESSION
from dfs.client.registry import Registry
from dfs.errors import InUse
from dfs.volume.grants.lock_requests import DONE, TAKE
from dfs.volume.grants.locks import EXCLUSIVE, LockTarget, RangeLock
from dfs.volume.items import REGISTRY_INO

_TARGET = LockTarget(REGISTRY_INO, flock=False)


@contextlib.asynccontextmanager
async def locked(volumes: Registry, name: str) -> AsyncIterator[None]:
    """Lock the byte of the system volume that `name` hashes to. Raises `InUse` at once."""
    offset = int.from_bytes(digest(name.encode())[:7], "big")
    locks = volumes.session.locks
    lock = RangeLock(offset, offset, EXCLUSIVE, (NO_SESSION, 1))
    if await locks.request(TAKE, _TARGET, lock) != DONE:
        raise InUse(
            f"another `dfs backup` command is working on {name}: wait until it ends, or for about"
            " 15 s if it was killed"
        )
    try:
        yield
    finally:
        locks.unlock(_TARGET, lock)
