"""The geo-replication worker of a cluster, which serves all volumes that have links."""

import logging
from collections import defaultdict
from dataclasses import dataclass, field, replace

import trio

from dfs.base.ids import CLUSTER_SPACE, SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.client.registry import CREATED, Registry, VolumeInfo
from dfs.client.session.session import open_session
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import DfsError, Fenced, leaves
from dfs.geo.line import LineWindow
from dfs.geo.losses.survey import LostChunkSurvey
from dfs.geo.merge.records import ACTOR_SIZE
from dfs.geo.merge.state import SiteActor
from dfs.geo.replicator import ClusterAccess, VolumeReplicator, note_error
from dfs.geo.storage import ClusterTrees
from dfs.geo.worker_session import close_dead_sessions
from dfs.rpc import calls
from dfs.volume import items
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.geo_report import IN_USE_KEY, SESSION_NAME, GeoReport, SiteProgress
from dfs.wire.methods import geo_rpc
from dfs.wire.methods.geo_rpc import GeoReportRequest

log = logging.getLogger(__name__)

PUBLISH = 0.25  # seconds between reports to the node
RESTART, MAX_RESTART = 1.0, 15.0  # seconds before a volume's replication is started again
CACHE_BYTES = 128 << 20
_VOLUMES = items.group(items.REGISTRY_INO, items.VOLUME)


@dataclass(slots=True)
class _Served:
    """A volume, and what outlasts the restarts of its replicator."""

    info: VolumeInfo
    links: VolumeLinks
    report: GeoReport
    actor: SiteActor
    removed: bool = False
    attempt: trio.CancelScope = field(default_factory=trio.CancelScope)


async def run_worker(cluster: Cluster, address: str, access: ClusterAccess) -> None:
    """Run a `GeoWorker` in place of any earlier one."""
    await close_dead_sessions(cluster, SYSTEM_VOLUME)
    async with open_session(cluster, SYSTEM_VOLUME, name=SESSION_NAME) as session:
        await GeoWorker(Registry(cluster, session), address, access).run()


class GeoWorker:
    """Runs a `VolumeReplicator` for each linked volume, and reports to the node at `address`."""

    def __init__(self, volumes: Registry, address: str, access: ClusterAccess) -> None:
        self._volumes = volumes
        self._cluster = volumes.cluster
        self._address = address
        self._access = access
        self._nodes = NodeCache(CACHE_BYTES)
        self._windows: dict[bytes, LineWindow] = defaultdict(LineWindow)
        self._survey = LostChunkSurvey(self._cluster)
        self._served: dict[bytes, _Served] = {}

    async def run(self) -> None:
        """Work until no volume has links. Raises `DfsError` if the registry is unavailable."""
        session = self._volumes.session
        kv = KV(self._cluster, space=CLUSTER_SPACE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._publish)
            while True:
                in_use, seq = await kv.get_or_stale(IN_USE_KEY), session.view.seq
                self._update(await self._volumes.list(), nursery)
                if not self._served:  # A concurrent link sets the key again, and that value stays.
                    await kv.delete(IN_USE_KEY, context=in_use.context)
                    break
                while not session.view.changed_since(seq, (), (_VOLUMES,)):
                    seq = session.view.seq
                    await session.wait_news()
            nursery.cancel_scope.cancel()

    def _update(self, volumes: list[VolumeInfo], nursery: trio.Nursery) -> None:
        before = self._served
        self._served = {}
        for info in volumes:
            links = VolumeLinks.of(info.volume_id, info.params)
            if links is None or info.state != CREATED:
                continue
            served = before.get(info.volume_id)
            if served and (served.links.site, served.links.group) == (links.site, links.group):
                del before[info.volume_id]
                if (served.info.name, served.links) != (info.name, links):
                    served.attempt.cancel()
                served.info = info
                served.links = links
            else:
                actor = SiteActor(self._cluster.random.randbytes(ACTOR_SIZE), links.site)
                served = _Served(info, links, GeoReport(links.site), actor)
                nursery.start_soon(self._serve, served)
            self._served[info.volume_id] = served
        for served in before.values():
            served.removed = True
            served.attempt.cancel()

    async def _serve(self, served: _Served) -> None:
        pause = RESTART
        while not served.removed:
            info = served.info
            links = served.links
            began = trio.current_time()
            if served.report.revision != links.revision:
                served.report = _first_report(links, served.report)
            chunks = self._access.chunks(self._cluster, info.params)
            store = ClusterTrees(self._volumes, info, self._nodes, chunks)
            with trio.CancelScope() as served.attempt:
                try:
                    await VolumeReplicator(
                        store,
                        links,
                        served.report,
                        served.actor,
                        self._access,
                        self._windows,
                        self._survey,
                    ).run()
                except* Fenced as group:
                    log.info("volume %s: %s", info.name, next(iter(leaves(group))))
                except* Exception as group:  # Even a bug must not stop the other volumes.
                    error = next(iter(leaves(group)))
                    if not isinstance(error, DfsError):
                        log.exception("volume %s: replication has failed", info.name)
                        error = DfsError(
                            f"internal error, see the metadata daemon's log: {error!r}"
                        )
                    note_error(served.report, info.name, links.site, str(error))
                lasted = trio.current_time() - began > MAX_RESTART
                pause = RESTART if lasted else min(1.5 * pause, MAX_RESTART)
                await trio.sleep(pause)

    async def _publish(self) -> None:
        cluster = self._cluster
        ahead: int | None = None  # by how much the node's clock is at least ahead
        is_upgraded = False  # whether this cluster accepts format 6
        while True:
            reports = {}
            for volume_id, served in self._served.items():
                if (report := served.report).progress and ahead is not None:
                    now = cluster.clock.elapsed_ns()
                    report.progress[report.site] = report.own._replace(at=now)
                    if is_upgraded:
                        report.upgraded |= {report.site}
                    reports[volume_id] = report.encode()
            try:
                request = GeoReportRequest(
                    reports, ahead=ahead or 0, held_back=self._held_back() if is_upgraded else None
                )
                reply, _ = await calls.call(
                    cluster.rpc, self._address, geo_rpc.REPORT, request, timeout=10
                )
                ahead = reply.elapsed_ns - cluster.clock.elapsed_ns()
                is_upgraded = bool(reply.upgraded)
            except DfsError as e:
                log.info("cannot report to the node: %s", e)
            await trio.sleep(PUBLISH)

    def _held_back(self) -> tuple[bytes, ...] | None:
        """COMPAT(0.5): the volumes that must not get format 6; None before the registry is read."""
        if not self._served:
            return None
        return tuple(v for v, served in self._served.items() if not served.report.all_upgraded)


def _first_report(links: VolumeLinks, last: GeoReport) -> GeoReport:
    """The report for new settings. Progress stays valid unless a link was reversed or ended."""
    roles = {name: role for name, (role, _) in links.peers.items()}
    known = last.own.links if last.progress else {}
    if any(roles.get(name) != role for name, role in known.items()):
        last = GeoReport(links.site)
    own = SiteProgress(0, links=roles, has=last.own.has if last.progress else {})
    return replace(
        last,
        revision=links.revision,
        group=links.group,
        paused=links.paused,
        policy=links.policy,
        progress=last.progress | {links.site: own},
        errors={},
    )
