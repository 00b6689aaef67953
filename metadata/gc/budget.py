"""The time limit of one phase of a GC cycle."""

import sys
from collections.abc import Callable

MILLISECONDS = 30_000


class PhaseBudget:
    """Allows steps until the time is over. `scale` multiplies the time."""

    def __init__(self, now: Callable[[], float], scale: int = 1) -> None:
        self._now = now
        self._until = now() + scale * MILLISECONDS / 1000
        self._owed = scale  # steps that ensure progress, however slow the cluster is

    def step(self) -> None:
        """Record a step that made progress."""
        self._owed -= 1

    @property
    def spent(self) -> bool:
        """Whether the remaining work must wait for the next cycle."""
        return self._owed <= 0 and self._now() >= self._until


def unlimited() -> PhaseBudget:
    """COMPAT(0.3): a budget that is never spent."""
    return PhaseBudget(lambda: 0.0, sys.maxsize)
