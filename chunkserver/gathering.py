"""Reads the ranges of a `chunk.gather`, as many as the disk delivers in a short time.

Hundreds of seeks can take seconds, in which the client could not tell a slow disk from a hung one,
and in which other reads would wait for the thread. The reply therefore has only the first ranges,
and the client asks again for the rest.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate

from dfs.base.clock import Clock
from dfs.chunks.format import MAX_CHUNK, read_unit
from dfs.chunkserver.store.segments import SegmentStore
from dfs.env import Buffer
from dfs.errors import DfsError

TIME_LIMIT = 0.05  # seconds; half of the shortest silence after which a client hedges
FIRST_BYTES = 128 << 10  # that are read before the pace of the disk is known
GROWTH = 16  # the largest factor by which a step extends a reply; its start may have been cached


async def gather(
    store: SegmentStore, clock: Clock, ranges: Sequence[tuple[bytes, int, int]]
) -> list[list[Buffer] | DfsError]:
    """Return the answers for the first (chunk ID, offset, length) ranges, and for at least one."""
    # The reply is limited like that of a `chunk.get`, however short the ranges are.
    totals = [*accumulate([max(length, read_unit(chunk_id)) for chunk_id, _, length in ranges])]
    ranges = ranges[: bisect_right(totals, MAX_CHUNK) or 1]
    began = clock.monotonic()
    answers: list[list[Buffer] | DfsError] = []
    count = bisect_right(totals, FIRST_BYTES) or 1
    while count > 0 and len(answers) < len(ranges):
        answers += await store.reader.read_ranges(ranges[len(answers) : len(answers) + count])
        spent = max(clock.monotonic() - began, TIME_LIMIT / GROWTH)
        count = int(len(answers) * (TIME_LIMIT - spent) / spent)
    return answers
