"""Judges whether this node is fit to lead volumes.

A node with a failed disk, or with too little CPU time, can answer just often enough to prevent a
failover. It must therefore notice the condition itself, and give its volumes away (`stepdown.py`).

A node is *starved* if its timers are late although it uses little CPU time. A node that is late
because of its own work is only busy, and that work would follow the volumes to their next leader.

A starved node can look healthy once it has no work. If all machines are overloaded, the volumes
would then move in a circle. A *probation* therefore follows, in which the node takes no volume from
a working leader, and which doubles with each relapse. The node keeps the volumes that it still has.
Otherwise the first node to end its probation would collect the volumes of all others.
"""

from collections import deque
from collections.abc import Callable
from math import inf
from typing import NamedTuple

TICKS = 5  # that are judged together, so that a single pause of the process does not count
LATE = 0.1  # seconds by which most of them must be late
LOW_SHARE = 0.2  # of a core
VERDICT_LIFETIME = 10.0  # seconds after its last late tick for which a node counts as starved
PROBATION = 60.0  # seconds after that tick
MAX_PROBATION = 3600.0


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
        self._starved_since = -inf  # the first tick of the latest period of starvation
        self._starved_at = -inf  # its last tick
        self._probation = PROBATION

    def note_tick(self, late: float, cpu_seconds: float) -> None:
        """Record how late a periodic timer has fired, and the total CPU time of the process."""
        now = self._now()
        self._ticks.append(_TickSample(now, cpu_seconds, is_late=late >= LATE))
        if late < LATE or sum(tick.is_late for tick in self._ticks) <= TICKS // 2:
            return
        first = self._ticks[0]
        if cpu_seconds - first.cpu_seconds >= LOW_SHARE * (now - first.at):
            return
        healthy_for = now - self._starved_at
        if healthy_for >= 2 * self._probation:
            self._probation = PROBATION
        elif healthy_for >= self._probation:
            self._probation = min(2 * self._probation, MAX_PROBATION)
        if not self._is_starved():
            self._starved_since = now
        self._starved_at = now

    def _is_starved(self) -> bool:
        return self._now() < self._starved_at + VERDICT_LIFETIME

    def starved_for(self) -> float:
        """The seconds for which the present starvation has been observed, or 0."""
        return self._starved_at - self._starved_since if self._is_starved() else 0.0

    def impairment(self) -> str:
        """Why this node should give its volumes away, or ""."""
        if fault := self.disk_fault():
            return fault
        return "the process gets too little CPU time" if self._is_starved() else ""

    def objection(self) -> str:
        """Why this node should take no volume from a working leader, or ""."""
        if impairment := self.impairment():
            return impairment
        on_probation = self._now() < self._starved_at + self._probation
        return "the process has recently had too little CPU time" if on_probation else ""
