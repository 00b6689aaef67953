"""A pool of resources that are opened on demand, shared by requests and closed when idle."""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Hashable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import trio

from dfs.s3.errors import S3Error
from dfs.s3.failures import as_s3_error

log = logging.getLogger(__name__)
T = TypeVar("T")
IDLE_TIMEOUT = 60.0  # seconds


@dataclass(slots=True)
class _Entry(Generic[T]):
    value: T | None = None
    failure: S3Error | None = None
    users: set[trio.CancelScope] = field(default_factory=set)
    lifetime: trio.CancelScope = field(default_factory=trio.CancelScope)  # ends with retirement
    opened: trio.Event = field(default_factory=trio.Event)
    released: trio.Event = field(default_factory=trio.Event)
    closed: trio.Event = field(default_factory=trio.Event)


class IdlePool(Generic[T]):
    """Runs each resource in a task of its own, so that it outlives the request that opened it.

    A *retired* resource gets no new users, and closes when its last user has left. A resource
    retires after `IDLE_TIMEOUT`, or as the least recently used one when the pool exceeds `limit`.
    """

    def __init__(self, nursery: trio.Nursery, limit: int) -> None:
        self._nursery = nursery
        self._limit = limit
        self._entries: dict[Hashable, _Entry[T]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def peek(self, key: Hashable) -> T | None:
        """The resource, if it is open and not retired."""
        return self._entries[key].value if key in self._entries else None

    @contextlib.asynccontextmanager
    async def use(
        self,
        key: Hashable,
        opener: Callable[[], contextlib.AbstractAsyncContextManager[T]],
        *,
        renew: bool = True,
    ) -> AsyncIterator[T]:
        """Share a resource. Raises `S3Error` if it fails to open, or fails during the block.

        Without `renew`, this use does not postpone the retirement.
        """
        entry = self._entries.pop(key, None)
        if entry is None:
            entry, renew = _Entry(), True
            self._nursery.start_soon(self._run, key, entry, opener)
        self._entries[key] = entry
        if len(self._entries) > self._limit:
            self.retire(next(iter(self._entries)))
        if renew:
            entry.lifetime.deadline = trio.current_time() + IDLE_TIMEOUT
        with trio.CancelScope() as user:
            entry.users.add(user)
            try:
                while entry.value is None:
                    await entry.opened.wait()
                yield entry.value
            finally:
                entry.users.remove(user)
                entry.released.set()
        if user.cancelled_caught and entry.failure is not None:
            raise S3Error(entry.failure.code, entry.failure.message)

    def retire(self, key: Hashable) -> None:
        """Make the next user open the resource again."""
        if (entry := self._entries.pop(key, None)) is not None:
            entry.lifetime.cancel()

    async def close(self, key: Hashable) -> None:
        """Retire a resource, and wait until it is closed."""
        if (entry := self._entries.get(key)) is not None:
            self.retire(key)
            await entry.closed.wait()

    def retire_all(self) -> None:
        """Let all tasks of the pool end."""
        for key in list(self._entries):
            self.retire(key)

    async def _run(
        self,
        key: Hashable,
        entry: _Entry[T],
        opener: Callable[[], contextlib.AbstractAsyncContextManager[T]],
    ) -> None:
        try:
            async with opener() as entry.value:
                entry.opened.set()
                with entry.lifetime:
                    await trio.sleep_forever()
                self._remove(key, entry)
                while entry.users:
                    entry.released = trio.Event()
                    await entry.released.wait()
        except Exception as e:
            entry.failure = as_s3_error(e)
            log.info("a session failed: %s", entry.failure)
            for user in entry.users:
                user.cancel()
        finally:
            self._remove(key, entry)
            entry.closed.set()

    def _remove(self, key: Hashable, entry: _Entry[T]) -> None:
        if self._entries.get(key) is entry:
            del self._entries[key]
