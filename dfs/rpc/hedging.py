"""Asking several nodes for one thing, so that one that hangs costs a moment and not its timeout.

Who is down refuses at once.  Who hangs, or whose machine does, says nothing, and nobody can tell
that from an answer that takes long.  So others are asked meanwhile, or are not made to wait.  See
"The Tail at Scale", J. Dean and L. A. Barroso, CACM 2013.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import trio

from dfs.errors import DeadlineExceeded, DfsError

K = TypeVar("K")
T = TypeVar("T")
HEAD_START = 0.5  # seconds that one is given before the next is asked as well
STRAGGLER_TIMEOUT = 1.5  # seconds that others are given once enough have answered


async def first_answer(
    whom: Iterable[K], ask: Callable[[K], Awaitable[T]], failures: dict[K, DfsError]
) -> tuple[K, T] | None:
    """Who answered first, and what; None if all failed.

    Each is asked when those before him have failed, or were silent for `HEAD_START`.  `failures`
    gets why each that was asked in vain did not answer.
    """
    found: list[tuple[K, T]] = []
    asked: list[K] = []
    news = trio.lowlevel.ParkingLot()

    async def attempt(one: K) -> None:
        try:
            found.append((one, await ask(one)))
        except DfsError as e:
            failures[one] = e
        news.unpark_all()

    async with trio.open_nursery() as nursery:
        for one in whom:
            asked.append(one)
            nursery.start_soon(attempt, one)
            with trio.move_on_after(HEAD_START):
                while not found and one not in failures:
                    await news.park()
            if found:
                break
        while not found and len(failures) < len(asked):
            await news.park()
        nursery.cancel_scope.cancel()
    if not found:
        return None
    for one in asked:
        if one != found[0][0] and one not in failures:
            failures[one] = DeadlineExceeded("no answer, although another node answered")
    return found[0]


async def all_answers(
    whom: Iterable[K], ask: Callable[[K], Awaitable[T]], *, enough: int = 1
) -> dict[K, T | DfsError]:
    """What each of them says, or why it does not; all are asked at once.

    When `enough` have answered, the others are given `STRAGGLER_TIMEOUT` more.
    """
    found: dict[K, T | DfsError] = {
        one: DeadlineExceeded(
            f"no answer within {STRAGGLER_TIMEOUT:g} s after the other nodes answered"
        )
        for one in whom
    }
    answers = 0

    async def attempt(one: K, scope: trio.CancelScope) -> None:
        nonlocal answers
        try:
            found[one] = await ask(one)
        except DfsError as e:
            found[one] = e
        else:
            answers += 1
            if answers >= enough and scope.deadline == math.inf:
                scope.deadline = trio.current_time() + STRAGGLER_TIMEOUT

    async with trio.open_nursery() as nursery:
        for one in found:
            nursery.start_soon(attempt, one, nursery.cancel_scope)
    return found
