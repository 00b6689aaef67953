"""A `ClusterReport` as Prometheus metrics and as targets for HTTP service discovery.

These metrics name volumes, unlike those of the daemons, so they must be served behind a login.
"""

from collections.abc import Iterable
from math import inf
from typing import TypedDict

from dfs.admin.status_report import StatusDaemon
from dfs.base.clock import SystemClock
from dfs.client.registry import CREATED
from dfs.cluster.address import is_local
from dfs.daemon.metrics import MetricsPage
from dfs.monitor.report import BackupSummary, ClusterReport, VolumeCondition, VolumeSummary

_WILDCARDS = ("0.0.0.0", "[::]")  # noqa: S104 - only compared


class ScrapeLabels(TypedDict):
    """The labels that Prometheus adds to a daemon's metrics."""

    node: str
    daemon: str
    zone: str


class ScrapeTarget(TypedDict):
    """An entry of Prometheus's HTTP service discovery."""

    targets: list[str]  # HOST:PORT
    labels: ScrapeLabels


def measure_cluster(page: MetricsPage, report: ClusterReport, now: float | None = None) -> None:
    """Add the metrics of a report to `page`. `now` is the Unix time of the scrape."""
    now = SystemClock().time_ns() / 1e9 if now is None else now
    text = "Time since the poll that these metrics come from"
    page.gauge("health_report_age_seconds", text, max(now - report.time, 0))
    text = "Highest severity of the checks that are not muted: 0 OK, 1 WARNING, 2 ERROR"
    page.gauge("health_status", text, report.verdict)
    for check in report.checks:
        text = "1 for each raised health check; absent otherwise"
        muted = "false" if check.muted_until is None else "true"
        severity = check.severity.name.lower()
        page.gauge("health_check", text, 1, code=check.code, severity=severity, muted=muted)
    for volume in report.volumes:
        if volume.state == CREATED:
            _measure_volume(page, volume)
            _measure_history(page, volume, now)
            _measure_replication(page, volume)
            for backup in volume.backups:
                _measure_backup(page, backup, report.time)


def _measure_volume(page: MetricsPage, volume: VolumeSummary) -> None:
    label = {"volume": volume.name}
    text = "Always 1; maps the volume IDs in the daemons' metrics to names"
    page.gauge("volume_info", text, 1, **label, volume_id=volume.id)
    text = "1 for the volume's state, and 0 for the other states"
    for state in VolumeCondition:
        page.gauge("volume_state", text, state == volume.health.state, **label, state=state.value)
    if volume.bytes is not None:
        page.gauge(
            "volume_bytes", "Bytes that count towards the quota", volume.counted_bytes, **label
        )
    if volume.inodes is not None:
        page.gauge("volume_inodes", "Inodes that count towards the quota", volume.inodes, **label)
    if volume.quota_bytes:
        text = "Quota of bytes; absent if unlimited"
        page.gauge("volume_quota_bytes", text, volume.quota_bytes, **label)
    if volume.quota_inodes:
        text = "Quota of inodes; absent if unlimited"
        page.gauge("volume_quota_inodes", text, volume.quota_inodes, **label)
    if volume.seq:  # 0 means unknown, and would look like a reset of the counter
        text = "Entries committed to the volume's journal"
        page.counter("volume_commits", text, volume.seq, **label)
    page.gauge("volume_clients", "Open sessions, such as mounts", len(volume.clients), **label)
    page.gauge("volume_snapshots", "Snapshots of the volume", volume.snapshots, **label)


def _measure_history(page: MetricsPage, volume: VolumeSummary, now: float) -> None:
    if (history := volume.history) is None:
        return
    label = {"volume": volume.name}
    text = "Bytes of `chunks` or `metadata` that only the history holds; absent until counted"
    page.gauge("volume_history_bytes", text, history.chunk_bytes, **label, kind="chunks")
    page.gauge("volume_history_bytes", text, history.metadata_bytes, **label, kind="metadata")
    page.gauge("volume_history_points", "Automatic restore points", history.points, **label)
    if history.budget:
        text = "Budget of the history; absent if there is none"
        page.gauge("volume_history_budget_bytes", text, history.budget, **label)
    text = "Age of the oldest automatic restore point; 0 if there is none"
    reach = max(now - history.oldest / 1e9, 0) if history.oldest else 0
    page.gauge("volume_history_reach_seconds", text, reach, **label)
    text = "How far back the retention policy is met"
    complete = max(now - history.complete_since / 1e9, 0) if history.complete_since else reach
    page.gauge("volume_history_complete_seconds", text, complete, **label)


def _measure_replication(page: MetricsPage, volume: VolumeSummary) -> None:
    if volume.peers or volume.conflicts:
        text = "Conflict copies in a volume that has sites"
        page.gauge("volume_conflicts", text, volume.conflicts, volume=volume.name)
    for peer in volume.peers:
        text = "Replication lag to or from a mirror or site; +Inf if unknown"
        lag = inf if peer.lag is None else peer.lag
        page.gauge("volume_lag_seconds", text, lag, volume=volume.name, peer=peer.name)


def _measure_backup(page: MetricsPage, backup: BackupSummary, polled: float) -> None:
    label = {"volume": backup.volume, "policy": backup.policy}
    if backup.last_success is not None:
        text = "Unix time of the last successful backup; absent before the first"
        page.gauge("backup_last_success_timestamp_seconds", text, backup.last_success, **label)
    page.gauge("backup_late", "1 if the next backup is late", polled >= backup.late_at, **label)
    page.gauge("backup_failed", "1 if the last backup failed", bool(backup.error), **label)


def scrape_targets(
    report: ClusterReport, previous: Iterable[ScrapeTarget] = ()
) -> list[ScrapeTarget]:
    """Return the daemons' metrics ports in the JSON form of Prometheus's HTTP service discovery.

    Pass the last result as `previous`. A daemon that is down reports no port, but it must remain a
    target, or Prometheus would forget the daemon instead of alerting.
    """
    known = {(x["labels"]["node"], x["labels"]["daemon"]): x["targets"] for x in previous}
    groups: list[ScrapeTarget] = []
    for node in report.status["nodes"]:
        for daemon, entry in node["roles"].items():
            targets = _reachable_ports(entry) if entry["up"] else known.get((node["name"], daemon))
            if targets:
                labels = ScrapeLabels(node=node["name"], daemon=daemon, zone=node["zone"])
                groups.append({"targets": targets, "labels": labels})
    return groups


def _reachable_ports(daemon: StatusDaemon) -> list[str]:
    listen = daemon.get("metrics")
    address = daemon["address"]
    if not listen or (is_local(listen) and not is_local(address)):
        return []  # a loopback port of another machine would lead Prometheus to the wrong daemon
    host, _, port = listen.rpartition(":")
    if host in _WILDCARDS:
        over_tcp = address.startswith("tcp://")
        host = address.removeprefix("tcp://").rpartition(":")[0] if over_tcp else "localhost"
    return [f"{host}:{port}"]
