"""Run a trio program on a virtual clock with a scheduler that follows a seed."""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, TypeVar

import trio
import trio.testing

from dfs.errors import leaves

T = TypeVar("T")


def run_seeded(fn: Callable[..., Awaitable[T]], *args: Any, seed: int) -> T:
    """Call `trio.run(fn, *args)` on a virtual clock that jumps whenever all tasks wait.

    The order of tasks is reproducible, through the switch that trio's own test suite uses.
    """
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]  # Final, but a switch
    trio._core._run._r = Random(seed)
    return trio.run(fn, *args, clock=trio.testing.MockClock(autojump_threshold=0))


def run_judged(
    fn: Callable[[], Awaitable[Any]], *, seed: int, name: str, wanted: tuple[type[Exception], ...]
) -> list[str]:
    """Run a schedule, and return its first exception of a `wanted` type as a violation.

    If there is none, the exception is a bug in the scenario and is raised again.
    """
    try:
        run_seeded(fn, seed=seed)
    except BaseException as e:
        found = next((x for x in leaves(e) if isinstance(x, wanted)), None)
        if found is None:
            raise
        return [f"{name} seed {seed}: {type(found).__name__}: {found}"]
    return []
