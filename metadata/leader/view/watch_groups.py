"""Lets the long watches of idle sessions end together.

The end of a watch wakes the leader, and the other replicas, which confirm that it still leads.
Watches that end together share these wake-ups, and those of one volume also the confirmations.
"""

from math import inf

from dfs.base.clock import Clock

MIN_WAIT = 2.0  # seconds; no watch is shortened to less
MAX_MEMBERS = 16  # of a group, because other requests wait while a group is answered


class WatchGroups:
    """The newest group of one node. A group stays together, because its sessions ask together."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ends_at = -inf
        self._members = 0

    def join(self, wait: float) -> float:
        """Return the seconds to hold a watch that may be held for up to `wait` seconds."""
        if wait <= MIN_WAIT:
            return wait
        now = self._clock.monotonic()
        if self._ends_at < now + MIN_WAIT or self._members == MAX_MEMBERS:
            self._ends_at = now + wait
            self._members = 0
        self._members += 1
        return min(wait, self._ends_at - now)
