"""Eagerness: looking for the next request for a moment before going to sleep.

A program that has its answer mostly asks again within microseconds: SQLite does forty times for one
transaction.  To sleep and be woken in between takes longer than that, and costs both sides more
processor time.  Where nothing comes, because the program computes or waits for this very processor,
the look is left out ever more often, as in the kernel's own polling before it halts.
"""

import os
from collections.abc import Callable
from time import perf_counter

SPIN_SECONDS = 100e-6  # seconds
MAX_SKIPS = 64  # looks that are left out after one in vain


class BusyPoller:
    """Of one device; `ready(0)` says without waiting whether it has a request."""

    __slots__ = ("_pause", "_ready", "_skip")

    def __init__(self, ready: Callable[[int], object]) -> None:
        """With one processor nobody could ask meanwhile: then it never looks."""
        self._ready = ready
        self._skip = 0.0 if len(os.sched_getaffinity(0)) > 1 else float("inf")
        self._pause = 0

    def look(self) -> bool:
        """Whether a request is there, or has come within a moment."""
        if self._skip:
            self._skip -= 1
            return bool(self._ready(0))
        ready, until = self._ready, perf_counter() + SPIN_SECONDS
        while not ready(0):
            if perf_counter() > until:
                self._skip, self._pause = self._pause, min(2 * self._pause + 1, MAX_SKIPS)
                return False
        self._pause >>= 1
        return True
