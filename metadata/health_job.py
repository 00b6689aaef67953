"""The entry point of the process that logs the health checks to its metadata daemon's log.

It also rescues the intact parts of lost chunks.
"""

import logging
from collections.abc import Callable
from functools import partial

import trio

from dfs.admin.storage.rescuing import rescue_all
from dfs.client.backup.target import chunk_client
from dfs.client.connect import ClusterRef, connect
from dfs.client.data.rewriting.rescue import rescue_when_damaged
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.monitor.loss_audit import LossAudit
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import VolumeSummary
from dfs.rpc import calls
from dfs.system.log_level import configure_log_level
from dfs.system.memory.python_gc import freeze_startup_objects
from dfs.wire.methods import node_rpc

log = logging.getLogger(__name__)

INTERVAL = 10.0  # seconds between polls


async def watch(map_bytes: bytes, number: int) -> None:
    """Poll the cluster for the metadata node `number` until the process is killed."""
    configure_log_level(logging.ERROR)
    configure_log_level(logging.INFO, "dfs.monitor")
    configure_log_level(logging.WARNING, rescue_all.__module__)
    configure_log_level(logging.WARNING, rescue_when_damaged.__module__)
    freeze_startup_objects()
    known = ClusterMap.decode(map_bytes)
    address = known.address(METADATA, number)
    async with (
        connect(ClusterRef((address,), known.cluster_id), name="health") as cluster,
        trio.open_nursery() as nursery,
    ):
        monitor = ClusterMonitor(cluster)
        report = await monitor.poll()
        nursery.start_soon(_audit, monitor.audit, lambda: report.volumes)
        rescue = partial(rescue_all, cluster, partial(chunk_client, cluster))
        nursery.start_soon(rescue_when_damaged, cluster, rescue, 2 * INTERVAL)
        shared = None
        while True:
            since = {check.code: check.since or report.time for check in report.checks}
            audits = monitor.audit.encode()
            try:
                if shared != (since, audits):
                    shared = None  # A call that fails may still have arrived.
                    await calls.call(
                        cluster.rpc,
                        address,
                        node_rpc.HEALTH_REPORT,
                        node_rpc.HealthReportRequest(since),
                        audits,
                        timeout=INTERVAL,
                    )
                    shared = since, audits
                if report.volumes_known:
                    await monitor.disks.save()
            except DfsError as e:
                log.info("cannot share the results of the checks: %s", e)
            await trio.sleep(INTERVAL)
            report = await monitor.poll()


async def _audit(audit: LossAudit, volumes: Callable[[], list[VolumeSummary]]) -> None:
    while True:
        await audit.wait_due()
        await audit.run_if_due(volumes())
        await trio.sleep(2 * INTERVAL)
