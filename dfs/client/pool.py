"""A pool of resources that are opened on demand, shared by requests and closed when idle."""

import contextlib
from collections.abc import AsyncIterator, Callable, Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Any

import trio

type Opener[T] = Callable[[], contextlib.AbstractAsyncContextManager[T]]
IDLE_TIMEOUT = 60.0  # seconds


@dataclass(slots=True, eq=False)
class _Entry[T]:
    value: T | None = None
    failure: Exception | None = None
    users: set[trio.CancelScope] = field(default_factory=set)
    lifetime: trio.CancelScope = field(default_factory=trio.CancelScope)  # ends with retirement
    opened: trio.Event = field(default_factory=trio.Event)
    released: trio.Event = field(default_factory=trio.Event)
    closed: trio.Event = field(default_factory=trio.Event)


class IdlePool[T]:
    """Runs each resource in a task of its own, so that it outlives the request that opened it.

    A *retired* resource gets no new users, and closes when its last user has left. A resource
    retires after `IDLE_TIMEOUT`, or as the least recently used one when the pool exceeds `limit`.
    """

    def __init__(self, nursery: trio.Nursery, limit: float = inf) -> None:
        self._nursery = nursery
        self._limit = limit
        self._entries: dict[Hashable, _Entry[T]] = {}
        self._running: set[_Entry[T]] = set()  # including the retired ones
        self._forced = False

    def __len__(self) -> int:
        return len(self._entries)

    def peek(self, key: Hashable) -> T | None:
        """The resource, if it is open and not retired."""
        return self._entries[key].value if key in self._entries else None

    def use(
        self, key: Hashable, opener: Opener[T], *, renew: bool = True
    ) -> contextlib.AbstractAsyncContextManager[T]:
        """Share a resource. If it fails, the block is cancelled and the error is raised.

        Without `renew`, this use does not postpone the retirement.
        """
        entry = self._find_or_open(key, opener)
        if renew:
            entry.lifetime.deadline = trio.current_time() + IDLE_TIMEOUT
        return self._using(entry)

    async def lend(
        self, key: Hashable, opener: Opener[T], idle: float
    ) -> tuple[T, Callable[[], None]]:
        """Return a resource and the function that releases it, for a use that spans many tasks.

        The resource retires `idle` seconds after its last release.
        """
        entry = self._find_or_open(key, opener)
        user = trio.CancelScope()
        entry.users.add(user)
        entry.lifetime.deadline = inf

        def release() -> None:
            entry.users.discard(user)
            entry.released.set()
            if not entry.users:
                entry.lifetime.deadline = trio.current_time() + idle

        try:
            async with self._using(entry) as value:
                return value, release
        except BaseException:
            release()
            raise

    def retire(self, key: Hashable) -> None:
        """Make the next user open the resource again."""
        if (entry := self._entries.pop(key, None)) is not None:
            entry.lifetime.cancel()

    async def close(self, key: Hashable) -> None:
        """Retire a resource, and wait until it is closed."""
        if (entry := self._entries.get(key)) is not None:
            self.retire(key)
            await entry.closed.wait()

    def retire_all(self, *, force: bool = False) -> None:
        """Let all tasks of the pool end. With `force`, they do not wait for their users."""
        self._entries.clear()
        self._forced = force
        for entry in self._running:
            entry.lifetime.cancel()
            entry.released.set()

    def _failure(self, key: Any, error: Exception, *, opened: bool) -> Exception:
        """The error for the users of a failed resource. Subclasses translate and log it."""
        return error

    def _find_or_open(self, key: Hashable, opener: Opener[T]) -> _Entry[T]:
        entry = self._entries.pop(key, None)
        if entry is None or entry.lifetime.cancel_called:
            entry = _Entry(lifetime=trio.move_on_at(trio.current_time() + IDLE_TIMEOUT))
            self._running.add(entry)
            self._nursery.start_soon(self._run, key, entry, opener)
        self._entries[key] = entry
        if len(self._entries) > self._limit:
            self.retire(next(iter(self._entries)))
        return entry

    @contextlib.asynccontextmanager
    async def _using(self, entry: _Entry[T]) -> AsyncIterator[T]:
        with trio.CancelScope() as user:
            entry.users.add(user)
            try:
                while entry.value is None:
                    await entry.opened.wait()
                yield entry.value
            finally:
                entry.users.discard(user)
                entry.released.set()
        if user.cancelled_caught and entry.failure is not None:
            raise entry.failure

    async def _run(self, key: Hashable, entry: _Entry[T], opener: Opener[T]) -> None:
        try:
            async with opener() as entry.value:
                entry.opened.set()
                with entry.lifetime:
                    await trio.sleep_forever()
                self._remove(key, entry)
                while entry.users and not self._forced:
                    entry.released = trio.Event()
                    await entry.released.wait()
        except Exception as e:  # one resource must not end the others
            entry.failure = self._failure(key, e, opened=entry.opened.is_set())
            for user in entry.users:
                user.cancel()
        finally:
            self._remove(key, entry)
            self._running.remove(entry)
            entry.closed.set()

    def _remove(self, key: Hashable, entry: _Entry[T]) -> None:
        if self._entries.get(key) is entry:
            del self._entries[key]
