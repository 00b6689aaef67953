"""The time on which the cluster agrees, for all decisions that delete or select data.

It is the median of the voters' wall clocks. The local clock counts only if no node answers. If the
median is behind the retention clock, the clocks have gone back, and the time is an estimate.
"""

import logging
from typing import NamedTuple

import trio

from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.own_grants import granted_volumes
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster import retention_clock
from dfs.cluster.map import METADATA
from dfs.cluster.retention_clock import Reading
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.volume.dates import MARGIN, TOLERANCE
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

TIMEOUT = 2.0  # seconds for a node to report its time
MAX_AGE = 600 * 10**9  # ns for which a `TimeTracker` keeps its offset


class MedianOffsets(NamedTuple):
    """By how many ns the two middle clocks are ahead. They are one clock if the number is odd."""

    low: int
    high: int

    @property
    def is_disputed(self) -> bool:
        """Whether the two are far apart, as when a third voter is down and one clock is wrong."""
        return self.high - self.low > retention_clock.STEP

    def advance(self, earlier: Reading, local: int) -> Reading:
        """Return the reading of the retention clock at the local time `local`.

        It follows the earlier of the two clocks, unless that one has gone back while the other has
        kept running. Neither clock alone can make it believe a jump.
        """
        low = local + self.low
        high = local + self.high
        went_back = low < earlier.retention - TOLERANCE
        continues = 0 <= high - earlier.retention <= retention_clock.STEP
        follows_high = went_back and continues and earlier.retention == earlier.wall
        reading = earlier.advanced(high if follows_high else low)
        return reading._replace(doubted=0) if self.is_disputed else reading


class AgreedTime(NamedTuple):
    """The cluster's time, as offsets in ns from the local wall clock."""

    estimate: int
    bound: int  # The true time is not later; see `dfs.volume.dates`.

    @classmethod
    def of(cls, median: MedianOffsets, reading: Reading | None, local: int) -> AgreedTime:
        """Combine the nodes' clocks with the retention clock of the local time `local`."""
        if reading is not None and local + median.high < reading.retention - TOLERANCE:
            return cls(reading.retention - local, reading.retention - local + MARGIN)
        # Between two clocks that disagree, as while a third voter is down, the retention clock
        # decides: it has seen the time pass, and follows neither of them over such a distance.
        if (
            reading
            and median.is_disputed
            and abs(local + median.low - reading.retention) <= TOLERANCE
        ):
            median = MedianOffsets(median.low, median.low)
        if abs(median.high) <= TOLERANCE:
            return cls(0, max(0, median.high))
        low_is_plausible = reading is None or local + median.low >= reading.retention - TOLERANCE
        return cls(median.low if low_is_plausible else median.high, median.high)


async def median_offsets(cluster: Cluster) -> MedianOffsets:
    """Read the voters' clocks, until most of them agree or all have had their time."""
    known = cluster.get_map()
    offsets = list[int]()

    async def ask(number: int) -> None:
        try:
            reported = await _clock_of(cluster, known.address(METADATA, number))
        except DfsError as e:
            log.debug("node %d does not report its time: %s", number, e)
            return
        if reported is not None:
            offsets.append(offset := reported - cluster.clock.time_ns())
            agreeing = [other for other in offsets if abs(other - offset) <= TOLERANCE]
            if 2 * len(agreeing) > len(known.voters):
                offsets[:] = agreeing
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for number in known.voters:
            nursery.start_soon(ask, number)
    found = sorted(offsets) or [0]
    return MedianOffsets(found[(len(found) - 1) // 2], found[len(found) // 2])


async def _clock_of(cluster: Cluster, address: str) -> int | None:
    try:
        reply, _ = await calls.call(cluster.rpc, address, node_rpc.SPACE, (), timeout=TIMEOUT)
    except UnknownMethod:  # COMPAT(0.2): these nodes report no time
        return None
    if "time_ns" in reply.space:
        return reply.space["time_ns"]
    # COMPAT(0.4): only the whole status has the time.
    whole, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
    return whole.status.get("time_ns")


async def read_time(cluster: Cluster) -> AgreedTime:
    """Ask the cluster for its time. What cannot be read is left out, so this raises nothing."""
    reading = await _read_retention_clock(cluster)
    median = await median_offsets(cluster)
    local = cluster.clock.time_ns()
    return AgreedTime.of(median, reading and median.advance(reading, local), local)


async def _read_retention_clock(cluster: Cluster) -> Reading | None:
    if await granted_volumes(cluster, timeout=TIMEOUT) is not None:  # A user may not read it.
        return None
    registers = KV(cluster, space=CLUSTER_SPACE, timeout=TIMEOUT)
    try:
        entry = await registers.get_or_stale(retention_clock.KEY)
    except DfsError as e:
        log.debug("cannot read the retention clock: %s", e)
        return None
    return retention_clock.stored_reading(entry.values)


async def cluster_now(cluster: Cluster) -> int:
    """The best estimate of the time, in ns."""
    return (await read_time(cluster)).estimate + cluster.clock.time_ns()


async def date_now(cluster: Cluster) -> int:
    """The date of a state that exists now, in ns."""
    return (await read_time(cluster)).bound + cluster.clock.time_ns()


class TimeTracker:
    """`cluster_now` for frequent callers. It asks again when the local clock jumps."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._offset = 0
        self._read_at: tuple[int, int] | None = None  # on the wall clock, and in elapsed time

    async def now(self) -> int:
        """The best estimate of the time, in ns."""
        clock = self._cluster.clock
        if not self._is_current():
            self._offset = (await read_time(self._cluster)).estimate
            self._read_at = clock.time_ns(), clock.elapsed_ns()
        return clock.time_ns() + self._offset

    def _is_current(self) -> bool:
        if self._read_at is None:
            return False
        clock = self._cluster.clock
        (wall, elapsed) = self._read_at
        age = clock.elapsed_ns() - elapsed
        return age < MAX_AGE and abs(clock.time_ns() - wall - age) <= TOLERANCE
