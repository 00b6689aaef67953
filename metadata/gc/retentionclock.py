"""Advances the retention clock (`dfs.cluster.retention_clock`), and gives a GC cycle its times.

The clock follows the median of the voters' clocks. If a voter is down and the two middle clocks
disagree, it follows the one that has not gone back. It believes no jump while they are more than 10
minutes apart.

Restore points are dated by that median, or provisionally while it is behind the retention clock.
Each cycle lowers the dates that lie in the future (`dfs.volume.dates`), except those that the
retention clock has once reached.
"""

import logging
from typing import NamedTuple

from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.agreed_time import AgreedTime, median_offsets
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster.retention_clock import KEY, Reading, stored_reading
from dfs.errors import DfsError

log = logging.getLogger(__name__)


class CycleTime(NamedTuple):
    """The times of one GC cycle."""

    reading: Reading
    agreed: AgreedTime


async def advance(cluster: Cluster) -> CycleTime:
    """Advance the retention clock for a new GC cycle. Raises `DfsError` if it is unreadable."""
    registers = KV(cluster, space=CLUSTER_SPACE)
    entry = await registers.get_or_stale(KEY)  # An older reading only delays expiry.
    median = await median_offsets(cluster)
    local = cluster.clock.time_ns()
    wall = local + median.low
    earlier = stored_reading(entry.values)
    reading = Reading(wall, wall) if earlier is None else median.advance(earlier, local)
    if reading.may_catch_up:
        reading = reading.caught_up()
    try:
        await registers.put(KEY, reading.encode(), context=entry.context, pw=1)
    except DfsError as e:  # full disks refuse it, and that is when the round is needed most
        log.warning("the retention clock was not saved, so history may expire later: %s", e)
    return CycleTime(reading, AgreedTime.of(median, reading, local))


async def tick(cluster: Cluster) -> Reading:
    """COMPAT(0.4): `advance`, which returns only the reading."""
    return (await advance(cluster)).reading
