"""The pages about the whole cluster: the overview with its checks, the nodes and the events.

The *verdict* is the highest `Severity` of the health checks that are not muted. It is 0 for a
healthy cluster, and indexes `_VERDICTS`. A *member* is an entry of the cluster map. A node's disks
can be members of their own, which `by_owner` groups with their node.
"""

from collections import Counter

from starlette.responses import RedirectResponse, Response

from dfs.admin.status import by_owner
from dfs.admin.status_report import StatusNode
from dfs.base import durations
from dfs.dashboard import charts
from dfs.dashboard.visit import PageVisit
from dfs.errors import InvalidArgument, NotFound
from dfs.monitor import mutes
from dfs.monitor.health.codes import CODES
from dfs.monitor.report import ClusterReport, VolumeCondition

MUTE_DURATIONS = ("1 hour", "8 hours", "1 day", "1 week")
_VERDICTS = ("is healthy", "needs attention", "has a serious problem")


def _is_up(members: list[StatusNode]) -> bool:
    """Whether a node's metadata daemon answers, or any of its disks if it has only disks."""
    daemons = [member["roles"]["metadata"] for member in members if "metadata" in member["roles"]]
    return any(d["up"] for d in daemons or [m["roles"]["chunkserver"] for m in members])


def _count_states(report: ClusterReport) -> dict[VolumeCondition, int]:
    """The number of volumes in each state that occurs, the worst first."""
    counts = Counter(volume.health.state for volume in report.volumes if volume.state == "created")
    return {state: counts[state] for state in VolumeCondition if counts[state]}


def _headline(report: ClusterReport, states: dict[VolumeCondition, int]) -> str:
    """Name the worst state of any volume, even if its check is muted, or else the verdict."""
    total = sum(states.values())
    for state, count in states.items():
        if state not in (VolumeCondition.HEALTHY, VolumeCondition.UNKNOWN):
            which = f"{count:,} of {total:,} volumes" if total > 1 else "The volume"
            return f"{which} {'is' if count == 1 else 'are'} {state}"
    if not report.status["available"] and VolumeCondition.HEALTHY not in states:
        return "The cluster is unavailable"
    if not report.verdict and VolumeCondition.UNKNOWN in states:
        return "Some volumes have not been checked yet"
    if not report.verdict and any(check.muted_until is not None for check in report.checks):
        return "The remaining problems are muted"
    return f"The cluster {_VERDICTS[report.verdict]}"


async def overview(visit: PageVisit) -> Response:
    """The verdict, the checks, capacity and load. A restricted user starts at the volumes."""
    if not visit.user().is_operator:
        return RedirectResponse("/volumes", 303)
    feed = visit.feed
    span = visit.choice("span", charts.SPANS)
    members = feed.report.status["nodes"]
    disks = [m["roles"]["chunkserver"]["up"] for m in members if "chunkserver" in m["roles"]]
    up = [_is_up(group) for group in by_owner(members).values()]
    any_up = any(daemon["up"] for member in members for daemon in member["roles"].values())
    states = _count_states(feed.report)
    return visit.render(
        "overview",
        headline=_headline(feed.report, states) if any_up else "No node answers",
        states=states,
        nodes_up=sum(up),
        node_count=len(up),
        disks_up=sum(disks),
        disk_count=len(disks),
        any_up=any_up,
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
    user = visit.user()
    code = _code(visit)
    length = (await visit.form()).get("for", "")
    if length not in MUTE_DURATIONS:
        raise InvalidArgument(f"the duration must be one of {', '.join(MUTE_DURATIONS)}")
    await mutes.mute(visit.cluster, code, durations.parse(length).total())
    visit.record(user, "muted %s for %s", code, length)
    await visit.feed.refresh()
    return RedirectResponse("/", 303)


async def unmute(visit: PageVisit) -> Response:
    """Let a check count towards the verdict again."""
    user = visit.user()
    code = _code(visit)
    await mutes.unmute(visit.cluster, code)
    visit.record(user, "unmuted %s", code)
    await visit.feed.refresh()
    return RedirectResponse("/", 303)


def _code(visit: PageVisit) -> str:
    code: str = visit.request.path_params["code"]
    if code not in CODES:
        raise NotFound(f"there is no health check {code}")
    return code
