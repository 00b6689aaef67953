"""The time limit of one phase of a GC cycle.

A phase that runs out of time keeps its position in the database. The report lists it under
`unfinished`, and the next cycle begins at once.

A cycle can delete only if it has counted all its own roots, which a fixed limit could prevent for
ever in a busy cluster. From the second cycle on that fails to count them, the limits therefore
double, up to 16 minutes. A cycle that finishes counting, releasing and deleting halves them again.
"""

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
