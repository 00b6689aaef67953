"""The health checks of nodes, disks and the cluster map. `codes.py` explains each threshold.

Each rule yields findings of the form (code, subject, text). The rules for a single daemon omit the
subject. `seen.status` summarizes the whole cluster, and `daemon.status` is one daemon's reply to
`node.status`, in which older releases omit many fields.
"""

from collections import defaultdict
from collections.abc import Iterator
from statistics import median_low

from dfs.admin.status import seconds_until_full, version_of
from dfs.admin.status_report import ClusterStatus
from dfs.base.disk_limits import DiskLevel
from dfs.base.formatting import count, human_duration, human_size
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import is_full
from dfs.client.diagnosis import reason
from dfs.client.registry import CREATED
from dfs.cluster.domains import sharing_warning
from dfs.cluster.map import CHUNK, METADATA, ROLES
from dfs.daemon.datadir import PROGRAMS
from dfs.daemon.workers import PAUSED
from dfs.errors import DeadlineExceeded, DfsError, Unreachable
from dfs.monitor.health.codes import CODES
from dfs.monitor.health.disk_checks import reported_disk_faults
from dfs.monitor.observation import ClusterObservation, Finding, RunningDaemon
from dfs.rpc.transport import REFUSED

# All in seconds.
STARVED_AFTER = 30.0
MAX_CLOCK_SKEW = 5.0
SLOW_SYNC, STALLED_SYNC = 0.25, 5.0
MIN_SYNC_TIME = 3.0  # that a slow disk has spent in syncs, so that one hiccup does not count
RECOVERING_AFTER = 60.0
STUCK_AFTER = 600.0
GC_HELD_AFTER = RESTART_SHOWN = 3600.0

SLOW_FACTOR = 10
OVERDUE_PERIODS = 2
FORECAST_FACTOR = 12  # how far a trend is extrapolated, in multiples of its observed length


def check_nodes(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about the cluster and its daemons."""
    for rule in (_quorum, _absent, _out, _partitions, _clocks, _slow_disks, _setup, _stuck_change):
        yield from rule(seen)
    yield from reported_disk_faults(seen)
    yield from _starved(seen)
    yield from _waiting_partitions(seen)
    for daemon in seen.daemons():
        for code, text in (*_disk_space(daemon), *_own_problems(daemon), *_work(seen, daemon)):
            yield code, daemon.node, f"{daemon.program}: {text}"


def _quorum(seen: ClusterObservation) -> Iterator[Finding]:
    model = seen.availability()
    journals = SYSTEM_VOLUME, *(bytes.fromhex(v.id) for v in seen.volumes if v.state == CREATED)
    for role, lost in seen.status["partitions_without_quorum"].items():
        if lost:
            volumes_work = (
                role == METADATA and model.can_change_map() and all(map(model.can_commit, journals))
            )
            text = f"{lost} of {PARTITIONS} partitions have no quorum"
            yield "QUORUM_PARTIAL" if volumes_work else "NO_QUORUM", PROGRAMS[role], text
    if not model.can_change_map():
        code = (
            "NO_QUORUM" if seen.status["partitions_without_quorum"][METADATA] else "QUORUM_PARTIAL"
        )
        text = "most voters are down; only if they are lost for good, see `dfs cluster recover`"
        yield code, PROGRAMS[METADATA], text
    names = {volume.id: volume.name for volume in seen.volumes}
    for fork in seen.status["forks"]:
        volume = fork["volume"] or "cluster"
        yield "FORKED", names.get(volume, volume), fork["text"]


def _absent(seen: ClusterObservation) -> Iterator[Finding]:
    """Report each daemon that did not answer, then its disk, then the plan for its data."""
    codes = {}
    for (number, role), error in sorted(seen.answers.items()):
        if isinstance(error, DfsError):
            name = seen.map.name_of(number)
            if isinstance(error, Unreachable | DeadlineExceeded) and REFUSED not in error.details:
                codes[name], why = "NODE_UNRESPONSIVE", "no answer"
            else:
                codes[name], why = "NODE_DOWN", reason(error, seen.map.address(role, number))
            yield codes[name], name, f"{PROGRAMS[role]}: {why}"
    for (number, role), error in sorted(seen.answers.items()):
        if role == CHUNK and isinstance(error, DfsError) and (path := seen.disk_path(number, role)):
            name = seen.map.name_of(number)
            yield codes[name], name, f"its disk is {path} on {seen.map.host_of(number)}"
    for name, code in codes.items():
        if outlook := _re_replication(seen.status, name):
            yield code, name, outlook


def _re_replication(status: ClusterStatus, name: str) -> str:
    """Say whether and when other nodes take over from a node that is down, if that is known."""
    plan = status["redundancy"]
    if not plan:
        return ""
    away = [x["seconds"] for x in plan["away"] if x["node"] == name]
    (node,) = (node for node in status["nodes"] if node["name"] == name)
    if not away or status["transition"] or any(role["out"] for role in node["roles"].values()):
        return ""
    if plan["waits"] or not plan["out_after"]:
        why = "; ".join(plan["waits"]) or "`dfs cluster set --out-after` is never"
        return f"missing copies are not replaced: {why}"
    return f"re-replication starts in {human_duration(max(0, plan['out_after'] - max(away)))}"


def _out(seen: ClusterObservation) -> Iterator[Finding]:
    """Report the nodes that are marked out, which means that others took over their partitions."""
    plan = seen.status["redundancy"]
    returned = plan["back"] if plan else []
    for node in seen.status["nodes"]:
        out = [role for role in node["roles"].values() if role["out"]]
        if not all(role["up"] for role in out):
            yield "NODE_OUT", node["name"], "still down"
        elif any(role.get("unhealthy") and not role["full"] for role in out):
            yield "NODE_OUT", node["name"], "runs, but cannot work"
        elif out:
            left = [x["seconds"] for x in returned if x["node"] == node["name"]]
            wait = human_duration(max(left)) if left else "a while"
            yield "NODE_OUT", node["name"], f"up again, and marked in if still up in {wait}"


def _partitions(seen: ClusterObservation) -> Iterator[Finding]:
    """Report network partitions: daemons that answer the monitor, but cannot reach each other."""
    cut_off: dict[str, set[str]] = defaultdict(set)
    for daemon, peer in seen.cut_links():
        cut_off[daemon.node].add(peer.node)
    for node, others in cut_off.items():
        yield "NETWORK_PARTITION", node, f"cannot reach {', '.join(sorted(others))}"


def _waiting_partitions(seen: ClusterObservation) -> Iterator[Finding]:
    """Report the replicas that refuse partitions, also during a change, which they can block."""
    for daemon in seen.daemons():
        if not daemon.waiting_partitions:
            continue
        way_out = f"see storage-repair in `dfs node workers {daemon.node}`"
        if awaited := [seen.map.name_of(number) for number in seen.awaited_by(daemon)]:
            name = awaited[0] if len(awaited) == 1 else "NAME"
            way_out = (
                f"start {', '.join(awaited)}, or give up a node that is lost for good with"
                f" `dfs cluster node remove --lost {name}`"
            )
        text = (
            f"{daemon.program}: refuses {count(daemon.waiting_partitions, 'partition')} pending a"
            f" comparison with the other replicas; if this lasts, {way_out}"
        )
        yield "RECOVERING", daemon.node, text


def _clocks(seen: ClusterObservation) -> Iterator[Finding]:
    """Report the nodes whose clock differs from the median of all clocks.

    A daemon read its clock between request and reply, so its offset from the monitor's clock is an
    interval (lowest, highest).
    """
    offsets = {}
    for daemon in seen.daemons():
        if "time_ns" in daemon.status:
            ahead = daemon.status["time_ns"] / 1e9 - (seen.time - seen.monotonic)
            began, ended = daemon.status["asked"]
            offsets[daemon.node] = ahead - ended, ahead - began
    # The monitor's own clock votes with the offset 0. Of two medians, the one closer to 0 counts.
    votes = sorted([*offsets.values(), (0.0, 0.0)])
    middle = votes[(len(votes) - 1) // 2 : len(votes) // 2 + 1]
    earliest, latest = min(middle, key=lambda offset: abs(offset[0]))
    for node, (low, high) in offsets.items():
        for skew, direction in ((low - latest, "ahead"), (earliest - high, "behind")):
            if skew > MAX_CLOCK_SKEW:
                yield "CLOCK_SKEW", node, f"{human_duration(skew)} {direction}"


def _slow_disks(seen: ClusterObservation) -> Iterator[Finding]:
    def latency(daemon: RunningDaemon) -> float:
        syncs, seconds = daemon.status["recent_syncs"]
        return float(seconds / max(1, syncs))

    active = [d for d in seen.daemons() if d.status.get("recent_syncs", (0, 0))[1] > 0]
    for daemon in active:
        if daemon.status["recent_syncs"][1] < MIN_SYNC_TIME:
            continue
        others = [latency(d) for d in active if d.role == daemon.role and d is not daemon]
        limit = max(SLOW_SYNC, SLOW_FACTOR * median_low(others)) if others else STALLED_SYNC
        if latency(daemon) >= limit:
            usual = f", against {median_low(others) * 1000:.1f} ms elsewhere" if others else ""
            text = f"a sync of {daemon.status['disk_path']} takes {latency(daemon) * 1000:.0f} ms"
            yield "DISK_SLOW", daemon.node, f"{daemon.program}: {text}{usual}"


def _starved(seen: ClusterObservation) -> Iterator[Finding]:
    """Report the metadata daemons that lack CPU time, unless the whole cluster is that busy."""
    daemons = [daemon for daemon in seen.daemons() if daemon.role == METADATA]
    starved = [daemon for daemon in daemons if daemon.status.get("starved_for")]
    if 2 * len(starved) >= len(daemons):
        return
    for daemon in starved:
        if (seconds := daemon.status["starved_for"]) >= STARVED_AFTER:
            yield "NODE_STARVED", daemon.node, f"{daemon.program}: for {human_duration(seconds)}"


def _setup(seen: ClusterObservation) -> Iterator[Finding]:
    status = seen.status
    if status["copies"] < status["copies_wanted"]:
        kept = f"{status['copies']} of {status['copies_wanted']} copies"
        yield "REDUNDANCY_REDUCED", "cluster", f"it keeps {kept} until more nodes hold data"
    if warning := sharing_warning(status["partitions_sharing_a_host"]):
        yield "REDUNDANCY_REDUCED", "cluster", warning
    for kind in ROLES:
        if (hosts := seen.map.count_hosts(kind)) < (copies := seen.map.copies(kind)):
            shared = f"the {copies} {kind} replicas are on only {count(hosts, 'host')}"
            yield "REDUNDANCY_REDUCED", "cluster", f"{shared}, so losing a host can lose data"
    running = [
        (n["name"], role) for n in status["nodes"] for role in n["roles"].values() if role["up"]
    ]
    mixed = len({version_of(role) for _, role in running}) > 1
    for node, role in running:
        if role["open"]:
            yield "AUTHENTICATION_OFF", node, f"authentication is off at {role['address']}"
        if mixed:
            yield "VERSION_MIXED", node, version_of(role)


def _stuck_change(seen: ClusterObservation) -> Iterator[Finding]:
    statuses = [d.status for d in seen.daemons() if d.status.get("map_epoch") == seen.map.epoch]
    age = max((status.get("map_age", 0) for status in statuses), default=0)
    # A backlog is (items done, items left, items per second, age in seconds).
    moving = any(rate for s in statuses for _, _, rate, _ in s.get("backlogs", {}).values())
    if seen.status["transition"] and age > STUCK_AFTER and not moving:
        for text in (seen.status["transition"], *seen.status.get("waits_for", ())):
            yield "CHANGE_STUCK", "cluster", text


def _disk_space(daemon: RunningDaemon) -> Iterator[tuple[str, str]]:
    status = daemon.status
    if not status.get("disk_total"):
        return
    free = f"{human_size(status['disk_free'])} of {human_size(status['disk_total'])}"
    text = f"{status.get('disk_path', 'its disk')} has {free} free"
    # The forecast comes from `disk_growth`, which is (bytes per second, seconds observed).
    left = seconds_until_full(status)
    forecast = "" if left is None else f", and will be full in about {human_duration(left)}"
    if _is_full(daemon):
        yield "DISK_FULL", text
    elif status.get("disk_level") in (DiskLevel.NEAR.label, DiskLevel.BACKFILL.label):
        yield "DISK_NEAR_FULL", text + forecast
    elif left is not None and left < FORECAST_FACTOR * status["disk_growth"][1]:
        yield "DISK_FILLING", text + forecast


def _is_full(daemon: RunningDaemon) -> bool:
    return is_full(daemon.role, daemon.status) or daemon.status.get("journals_full", False)


def _own_problems(daemon: RunningDaemon) -> Iterator[tuple[str, str]]:
    status = daemon.status
    older = (
        [("DAEMON_FAILING", status["unhealthy"])] if status.get("unhealthy") else []
    )  # COMPAT(0.2)
    # `_disk_space` reports a full disk, so the problems that follow from it are left out here.
    consequences = ("DISK_FULL", "DISK_FAILED", "DAEMON_FAILING") if _is_full(daemon) else ()
    for code, text in status.get("problems", older):
        if code not in consequences or status.get("disk_fault"):
            yield code if code in CODES else "DAEMON_FAILING", text
    if status.get("exit_reason") and status["uptime"] < RESTART_SHOWN:
        yield "DAEMON_RESTARTED", status["exit_reason"]
    if corrupt := status.get("corrupt", status.get("quarantined")):
        yield "REPLICA_CORRUPT", f"{count(corrupt, 'replica')} quarantined"


def _work(seen: ClusterObservation, daemon: RunningDaemon) -> Iterator[tuple[str, str]]:
    status = daemon.status
    if paused := [name for name, state, *_ in status.get("workers", ()) if state == PAUSED]:
        yield "WORKER_PAUSED", ", ".join(paused)
    scrub = status.get("scrub")
    if scrub and 0 < OVERDUE_PERIODS * scrub["period"] < scrub["age"]:
        done = f"{100 * scrub['fraction']:.0f} % of the next pass is done"
        yield "SCRUB_OVERDUE", f"no complete pass for {human_duration(scrub['age'])}; {done}"
    seconds, why = status.get("gc_held_up", (0, ""))
    if seconds > GC_HELD_AFTER:
        yield "GC_HELD_UP", why
    _, left, _, age = status.get("backlogs", {}).get("catch-up", (0, 0, 0, 0))
    # A short backlog of a long-running server is only the last replica of recent writes.
    began_at_startup = status.get("uptime", 0) - age < RECOVERING_AFTER
    if left and (began_at_startup or age > RECOVERING_AFTER) and seen.map.transition is None:
        yield "RECOVERING", f"{count(left, 'chunk')} to fetch"
