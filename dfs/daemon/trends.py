"""What a daemon remembers of its recent past: disk latency, disk growth and backlogs.

The daemon keeps these samples, so that a single `node.status` is enough for a forecast or an ETA.
All times are monotonic seconds.
"""

from collections import deque
from collections.abc import Mapping
from itertools import pairwise
from math import inf, prod

from dfs.wire.reports.node_status import NodeStatus

INTERVAL = 3.0  # seconds between samples
LATENCY_WINDOW = 15.0
RATE_WINDOW = 120.0
GROWTH_STEP = 60.0  # seconds between samples of the free space
MIN_GROWTH_WINDOW = 600.0
GROWTH_WINDOW = 6 * 3600.0
_TIME = 0  # the position in a sample of (time, free bytes)


class Backlog:
    """The progress of background work since its queue was last empty."""

    def __init__(self, now: float, left: int) -> None:
        self._began = now
        self._left = left
        # Samples of (time, items done so far).
        self._done = deque([(now, 0)], maxlen=int(RATE_WINDOW / INTERVAL))

    def sample(self, now: float, left: int) -> None:
        """Record the number of remaining items."""
        _, done = self._done[-1]
        newly_done = max(0, self._left - left)
        self._done.append((now, done + newly_done))
        self._left = left

    def progress(self) -> tuple[int, int, float, float]:
        """Return (items done, items left, items per second, age in seconds)."""
        then, before = self._done[0]
        now, done = self._done[-1]
        rate = (done - before) / (now - then) if now > then else 0.0
        return done, self._left, rate, now - self._began


class Trends:
    """The samples of one daemon."""

    def __init__(self) -> None:
        self._syncs: deque[tuple[int, float]] = deque(maxlen=int(LATENCY_WINDOW / INTERVAL) + 1)
        self._free: deque[tuple[float, int]] = deque(maxlen=int(GROWTH_WINDOW / GROWTH_STEP) + 1)
        self._backlogs: dict[str, Backlog] = {}
        self._epoch = 0
        self._epoch_at = 0.0
        self._now = -inf
        self._awake_since = 0.0

    def awake(self, now: float) -> float:
        """The seconds since the process started or last hung, as gaps between samples show."""
        return 0.0 if now - self._now > 2 * INTERVAL else now - self._awake_since

    def sample_disk(self, now: float, free: int, syncs: int, sync_seconds: float) -> None:
        """Record the free bytes, and the count and total duration of all syncs so far."""
        self._syncs.append((syncs, sync_seconds))
        if not self._free or now >= self._free[-1][_TIME] + GROWTH_STEP:
            self._free.append((now, free))

    def sample_work(self, now: float, epoch: int, backlogs: Mapping[str, int]) -> None:
        """Record the epoch of the cluster map, and the remaining items of each kind of work."""
        self._awake_since = now - self.awake(now)
        self._now = now
        if epoch != self._epoch:
            self._epoch = epoch
            self._epoch_at = now
        for name, left in backlogs.items():
            if not left:
                self._backlogs.pop(name, None)
            elif name in self._backlogs:
                self._backlogs[name].sample(now, left)
            else:
                self._backlogs[name] = Backlog(now, left)

    def fields(self) -> NodeStatus:
        """The fields of `node.status`; empty before the first sample."""
        if not self._syncs:
            return {}
        syncs_before, seconds_before = self._syncs[0]
        syncs, seconds = self._syncs[-1]
        return {
            "recent_syncs": (syncs - syncs_before, seconds - seconds_before),
            "disk_growth": self._growth(),
            "backlogs": {name: backlog.progress() for name, backlog in self._backlogs.items()},
            "map_age": self._now - self._epoch_at,
        }

    def _growth(self) -> tuple[float, float]:
        """Return (bytes per second, seconds observed) of steady growth, or zeros.

        Windows of several lengths are tried, so that recent fast growth is not diluted by a quiet
        past. A window's rate is that of its slowest third, so that one large copy is no trend.
        """
        samples = list(self._free)
        found = [(0.0, 0.0)]
        while len(samples) > 3:
            span = samples[-1][_TIME] - samples[0][_TIME]
            if span < MIN_GROWTH_WINDOW:
                break
            points = [samples[(len(samples) - 1) * third // 3] for third in range(4)]
            rate = min(
                (free_before - free_after) / (end - start)
                for (start, free_before), (end, free_after) in pairwise(points)
            )
            found.append((rate, span))
            samples = samples[len(samples) // 2 :]
        return max(found, key=prod)  # the largest rate * span, which is the growth in bytes
