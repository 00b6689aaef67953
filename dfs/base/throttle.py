"""A rate meter and two throttles for background work. The caller supplies all times.

Background work shares the disk and the network with client requests, so it pauses between steps.
Both throttles loosen as the backlog grows, because work that accumulates too fast would never end.
"""

from collections import deque

BUCKET = 10.0  # seconds per bucket of a meter
WINDOW = 120.0  # seconds a meter looks back
LONGEST_STEP = 1.0  # seconds; a longer step counts as this long: it waited for something
LONGEST_REST = 2.0  # seconds
MAX_SPEEDUP = 8.0  # a backlog multiplies a bandwidth at most by this
_START, _ITEMS, _BYTES = range(3)  # positions in a bucket


class RateMeter:
    """Measures items and bytes per second over the last two minutes."""

    __slots__ = ("_buckets", "_since", "bytes", "items")

    def __init__(self) -> None:
        self.items = 0  # in all
        self.bytes = 0
        self._since: float | None = None
        self._buckets: deque[list[float]] = deque()  # [start, items, bytes]

    def add(self, now: float, items: int, size: int = 0) -> None:
        """Count work that was done; `now` in monotonic seconds."""
        self.items += items
        self.bytes += size
        if self._since is None:
            self._since = now
        buckets = self._buckets
        if not buckets or now - buckets[-1][_START] >= BUCKET:
            buckets.append([now, 0, 0])
            while buckets[0][_START] <= now - WINDOW:
                buckets.popleft()
        buckets[-1][_ITEMS] += items
        buckets[-1][_BYTES] += size

    def rates(self, now: float) -> tuple[float, float]:
        """Return (items, bytes) per second over the window, or since the first item if later."""
        if self._since is None:
            return 0.0, 0.0
        recent = [bucket for bucket in self._buckets if bucket[_START] > now - WINDOW]
        span = max(1.0, min(WINDOW, now - self._since))
        items = sum(bucket[_ITEMS] for bucket in recent)
        size = sum(bucket[_BYTES] for bucket in recent)
        return items / span, size / span


class Tranquility:
    """A throttle that pauses `level` times as long as an average step, as in Garage.

    At level 2, a loop uses a third of the disk or CPU on any machine, with no unit to tune. The
    pause shrinks as the queue grows, and is zero from `deep` queued items on.
    """

    __slots__ = ("_average", "deep", "level")

    def __init__(self, level: float = 2.0, deep: int = 10_000) -> None:
        """`level` >= 0; `deep` > 0 items."""
        self.level = level
        self.deep = deep
        self._average = 0.0

    def rest(self, took: float, queue: int = 0) -> float:
        """Seconds to rest after a step of `took` seconds with `queue` items to do."""
        took = min(max(took, 0.0), LONGEST_STEP)
        self._average = took if not self._average else 0.8 * self._average + 0.2 * took
        hurry = max(0.0, 1.0 - queue / self.deep)
        return min(LONGEST_REST, self.level * self._average * hurry)


class BandwidthLimit:
    """A throttle that allows `rate * (1 + backlog / deep)` bytes per second on average.

    The rate grows at most eightfold. After an idle period, one second's worth may pass at once.
    """

    __slots__ = ("_next", "deep", "rate")

    def __init__(self, rate: float, deep: float = 64 << 30) -> None:
        """`rate` > 0 bytes a second; `deep` > 0 bytes."""
        self.rate = rate
        self.deep = deep
        self._next = float("-inf")

    def current(self, backlog: float = 0) -> float:
        """Bytes a second with `backlog` bytes to move."""
        return self.rate * min(MAX_SPEEDUP, 1.0 + max(0.0, backlog) / self.deep)

    def delay(self, now: float, size: int, backlog: float = 0) -> float:
        """Count `size` bytes; seconds to wait before the next ones."""
        start = max(self._next, now - 1.0)
        self._next = start + size / self.current(backlog)
        return max(0.0, self._next - now)
