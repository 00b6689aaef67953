"""The pure functions that turn an observation of a cluster into health checks and progress."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from dfs.errors import Forbidden, FsError, UnknownMethod
from dfs.monitor.health.advice import advise
from dfs.monitor.health.claim_checks import check_claims
from dfs.monitor.health.codes import CODES
from dfs.monitor.health.keyspace_checks import check_keyspaces
from dfs.monitor.health.kubernetes_advice import remedies_for
from dfs.monitor.health.limit_checks import check_limits
from dfs.monitor.health.link_checks import check_links
from dfs.monitor.health.node_checks import check_nodes
from dfs.monitor.health.protection_checks import check_protection
from dfs.monitor.health.rotation_checks import check_rotations
from dfs.monitor.health.upgrade_checks import check_upgrade
from dfs.monitor.health.volume_checks import check_volumes
from dfs.monitor.mutes import ALL
from dfs.monitor.observation import ClusterObservation, Finding
from dfs.monitor.report import Check, ClusterReport, DataMovement

_EXPLAIN_FAILURES = {
    "NO_QUORUM",
    "QUORUM_PARTIAL",
    "NODE_UNRESPONSIVE",
    "NETWORK_PARTITION",
    "DAEMON_STARTING",
}
_MOVEMENTS = {  # by the name of a daemon's backlog
    "repair": ("Repairing replicas", "chunks"),
    "catch-up": ("Fetching missing replicas", "chunks"),
    "hand-over": ("Handing over misplaced replicas", "chunks"),
    "rebalance": ("Moving metadata", "transfers"),
}


def evaluate(seen: ClusterObservation) -> list[Check]:
    """Return the raised checks in the order of `CODES`, which has the most severe first."""
    findings = [*check_nodes(seen), *check_volumes(seen), *check_limits(seen)]
    findings += check_links(seen)
    findings += check_keyspaces(seen)
    findings += check_protection(seen)
    findings += check_claims(seen)
    findings += check_rotations(seen)
    findings += check_upgrade(seen)
    findings += _failed_reads(seen, {code for code, _, _ in findings})
    texts: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for code, subject, text in dict.fromkeys(findings):
        texts[code][subject].append(text)
    remedies = remedies_for(seen.map)
    return [
        Check(
            code,
            kind.severity,
            kind.summary,
            {subject: "; ".join(parts) for subject, parts in texts[code].items()},
            remedies.get(code, kind.remedy),
            _since(seen, code),
            _muted_until(seen, code, texts[code]),
            tuple(advise(seen, code, [*texts[code]])),
        )
        for code, kind in CODES.items()
        if code in texts
    ]


def unreachable_report(error: Exception) -> ClusterReport:
    """The report for a cluster to which no connection could be made. It has no time or status."""
    kind = CODES["CLUSTER_UNREACHABLE"]
    check = Check(kind.code, kind.severity, kind.summary, {"cluster": str(error)}, kind.remedy)
    return ClusterReport(0.0, {}, [check], [], [])


def _failed_reads(seen: ClusterObservation, raised: set[str]) -> Iterator[Finding]:
    for what, error in sorted(seen.failures.items()):
        if isinstance(error, Forbidden):
            yield "CHECK_LIMITED", "cluster", "this credential has no operator access"
        elif isinstance(error, UnknownMethod):
            yield "CHECK_LIMITED", "cluster", "metadata daemons run an older release"
        elif what == "volumes" and isinstance(error, FsError) and "NO_QUORUM" not in raised:
            yield "DATA_UNAVAILABLE", "cluster", f"the registry of volumes cannot be read: {error}"
        elif raised.isdisjoint(_EXPLAIN_FAILURES):
            yield "CHECK_INCOMPLETE", what, str(error)


def _since(seen: ClusterObservation, code: str) -> float | None:
    times = (daemon.status.get("checks_since", {}).get(code) for daemon in seen.daemons())
    return min(filter(None, times), default=None)


def _muted_until(seen: ClusterObservation, code: str, subjects: Iterable[str]) -> float | None:
    """A check is muted only while all of its subjects are."""
    each = min(seen.mutes.get((code, subject), 0) for subject in subjects)
    until = max(each, seen.mutes.get((code, ALL), 0))
    return until if until > seen.time else None


def movements(seen: ClusterObservation) -> list[DataMovement]:
    """Sum up the daemons' backlogs. They work in parallel, so the slowest determines the ETA."""
    found = []
    for name, (title, unit) in _MOVEMENTS.items():
        rows = [row for d in seen.daemons() if (row := d.status.get("backlogs", {}).get(name))]
        if rows:
            done, left, rates, _ = zip(*rows, strict=True)
            eta = max(n / rate for n, rate in zip(left, rates, strict=True)) if all(rates) else None
            found.append(DataMovement(title, sum(done), sum(done) + sum(left), unit, eta))
    return found
