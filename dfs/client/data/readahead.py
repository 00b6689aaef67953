"""Read-ahead: which readers get it, how much each has earned, and the budget that they share.

A *run* is a series of reads through one handle, each of which begins near the end of the last. Its
*window*, the bytes that are fetched beyond the last read, is proportional to the bytes that the run
has used. A reader that stops thus wastes a bounded share of what it has read.

A request of the kernel does not prove a use, because the kernel reads ahead too: for a range of
1 MiB, it asks for up to 2.5. The last `UNPROVEN_READS` requests of a run therefore earn nothing.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

import trio

from dfs.client.data.cache import LARGE, MAX_FETCH_PARTS, SMALL, ChunkCache, PartPins
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.scheduler.lane import Lane
from dfs.volume import extents

READAHEAD_MAX = 16 << 20  # bytes of one window
BUDGET_TIME = 1.0  # seconds of the link that all windows together may take
MIN_BUDGET = 4 << 20  # bytes, however slow the link is
LINK_MEMORY = 30.0  # seconds after which the rate of an unused link no longer limits the budget
GROWTH = 1.5  # bytes of window for each byte used
UNPROVEN_READS, MAX_UNPROVEN = 4, 3 << 20  # requests, and their bytes
SKIP_PENALTY = 8  # used bytes that each skipped byte cancels, because a window would fetch it
SLACK = 2 << 20  # bytes by which the kernel's own read-ahead may deliver reads out of order
NARROW_GAP = 16 << 10  # bytes that a sequential reader may skip, however small its reads are
NEAR_READS = 4  # reads in a row within `SLACK` that make a run, although they leave gaps
IDLE = 5.0  # seconds without a read after which a run loses its share of the budget


class ReadPattern:
    """The current run of one handle."""

    __slots__ = (
        "_largest", "_near_reads", "_skipped", "_start", "announced", "next_read",
        "sequential_reads",
    )  # fmt: skip

    def __init__(self, announced: range = range(0)) -> None:
        """`announced` has the offsets that the reader is known to read in order."""
        self.announced = announced
        self.next_read = announced.start  # the offset at which the run continues
        self.sequential_reads = 0
        self._start = announced.start
        self._near_reads = 0  # in a row, each within `SLACK` of `next_read`
        self._skipped = 0  # bytes in the run's gaps
        self._largest = 0  # bytes of the run's largest read

    def continues_run(self, offset: int, length: int) -> bool:
        """Whether a read looks sequential."""
        distance = abs(offset - self.next_read)
        if distance > SLACK:
            return False
        # One random read in thirty lands near the last one in a file of 128 MiB. A wide gap
        # therefore needs more evidence.
        adjoins = distance <= length or distance <= NARROW_GAP
        return self.sequential_reads > 0 or adjoins or self._near_reads + 1 >= NEAR_READS

    def record(self, offset: int, length: int) -> int:
        """Record a read, and return the window that the run has earned."""
        gap = offset - self.next_read
        continues = self.continues_run(offset, length)
        self._near_reads = self._near_reads + 1 if abs(gap) <= SLACK else 0
        if gap > SMALL:
            self._skipped += gap
        elif gap < 0:  # A read that was overtaken fills its gap.
            self._skipped = max(0, self._skipped - length)
        if not continues or self._skipped > SLACK:
            self.sequential_reads = self._skipped = 0
            self._start = offset
            self._largest = length
            self.next_read = offset + length
            return 0
        self.sequential_reads += 1
        self.next_read = max(self.next_read, offset + length)
        self._largest = max(self._largest, length)
        used = self.next_read - self._start - SKIP_PENALTY * self._skipped
        if not self.announced:
            used -= min(UNPROVEN_READS * self._largest, MAX_UNPROVEN)
        return int(GROWTH * used) if used >= SMALL else 0


class _Step(NamedTuple):
    """The pins of the parts that hold a file's data up to the offset `end`."""

    end: int
    pins: list[PartPins]


class _Stream:
    """A run that has a share of the budget."""

    __slots__ = ("read_at", "steps")

    def __init__(self) -> None:
        self.read_at = 0.0
        self.steps: deque[_Step] = deque()


class ReadAhead:
    """Divides one budget equally among the runs of a client.

    What is fetched for a run stays pinned in the cache until the run has passed it or has ended.
    """

    def __init__(self, cache: ChunkCache, lane: Lane) -> None:
        self._lane = lane
        self._cache = cache
        self._streams: dict[ReadPattern, _Stream] = {}  # the least recently read first

    def plan(self, pattern: ReadPattern, offset: int, length: int) -> range | None:
        """Record a read, and return the offsets to pass to `start`, if any."""
        earned = pattern.record(offset, length)
        if not (earned or self._streams):
            return None
        now = trio.current_time()
        if not pattern.sequential_reads:
            self.end(pattern)
        self._end_idle(now)
        if not earned:
            return None
        stream = self._streams.pop(pattern, None) or _Stream()
        self._streams[pattern] = stream
        stream.read_at = now
        steps = stream.steps
        while steps and steps[0].end <= offset:
            self._cache.unpin(steps.popleft().pins)
        count = len(self._streams)
        window = self.budget(min(earned, READAHEAD_MAX) * count) // count
        # The window advances in aligned steps, because few large fetches cost less CPU time.
        # A window that has stopped growing needs two steps, or it would run empty after each.
        step = _power_of_two(window if window == earned else window // 2)
        step = min(step, MAX_FETCH_PARTS * LARGE)
        start = max(pattern.next_read, steps[-1].end if steps else 0)
        stop = (pattern.next_read + window) // step * step
        if pattern.announced:
            stop = min(stop, pattern.announced.stop)
        return range(start, stop, step) or None

    def start(
        self, pattern: ReadPattern, planned: range, committed: Sequence[extents.Extent]
    ) -> None:
        """Start the fetches for a result of `plan`, as far as the budget has room."""
        stream = self._streams.get(pattern)
        if stream is None:  # The run has ended while its extents were looked up.
            return
        cache = self._cache
        at = max(planned.start, stream.steps[-1].end if stream.steps else 0)
        while at < planned.stop and self.budget(cache.pinned + 1) > cache.pinned:
            end = min(planned.stop, (at // planned.step + 1) * planned.step)
            first = max(bisect_right(committed, at, key=attrgetter("offset")) - 1, 0)
            with transferring(Urgency.BULK):
                parts = cache.prefetch_plan(extents.plan_read(committed[first:], at, end - at))
            stream.steps.append(_Step(end, cache.pin(parts)))
            at = end

    def end(self, pattern: ReadPattern) -> None:
        """Return a run's share. Its parts stay cached until their memory is needed."""
        if (stream := self._streams.pop(pattern, None)) is not None:
            for step in stream.steps:
                self._cache.unpin(step.pins)

    def budget(self, wanted: int) -> int:
        """Return how many of `wanted` bytes all runs together may have fetched and not read."""
        cache = self._cache
        wanted = min(wanted, cache.budget // 2)
        # Reads from local disks are not measured, so they would never correct an old, low rate.
        if self._lane.rate and trio.current_time() < self._lane.moved_at + LINK_MEMORY:
            wanted = self._lane.bytes_in(BUDGET_TIME, MIN_BUDGET, wanted)
        return wanted if cache.allowance.allows(3 * wanted) else cache.allowance.limit // 3

    def _end_idle(self, now: float) -> None:
        while self._streams:
            pattern, stream = next(iter(self._streams.items()))
            if now < stream.read_at + IDLE:
                return
            self.end(pattern)


def _power_of_two(size: int) -> int:
    """Round down to a power of two, but not below one block."""
    return 1 << (max(size, SMALL).bit_length() - 1)
