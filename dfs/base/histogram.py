"""A latency histogram that is cheap enough for the path of every request.

The histogram of `prometheus_client` takes locks, and importing that library takes 70 ms.
"""

from bisect import bisect_left
from collections.abc import Sequence
from math import inf

# The inclusive upper bounds of the buckets, in seconds.
BOUNDS = (
    0.000025, 0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0, 30.0, inf,
)  # fmt: skip


class LatencyHistogram:
    """The number of events in each bucket of `BOUNDS`, and the sum of their durations."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * len(BOUNDS)
        self.seconds = 0.0

    def observe(self, seconds: float) -> None:
        """Count one event. Racing threads may lose an update."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.seconds += seconds


def quantile(share: float, buckets: Sequence[tuple[float, float]]) -> float:
    """Estimate a quantile from ascending (upper bound, cumulative count) with at least one event.

    Like Prometheus, it interpolates within a bucket and never exceeds the largest finite bound.
    """
    rank = share * buckets[-1][1]
    lower = below = 0.0
    for upper, count in buckets[:-1]:
        if count >= rank:
            return lower + (upper - lower) * (rank - below) / (count - below)
        lower = upper
        below = count
    return lower
