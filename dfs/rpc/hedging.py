"""Hedged requests, so that a hung node costs a short delay instead of a full timeout.

A node that is down refuses the connection at once, but a hung node looks like a slow one. See Dean
and Barroso, "The Tail at Scale", CACM 2013.
"""

import math
from collections.abc import Awaitable, Callable, Iterable

import trio

from dfs.errors import DeadlineExceeded, DfsError

HEAD_START = 0.5  # seconds before the next node is asked as well
STRAGGLER_TIMEOUT = 1.5  # seconds to wait for the rest after enough nodes have replied


async def first_answer[K, T](
    nodes: Iterable[K], ask: Callable[[K], Awaitable[T]], failures: dict[K, DfsError]
) -> tuple[K, T] | None:
    """Return the first node that replies, and its reply; None if all fail.

    Each node is asked once the previous one has failed or `HEAD_START` has passed. `failures`
    receives the error of every other node that was asked.
    """
    found: list[tuple[K, T]] = []
    asked: list[K] = []
    progress = trio.lowlevel.ParkingLot()

    async def attempt(node: K) -> None:
        try:
            found.append((node, await ask(node)))
        except DfsError as e:
            failures[node] = e
        progress.unpark_all()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            asked.append(node)
            nursery.start_soon(attempt, node)
            with trio.move_on_after(HEAD_START):
                while not found and node not in failures:
                    await progress.park()
            if found:
                break
        while not found and len(failures) < len(asked):
            await progress.park()
        nursery.cancel_scope.cancel()
    if not found:
        return None
    for node in asked:
        if node != found[0][0] and node not in failures:
            failures[node] = DeadlineExceeded("no answer, although another node answered")
    return found[0]


async def all_answers[K, T](
    nodes: Iterable[K], ask: Callable[[K], Awaitable[T]], *, enough: int = 1
) -> dict[K, T | DfsError]:
    """Ask all nodes at once, and return each node's reply or error.

    After `enough` replies, the other nodes have `STRAGGLER_TIMEOUT` more seconds.
    """
    found: dict[K, T | DfsError] = {
        node: DeadlineExceeded(
            f"no answer within {STRAGGLER_TIMEOUT:g} s after the other nodes answered"
        )
        for node in nodes
    }
    answers = 0

    async def attempt(node: K, scope: trio.CancelScope) -> None:
        nonlocal answers
        try:
            found[node] = await ask(node)
        except DfsError as e:
            found[node] = e
        else:
            answers += 1
            if answers >= enough and scope.deadline == math.inf:
                scope.deadline = trio.current_time() + STRAGGLER_TIMEOUT

    async with trio.open_nursery() as nursery:
        for node in found:
            nursery.start_soon(attempt, node, nursery.cancel_scope)
    return found
