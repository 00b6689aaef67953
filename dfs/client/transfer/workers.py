"""Runs the operations of a copy side by side, so that their commits are batched."""

from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, islice
from typing import TypeVar

import trio

T = TypeVar("T")

WORKERS = 12
LOCAL_WORKERS = 8  # for a local target, which has no commits


async def for_each(items: Iterable[T], function: Callable[[T], Awaitable[None]]) -> None:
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
