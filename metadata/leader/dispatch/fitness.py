"""Judges whether this node is fit to lead volumes.

A node with a failed disk, or with too little CPU time, can answer just often enough to prevent a
failover. It must therefore notice the condition itself, and give its volumes away (`stepdown.py`).

A node is *starved* if its timers are late although it uses little CPU time. A node that is late
because of its own work is only busy, and that work would follow the volumes to their next leader.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import NamedTuple

TICKS = 5  # that are judged together, so that a single pause of the process does not count
LATE = 0.1  # seconds by which most of them must be late
LOW_SHARE = 0.2  # of a core
# Seconds for which the verdict stays. A starved node looks healthy once it has no work.
PROBATION = 60.0


class _TickSample(NamedTuple):
    at: float
    cpu_seconds: float
    is_late: bool


class LeaderFitness:
    """The verdict on this node. `now` returns monotonic seconds."""

    def __init__(self, now: Callable[[], float], disk_fault: Callable[[], str]) -> None:
        """`disk_fault` returns the verdict of the disk probe, or ""."""
        self.disk_fault = disk_fault
        self._now = now
        self._ticks: deque[_TickSample] = deque(maxlen=TICKS)
        self._starved_until = -inf

    def note_tick(self, late: float, cpu_seconds: float) -> None:
        """Record how late a periodic timer has fired, and the total CPU time of the process."""
        now = self._now()
        self._ticks.append(_TickSample(now, cpu_seconds, is_late=late >= LATE))
        if late < LATE or sum(tick.is_late for tick in self._ticks) <= TICKS // 2:
            return
        first = self._ticks[0]
        if cpu_seconds - first.cpu_seconds < LOW_SHARE * (now - first.at):
            self._starved_until = now + PROBATION

    def impairment(self) -> str:
        """Why another node should lead instead of this one, or ""."""
        if fault := self.disk_fault():
            return fault
        return "the process gets too little CPU time" if self._now() < self._starved_until else ""
