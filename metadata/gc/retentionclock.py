"""The clock by which history expires: the wall clock without its jumps.

Retention policies use wall-clock time, so a clock that is a month ahead would expire all history at
once. The *retention clock* follows the wall clock by at most `STEP` per GC cycle. After a larger
jump it continues from its old value. It catches up once the wall clock has stayed ahead for the
length of the jump, or for a day, and only as far as a majority of the metadata nodes agrees. A
cluster that was switched off also looks like a jump, and merely keeps its history longer.

The state is the KV entry `gc/clock` in the cluster's own space, so it survives a change of
collector. It is the codec tuple (format, retention time, wall time, doubted), in nanoseconds.
"""

import logging
from typing import NamedTuple

from dfs.base import codec
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.errors import DfsError, RemoteProtocolError
from dfs.rpc.hedging import all_answers

log = logging.getLogger(__name__)

KEY = b"gc/clock"
FORMAT = 1
STEP = 600 * 10**9  # ns by which the retention clock advances in one round at most
DOUBT = 24 * 3600 * 10**9  # ns for which a jump is not believed at most
REPLY_TIMEOUT = 5.0  # seconds for a node to report its time


class Reading(NamedTuple):
    """The retention clock in one GC cycle, in nanoseconds."""

    retention: int
    wall: int  # the collector's wall clock in that round
    doubted: int = 0  # for how long the two have differed

    def advanced(self, wall: int) -> "Reading":
        """Return the reading for the next GC cycle, at the wall-clock time `wall`."""
        step = min(max(wall - self.wall, 0), STEP)
        if 0 <= wall - self.retention <= STEP:
            return Reading(wall, wall)
        jumped = abs(wall - self.wall) > DOUBT  # the doubt about an earlier jump does not count
        return Reading(self.retention + step, wall, 0 if jumped else self.doubted + step)

    @property
    def now(self) -> int:
        """The time by which history expires."""
        return min(self.retention, self.wall)

    @property
    def may_catch_up(self) -> bool:
        """Whether the wall clock has differed for long enough to be believed."""
        return 0 < min(abs(self.wall - self.retention), DOUBT) <= self.doubted


async def tick(cluster: Cluster) -> Reading:
    """Advance the retention clock for a new GC cycle. Raises `DfsError` if it is unreadable."""
    registers = KV(cluster, space=CLUSTER_SPACE)
    entry = await registers.get_or_stale(KEY)  # An older reading only delays expiry.
    wall = cluster.clock.time_ns()
    earlier = min(filter(None, map(_decode, entry.values)), default=None)
    reading = None if earlier is None else earlier.advanced(wall)
    if reading is None or reading.may_catch_up:
        agreed = await _time_of_majority(cluster)
        reading = Reading(wall if wall - agreed <= STEP else agreed, wall)
    try:
        await registers.put(KEY, codec.pack((FORMAT, *reading)), context=entry.context, pw=1)
    except DfsError as e:  # full disks refuse it, and that is when the round is needed most
        log.warning("the retention clock was not saved, so history may expire later: %s", e)
    return reading


def _decode(value: bytes) -> Reading | None:
    try:
        match codec.unpack(value):
            case (version, int(retention), int(wall), int(doubted), *_) if version == FORMAT:
                return Reading(retention, wall, doubted)
        why = "its format is unknown"
    except RemoteProtocolError as e:
        why = str(e)
    log.warning("the retention clock is set again from the nodes' clocks, because %s", why)
    return None


async def _time_of_majority(cluster: Cluster) -> int:
    """The latest time that a majority of the metadata nodes that report theirs has reached."""

    async def ask(address: str) -> int | None:
        (status,), _ = await cluster.rpc.call(address, "node.status", timeout=REPLY_TIMEOUT)
        reported: int | None = status.get("time_ns")  # COMPAT(0.2): older nodes report none
        return reported

    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    answers = await all_answers(addresses, ask, enough=len(addresses) // 2 + 1)
    times = sorted((t for t in answers.values() if isinstance(t, int)), reverse=True)
    return times[len(times) // 2] if times else cluster.clock.time_ns()
