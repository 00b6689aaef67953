"""Adaptive busy polling of the FUSE device before the request loop sleeps.

A program usually sends its next request within microseconds of a reply; SQLite sends forty for one
transaction. Sleeping and waking takes longer than that, and costs both sides more CPU time. If no
request comes, because the program is computing or waiting for this CPU, polling backs off
exponentially, like the kernel's halt polling.
"""

import os
from collections.abc import Callable
from time import perf_counter

SPIN_SECONDS = 100e-6  # seconds
MAX_SKIPS = 64  # the most spins that are skipped after an unsuccessful one


class BusyPoller:
    """The polling state of one device; `ready(0)` checks for a request without blocking."""

    __slots__ = ("_pause", "_ready", "_skip")

    def __init__(self, ready: Callable[[int], object]) -> None:
        """Disable spinning on a single CPU, where no program could send a request meanwhile."""
        self._ready = ready
        self._skip = 0.0 if len(os.sched_getaffinity(0)) > 1 else float("inf")
        self._pause = 0

    def look(self) -> bool:
        """Return whether a request is queued or arrives within `SPIN_SECONDS`."""
        ready = self._ready
        if ready(0):  # A request that is already queued does not show that spinning pays off.
            return True
        if self._skip:
            self._skip -= 1
            return False
        until = perf_counter() + SPIN_SECONDS
        while not ready(0):
            if perf_counter() > until:
                self._skip, self._pause = self._pause, min(2 * self._pause + 1, MAX_SKIPS)
                return False
        self._pause >>= 1
        return True
