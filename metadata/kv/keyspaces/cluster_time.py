"""The time by which values expire: the median of the metadata nodes' clocks.

Expiry destroys data, so one wrong clock must not decide it. Each sample is kept as an offset from
the local monotonic clock, and thus outlasts a partition and a jump of the local wall clock.
"""

import math
from collections.abc import Collection

from dfs.base.clock import Clock

MAX_ROUND_TRIP = 1.0  # seconds; a slower reply is too old for a sample
TOLERANCE = 1_000_000  # us by which the local clock may differ from the median, and still be used
MAX_DISAGREEMENT = 300_000_000  # us between clocks that confirm each other


class ClusterTime:
    """Microseconds since 1970."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offsets: dict[int, int] = {}  # peer -> its wall clock less the local monotonic one
        self._sorted: list[int] = []
        self._nodes = math.inf  # in the cluster, including the local one

    def observe(self, node: int, time: int, asked_at: float) -> None:
        """Record a peer's wall clock, from the reply to a request of the monotonic `asked_at`."""
        now = self._clock.monotonic()
        if now - asked_at <= MAX_ROUND_TRIP:
            self._offsets[node] = time - int(now * 1e6)
            self._sorted = sorted(self._offsets.values())

    def keep_only(self, peers: Collection[int]) -> None:
        """Note the current peers, and forget the nodes that have left the cluster."""
        self._nodes = len(peers) + 1
        self._offsets = {node: offset for node, offset in self._offsets.items() if node in peers}
        self._sorted = sorted(self._offsets.values())

    @property
    def samples(self) -> int:
        """The number of known clocks, including the local one."""
        return len(self._sorted) + 1

    def is_known(self) -> bool:
        """Whether `now` is right even if one clock is wrong, or no further clock could help.

        A majority of the clocks is not enough: if two of three differ, either can be the wrong one.
        """
        if self.samples >= self._nodes:
            return True
        if 2 * self.samples <= self._nodes:
            return False
        now = self.now()
        base = int(self._clock.monotonic() * 1e6)
        clocks = (self._clock.time_ns() // 1000, *(base + offset for offset in self._sorted))
        return 2 * sum(abs(time - now) <= MAX_DISAGREEMENT for time in clocks) > self.samples

    def now(self) -> int:
        """The median. With an even number of clocks, it is the earlier of the middle two."""
        own = self._clock.time_ns() // 1000
        offsets = self._sorted
        if not offsets:
            return own
        base = int(self._clock.monotonic() * 1e6)
        middle = len(offsets) // 2
        median = min(own, base + offsets[middle])
        if middle:
            median = max(median, base + offsets[middle - 1])
        return own if abs(median - own) <= TOLERANCE else median
