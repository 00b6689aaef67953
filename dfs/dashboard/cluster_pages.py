"""The pages about the whole cluster: the overview with its checks, the nodes and the events."""

from starlette.responses import RedirectResponse, Response

from dfs.admin.status import by_owner
from dfs.base import durations
from dfs.dashboard import charts
from dfs.dashboard.visit import PageVisit
from dfs.errors import InvalidArgument, NotFound
from dfs.monitor import mutes
from dfs.monitor.codes import CODES

MUTE_DURATIONS = ("1 hour", "8 hours", "1 day", "1 week")


async def overview(visit: PageVisit) -> Response:
    """The verdict, the checks, capacity and load. A restricted user starts at the volumes."""
    if not visit.user().is_operator:
        return RedirectResponse("/volumes", 303)
    feed, span = visit.feed, visit.choice("span", charts.SPANS)
    members = [node["roles"] for node in feed.report.status["nodes"]]
    disks = [roles.get("chunkserver", {}) for roles in members]
    up = [
        all(daemon["up"] for member in group for daemon in member["roles"].values())
        for group in by_owner(feed.report.status["nodes"]).values()
    ]
    return visit.render(
        "overview",
        nodes_up=sum(up),
        node_count=len(up),
        any_up=any(daemon["up"] for roles in members for daemon in roles.values()),
        disk_total=sum(disk.get("disk_total", 0) for disk in disks),
        disk_free=sum(disk.get("disk_free", 0) for disk in disks),
        file_bytes=sum(volume.bytes or 0 for volume in feed.report.volumes),
        clients=sum(len(volume.clients) for volume in feed.report.volumes),
        charts=charts.draw(feed.samples, visit.cluster.clock.monotonic(), charts.SPANS[span]),
        chart_size=(charts.COLUMNS, charts.HEIGHT),
        span=span,
        spans=charts.SPANS,
        events=feed.events,
        codes=CODES,
        mute_durations=MUTE_DURATIONS,
    )


async def nodes(visit: PageVisit) -> Response:
    """The nodes by zone, with their daemons, disks and workers."""
    machines = {machine["host"]: machine for machine in visit.feed.report.status["machines"]}
    return visit.render(
        "nodes",
        by_owner=by_owner,
        machines=machines,
        loads={(load.node, load.role): load for load in visit.feed.loads},
    )


async def events(visit: PageVisit) -> Response:
    """The checks that began or ended while this dashboard was running."""
    return visit.render("events", page=visit.paginate(visit.feed.events))


async def mute(visit: PageVisit) -> Response:
    """Mute a check for the whole cluster."""
    user, code, length = visit.user(), _code(visit), (await visit.form()).get("for", "")
    if length not in MUTE_DURATIONS:
        raise InvalidArgument(f"the duration must be one of {', '.join(MUTE_DURATIONS)}")
    await mutes.mute(visit.cluster, code, durations.parse(length).total())
    visit.record(user, "muted %s for %s", code, length)
    await visit.feed.refresh()
    return RedirectResponse("/", 303)


async def unmute(visit: PageVisit) -> Response:
    """Let a check count towards the verdict again."""
    user, code = visit.user(), _code(visit)
    await mutes.unmute(visit.cluster, code)
    visit.record(user, "unmuted %s", code)
    await visit.feed.refresh()
    return RedirectResponse("/", 303)


def _code(visit: PageVisit) -> str:
    code: str = visit.request.path_params["code"]
    if code not in CODES:
        raise NotFound(f"there is no health check {code}")
    return code
