"""Runs the operations of a copy side by side, so that their commits are batched."""

from collections.abc import Awaitable, Callable, Hashable, Iterable
from itertools import chain, islice
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

WORKERS = 12
LOCAL_WORKERS = 8  # for a local target, which has no commits


async def for_each[T](items: Iterable[T], function: Callable[[T], Awaitable[None]]) -> None:
    """Call a function on several items at once, starting them in order."""
    rest = iter(items)
    first = [*islice(rest, WORKERS)]
    left = chain(first, rest)

    async def work() -> None:
        for item in left:
            await function(item)

    async with trio.open_nursery() as nursery:
        for _ in first:
            nursery.start_soon(work)


class WorkTurn(NamedTuple):
    """A worker waits for the `earlier` events, does its operation, and sets `done`."""

    earlier: list[trio.Event]
    done: trio.Event


class WorkOrder:
    """Keeps operations with a common key in order. Workers must take them from one queue."""

    def __init__(self) -> None:
        self._last = WeakValueDictionary[Hashable, trio.Event]()

    def append(self, keys: list[Hashable]) -> WorkTurn:
        """Return the turn of the next operation."""
        earlier = [event for event in map(self._last.get, keys) if event is not None]
        done = trio.Event()
        for key in keys:
            self._last[key] = done
        return WorkTurn(earlier, done)
