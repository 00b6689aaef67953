"""The entry points of the collector's worker process."""

from functools import partial
from random import SystemRandom

import trio

from dfs.auth.credentials import revocation_reason
from dfs.base.clock import SystemClock
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.cluster.gc_pause import paused_since
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster import settings
from dfs.cluster.map import ClusterMap
from dfs.daemon.job_pacer import JobPacer
from dfs.metadata.gc import retentionclock
from dfs.metadata.gc.cycle import TOOK, GcCycle
from dfs.metadata.gc.refcounts import RefCounts, opened, verified
from dfs.metadata.gc.report import GcReport
from dfs.rpc.blobs import BlobClient
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.mapkeeper import MapKeeper
from dfs.volume.dates import MARGIN
from dfs.volume.records.session_kinds import COLLECTOR_CONNECTION
from dfs.wire.reports.gc_status import GcChunkStatus, GcCycleResult


def about(path: str, prefix: bytes) -> list[GcChunkStatus]:
    """See `RefCounts.about`."""
    with opened(path) as counts:
        return counts.about(prefix)


async def collect(map_bytes: bytes, path: str, urgent: bool, dry: bool) -> GcCycleResult:
    """Run a GC cycle with the database at `path`, and return its report as a codec value.

    The further field `families` has the pairs of `RefCounts.families`.

    Replicas may move meanwhile, so the process follows the cluster map like any client.
    """
    first = ClusterMap.decode(map_bytes)
    clock = SystemClock()
    random = SystemRandom()
    endpoint = RpcEndpoint(
        cluster_id=first.cluster_id,
        name=COLLECTOR_CONNECTION,
        clock=clock,
        random=random,
        epoch=lambda: keeper.current.epoch,
        welcome=lambda peer: revocation_reason(keeper.current, peer),
    )
    keeper = MapKeeper(first, rpc=endpoint, clock=clock, random=random)
    with verified(path) as counts:
        async with trio.open_nursery() as nursery:
            await nursery.start(endpoint.run)
            blobs = BlobClient(endpoint, keeper, clock)
            cluster = Cluster(endpoint, keeper, blobs, clock, random)
            report = await run_cycle(cluster, counts, urgent=urgent, dry=dry)
            nursery.cancel_scope.cancel()
        return {**report.as_dict(), "families": tuple(counts.families().items())}


async def run_cycle(cluster: Cluster, counts: RefCounts, *, urgent: bool, dry: bool) -> GcReport:
    """Run one GC cycle with the cluster's settings and its retention clock."""
    entry = await KV(cluster, space=CLUSTER_SPACE).get_or_stale(settings.KEY)
    rate = settings.decode(entry.values).gc_rate
    time = await retentionclock.advance(cluster)
    reading = time.reading
    now = time.reading.now
    deferred_before = JobPacer.deferred_seconds
    report = await GcCycle(
        cluster,
        counts,
        urgent=urgent,
        dry=dry,
        rate=rate,
        retention_time=now,
        time=time,
        paused_since=partial(paused_since, cluster),
    ).run()
    if deferred := JobPacer.deferred_seconds - deferred_before:
        # History gives way earlier if cycles are slow, but one that frees space is not deferred.
        counts.put_note(TOOK, round(max(0.0, report.took - deferred)))
    if time.agreed.bound - time.agreed.estimate == MARGIN:
        report.clocks_behind = (reading.retention - reading.wall) / 1e9
    if (minutes := (reading.wall - now) // (60 * 10**9)) > 0:
        report.held_up.append(
            f"history expires {minutes / 60:.1f} h late for up to a day, because the time"
            " jumped ahead or the cluster was off: check the clocks of the metadata nodes"
        )
    return report
