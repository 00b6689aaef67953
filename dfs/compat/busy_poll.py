"""COMPAT(0.6): the released `BusyPoller`. dfs no longer uses it, and it does not spin."""

from collections.abc import Callable

SPIN_SECONDS = 100e-6
MAX_SKIPS = 64


class BusyPoller:
    """Polls one device; `ready(0)` checks for a request without blocking."""

    def __init__(self, ready: Callable[[int], object]) -> None:
        self._ready = ready

    def look(self) -> bool:
        """Return whether a request is queued."""
        return bool(self._ready(0))
