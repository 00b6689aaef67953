"""The checks before a site is removed: it takes no changes with it, and splits no other sites."""

from dfs.base.formatting import count, human_duration
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import Busy, DeadlineExceeded, InvalidArgument
from dfs.geo import topology
from dfs.geo.control import current_report, exchange_changes
from dfs.geo.reports import ReportReader
from dfs.wire.geo_report import PEER_PAUSED, SITE, GeoReport

LAST_EXCHANGE = 30.0  # seconds that a removal waits for changes to arrive
NEW_LINK = 10.0  # seconds in which both ends of a new link report it
SILENCE = 3 * 10**9  # ns without a report after which an unreachable peer counts as absent
_WAYS_OUT = "Repeat the command later, or give up those changes with --force"


async def prepare_removal(
    volumes: Registry, info: VolumeInfo, links: VolumeLinks, name: str
) -> list[str]:
    """Exchange the last changes before the site `name`, which may be this one, is removed.

    Returns a warning for each site that takes no part, because it is unreachable or paused. Raises
    `InvalidArgument` if other sites would be separated, and `Busy` if changes do not arrive.
    """
    known = await topology.load_topology(volumes.cluster, info.volume_id)
    await _refuse_split(volumes, info, known, name)
    now = volumes.cluster.clock.elapsed_ns
    peers = links.named(SITE) if name == links.site else [name]

    # A peer that has just removed this site turns out to be absent only during the wait.
    def present(latest: GeoReport) -> list[str]:
        return [peer for peer in peers if not _is_absent(latest, peer, now())]

    try:
        exchanged = await exchange_changes(volumes, info, present, LAST_EXCHANGE)
    except DeadlineExceeded as e:
        raise Busy(f"{e}. {_WAYS_OUT}") from e
    if name == links.site:
        await _require_applied(volumes, info)
    await _refuse_split(volumes, info, known, name)  # The exchange may have shown new links.
    report = await _report(volumes, info)
    return [_warning(report, peer, now()) for peer in peers if peer not in exchanged]


async def _report(volumes: Registry, info: VolumeInfo) -> GeoReport:
    try:
        return await current_report(volumes, info.name)
    except Busy as e:
        raise Busy(
            f"no geo-replication worker reports on volume {info.name}, so changes may not have"
            f" arrived. {_WAYS_OUT}"
        ) from e


async def _refuse_split(
    volumes: Registry, info: VolumeInfo, known: topology.Topology, removed: str
) -> None:
    def groups_in(report: GeoReport) -> list[set[str]]:
        return topology.separated(topology.updated(known, report), report.site, removed)

    def is_decided(report: GeoReport) -> bool:
        links = topology.updated(known, report)
        return len(groups_in(report)) <= 1 or topology.working_links(links) == links

    report = await _report(volumes, info)
    if not is_decided(report):
        report = await ReportReader(volumes.cluster, info.volume_id).wait_for(is_decided, NEW_LINK)
    groups = groups_in(report)
    if len(groups) > 1:
        parts = " from ".join(", ".join(sorted(group)) for group in groups[:2])
        raise InvalidArgument(
            f"removing {removed} would separate {parts}, because no other link connects them: link"
            f" them first with `dfs site link {info.name} --with FILE`, or pass --force"
        )


def _is_absent(report: GeoReport, peer: str, now: int) -> bool:
    if report.paused or report.errors.get(peer) == PEER_PAUSED:
        return True
    progress = report.progress.get(peer)
    is_silent = progress is None or now - progress.at > SILENCE
    return is_silent and peer in report.unreachable


async def _require_applied(volumes: Registry, info: VolumeInfo) -> None:
    """Wait until the volume shows all merged changes, because leaving drops the shared state."""
    since = volumes.cluster.clock.elapsed_ns()

    def is_applied(report: GeoReport) -> bool:
        has_cycled = (report.reached(report.site, report.site) or 0) >= since
        return has_cycled and not report.pending

    reports = ReportReader(volumes.cluster, info.volume_id)
    report = await reports.wait_for(is_applied, LAST_EXCHANGE)
    if not is_applied(report):
        what = count(report.pending, "file") if report.pending else "files"
        why = report.errors.get(report.site, "the worker is still busy")
        raise Busy(
            f"{what} of volume {info.name} may lack changes that other sites have sent ({why})."
            f" {_WAYS_OUT}"
        )


def _warning(report: GeoReport, peer: str, now: int) -> str:
    lags = [report.lag(peer, report.site, now), report.lag(report.site, peer, now)]
    known = [lag for lag in lags if lag is not None]
    period = f" of the last {human_duration(max(known))}" if known == lags else ""
    return f"nothing is exchanged with {peer}, so either side may lack changes{period}"
