"""Serializes the calls that change the same volume, snapshot or mount."""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator

import trio

from dfs.csi.refusal import Refused

LOCK_TIMEOUT = 30.0  # seconds that a call waits for others


class NamedLocks:
    """One lock for each name, which exists only while a call holds or awaits it."""

    def __init__(self) -> None:
        self._locks: dict[str, trio.Lock] = {}
        self._users: Counter[str] = Counter()

    @contextlib.asynccontextmanager
    async def hold(self, name: str) -> AsyncIterator[None]:
        """Hold the lock of `name`; raises `Refused` if other calls keep it for too long."""
        lock = self._locks.setdefault(name, trio.Lock())
        self._users[name] += 1
        try:
            with trio.move_on_after(LOCK_TIMEOUT) as scope:
                await lock.acquire()
            if scope.cancelled_caught:
                raise Refused("ABORTED", f"another call for {name} is in progress: retry later")
            try:
                yield
            finally:
                lock.release()
        finally:
            self._users[name] -= 1
            if not self._users[name]:
                del self._users[name], self._locks[name]
