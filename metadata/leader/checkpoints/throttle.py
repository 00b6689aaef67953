"""Computes the delay of commits while checkpoints fall behind, and of retries of checkpoints.

The leader and every session keep uncovered entries in memory, so commits must not outrun
checkpoints indefinitely. A hard limit alone would make commits alternate between full speed and a
stall. The delay therefore grows linearly from `THROTTLE_AT`. Halfway to `STALL_AT`, commits run at
the rate of recent checkpoints. RocksDB's "delayed write rate" works in the same way.
"""

from dfs.base.backoff import backoff

THROTTLE_AT = 2.0  # backlog, in checkpoints' worth of journal, at which commits slow down
STALL_AT = 3.0  # backlog at which commits wait for a checkpoint
RETRY_DELAY = (1.0, 30.0)  # first and longest pause after a failed checkpoint, in seconds


class CommitThrottle:
    """The recent checkpoint rate of one volume, and the commit delay that follows from it."""

    __slots__ = ("_failures", "rate", "retry_at")

    def __init__(self) -> None:
        self.rate = 0.0  # journal bytes per second; 0, and no delay, before the first checkpoint
        self.retry_at = 0.0  # monotonic time before which no checkpoint starts
        self._failures = 0

    def checkpoint_done(self, size: int, seconds: float) -> None:
        """Record that a checkpoint of `size` journal bytes took `seconds`."""
        self._failures = 0
        if size > 0 and seconds > 0:
            now = size / seconds
            self.rate = (self.rate + now) / 2 if self.rate else now

    def checkpoint_failed(self, now: float) -> float:
        """Record a failure, and return the seconds until the next attempt."""
        pause = backoff(self._failures, *RETRY_DELAY)
        self._failures += 1
        self.retry_at = now + pause
        return pause

    def unthrottled(self, uncovered: int, limit: int) -> bool:
        """Whether commits need no delay; `limit` is the size of one checkpoint in bytes."""
        return uncovered <= THROTTLE_AT * limit

    def stalled(self, uncovered: int, limit: int) -> bool:
        """Whether commits must wait for a checkpoint."""
        return uncovered > STALL_AT * limit

    def delay(self, size: int, uncovered: int, limit: int) -> float:
        """The delay in seconds for a commit of `size` bytes, unless commits are `stalled`."""
        if not self.rate:
            return 0.0
        over = (uncovered / limit - THROTTLE_AT) / (STALL_AT - THROTTLE_AT)
        return max(0.0, 2.0 * over) * size / self.rate
