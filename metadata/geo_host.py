"""The `geo` worker, which hosts the geo-replication process and serves its reports.

The process (`geo_job.py`) runs on the leader of the system volume, and only while a volume has
mirrors or sites. `dfs/geo/README.md` has the design.
"""

from collections.abc import Callable
from math import inf

from dfs.base.formatting import count
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.job_host import JobHost
from dfs.daemon.metrics import MetricsPage
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import DfsError, NotFound
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.rpc import calls
from dfs.rpc.cluster_keys import read_or_stale
from dfs.rpc.hedging import first_answer
from dfs.wire.geo_report import IN_USE_KEY, MIRROR, SOURCE, EncodedGeoReport, GeoReport
from dfs.wire.methods import geo_rpc

JOB = "dfs.metadata.geo_job:replicate"
CHECK, CHECK_UNUSED = 2.0, 60.0  # seconds between checks whether this node must run the process
DOUBTS = 3  # failed checks in a row after which it ends the process
REPORT_LIFETIME = 60.0  # seconds; also the run time after which a crash is not a repeated one


class GeoHost(JobHost):
    """Hosts the geo-replication process."""

    name = "geo"

    def __init__(
        self,
        env: Env,
        number: int,
        volumes: VolumeDispatcher,
        get_map: Callable[[], ClusterMap],
        is_upgraded: Callable[[], bool] = bool,
        *,
        will_run: bool = True,
    ) -> None:
        """`is_upgraded` says whether this cluster accepts format 6.

        Without `will_run`, the worker never learns of a mirror or site that holds a volume back.
        """
        super().__init__(env, CHECK)
        self._is_upgraded = is_upgraded
        # The volumes that must not get format 6, from this node's process and from the cluster's.
        self._reported_held: tuple[bytes, ...] | None = None
        self._held_back: frozenset[bytes] | None = None if will_run else frozenset()
        self._number = number
        self._volumes = volumes
        self._get_map = get_map
        self._reports: dict[bytes, EncodedGeoReport] = {}
        self._reported_at = -inf
        self._ahead = 0  # ns by which this process's clock is at least ahead of the worker's

    async def run_once(self) -> int:
        """Run the process if this node is responsible, until that changes."""
        if not await self._is_responsible():
            return 0
        began = self._env.clock.monotonic()
        try:
            await self._host(JOB, CHECK, DOUBTS)
        finally:
            self._reports = {}
            self._reported_held = None
            if self._env.clock.monotonic() > began + REPORT_LIFETIME:
                self.failures = 0
        return 0

    async def _is_responsible(self) -> bool:
        self._interval = CHECK
        try:
            address = self._get_map().address(METADATA, self._number)
            in_use = await read_or_stale(self._env.rpc, address, IN_USE_KEY, timeout=10, epoch=0)
            if in_use:  # On an idle cluster, nothing else would notice a dead leader.
                await self._volumes.ensure_leader(SYSTEM_VOLUME)
        except DfsError as e:
            self.progress = f"waiting for a quorum: {e}"
            return False
        self._held_back = await self._ask_held_back() if in_use else frozenset()
        if not in_use:
            self.progress = "no volume has mirrors or sites"
            self._interval = CHECK_UNUSED
            return False
        if not self._volumes.leads(SYSTEM_VOLUME):
            self.progress = "geo-replication runs on the leader of the system volume"
            return False
        self.progress = f"replicating {count(len(self._reports), 'volume')}"
        return True

    def peers_accept_format_6(self, volume: bytes) -> bool | None:
        """Whether no mirror or site of the volume needs the old format; None if that is unknown."""
        return None if self._held_back is None else volume not in self._held_back

    async def _ask_held_back(self) -> frozenset[bytes] | None:
        if not self._is_upgraded():
            return None
        cluster_map = self._get_map()

        async def ask(node: int) -> frozenset[bytes]:
            address = cluster_map.address(METADATA, node)
            reply, _ = await calls.call(self._env.rpc, address, geo_rpc.HELD, (), timeout=CHECK)
            return frozenset(reply.volumes)

        found = await first_answer(cluster_map.volume_replicas(SYSTEM_VOLUME), ask, {})
        if found is None:
            return None
        _node, volumes = found
        return volumes

    def handlers(self) -> dict[str, Handler]:
        """The methods `geo.*`."""
        clock = self._env.clock

        def report(
            _ctx: RequestContext, request: geo_rpc.GeoReportRequest, _data: memoryview
        ) -> Answer[geo_rpc.GeoReportReply]:
            self._reports = request.reports
            self._ahead = request.ahead
            self._reported_at = clock.monotonic()
            self._reported_held = request.held_back
            return geo_rpc.GeoReportReply(clock.elapsed_ns(), self._is_upgraded() or None), b""

        def held(
            _ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[geo_rpc.GeoHeldReply]:
            is_stale = clock.monotonic() > self._reported_at + REPORT_LIFETIME
            if self._reported_held is None or is_stale:
                raise NotFound("this node does not run geo-replication")
            return geo_rpc.GeoHeldReply(self._reported_held), b""

        def status(
            _ctx: RequestContext, request: geo_rpc.GeoStatusRequest, _data: memoryview
        ) -> Answer[geo_rpc.GeoStatusReply]:
            found = self._reports.get(request.volume)
            if found is None or clock.monotonic() > self._reported_at + REPORT_LIFETIME:
                raise NotFound("this node does not replicate the volume")
            elapsed_ns = clock.elapsed_ns() - self._ahead
            return geo_rpc.GeoStatusReply(report=found, elapsed_ns=elapsed_ns), b""

        def wake(_ctx: RequestContext, _request: tuple[()], _data: memoryview) -> Answer[tuple[()]]:
            self.wake()
            return (), b""

        return dict(
            [
                calls.serve(geo_rpc.REPORT, report),
                calls.serve(geo_rpc.STATUS, status),
                calls.serve(geo_rpc.HELD, held),
                calls.serve(geo_rpc.WAKE, wake),
            ]
        )

    def measure(self, page: MetricsPage) -> None:
        """Add the metrics of the replicated volumes. Metrics are public, so they name no volume."""
        now = self._env.clock.elapsed_ns() - self._ahead
        for volume, value in self._reports.items():
            _measure(page, volume.hex(), GeoReport.decode(value), now)


def _measure(page: MetricsPage, volume: str, report: GeoReport, now: int) -> None:
    def lag(origin: str, target: str) -> float:
        seconds = report.lag(origin, target, now)
        return inf if seconds is None else seconds

    page.gauge("geo_paused", "1 while replication is paused", report.paused, volume_id=volume)
    page.gauge("geo_conflicts", "Conflict copies in the volume", report.conflicts, volume_id=volume)
    text = "Files whose changes from other sites are not applied yet"
    page.gauge("geo_pending_files", text, report.pending, volume_id=volume)
    for peer, role in report.own.links.items():
        link = {"volume_id": volume, "peer": peer}
        works = report.errors.keys().isdisjoint((peer, report.site))
        page.gauge("geo_link_up", "1 if replication with the peer has no error", works, **link)
        fetched = report.fetched_bytes.get(peer, 0)
        page.counter("geo_fetched_bytes", "Bytes copied from the peer", fetched, **link)
        if role != MIRROR:
            text = "Age of the peer's oldest change that may be missing here; +Inf if unknown"
            page.gauge("geo_receive_lag_seconds", text, lag(peer, report.site), **link)
        if role != SOURCE:
            text = "Age of the oldest local change that the peer may lack; +Inf if unknown"
            page.gauge("geo_send_lag_seconds", text, lag(report.site, peer), **link)
