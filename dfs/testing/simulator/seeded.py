"""Run a trio program on a virtual clock with a scheduler that follows a seed."""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import trio
import trio.testing

from dfs.cluster.formats import PLAIN
from dfs.errors import leaves
from dfs.testing.simulator.configuration import choose_configuration, configured


def run_seeded[T](fn: Callable[..., Awaitable[T]], *args: Any, seed: int) -> T:
    """Call `trio.run(fn, *args)` on a virtual clock that jumps whenever all tasks wait.

    The order of tasks is reproducible, through the switch that trio's own test suite uses.
    """
    trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]  # Final, but a switch
    trio._core._run._r = Random(seed)
    return trio.run(fn, *args, clock=trio.testing.MockClock(autojump_threshold=0))


def run_scenario[T](
    fn: Callable[..., Awaitable[T]], *args: Any, seed: int, oldest_format: int = PLAIN
) -> T:
    """Like `run_seeded`, in the configuration that `choose_configuration` gives to the seed."""
    with configured(choose_configuration(seed, oldest_format)):
        return run_seeded(fn, *args, seed=seed)


def run_judged(
    fn: Callable[[], Awaitable[Any]],
    *,
    seed: int,
    name: str,
    wanted: tuple[type[Exception], ...],
    oldest_format: int = PLAIN,
) -> list[str]:
    """Call `run_scenario`, and return its first exception of a `wanted` type as a violation.

    If there is none, the exception is a bug in the scenario and is raised again.
    """
    try:
        run_scenario(fn, seed=seed, oldest_format=oldest_format)
    except BaseException as e:
        found = next((x for x in leaves(e) if isinstance(x, wanted)), None)
        if found is None:
            raise
        return [f"{name} seed {seed}: {type(found).__name__}: {found}"]
    return []
