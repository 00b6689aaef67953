"""The health checks of the protection against mistakes and decay."""

from collections.abc import Iterator

from dfs.base.formatting import count, human_duration, human_size, local_time
from dfs.cluster.map import CHUNK
from dfs.cluster.sizing import even_weights
from dfs.monitor.observation import ClusterObservation, Finding


def check_protection(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about history, stored backups, decaying disks and their settings."""
    for rule in (_history, _corrupting_disks, _switched_off, _uneven_disks):
        yield from rule(seen)
    for backup in seen.backups:
        if backup.damage:
            yield "BACKUP_DAMAGED", backup.policy, backup.damage


def proposed_weights(seen: ClusterObservation) -> dict[int, float]:
    """The chunk weights with which the disks would fill evenly, if they do not."""
    sizes = {d.number: d.status.get("disk_total", 0) for d in seen.daemons() if d.role == CHUNK}
    return even_weights(seen.map, sizes) if seen.map.transition is None else {}


def _history(seen: ClusterObservation) -> Iterator[Finding]:
    for daemon in seen.daemons():
        for volume, what in daemon.status.get("history_at_risk", ()):
            yield "HISTORY_AT_RISK", volume, what
        if seconds := daemon.status.get("clocks_behind"):
            text = f"its time has gone back by {human_duration(seconds)}"
            yield "CLOCK_SKEW", "cluster", f"{text}, so new restore points have provisional dates"
    for name, record in sorted(seen.expired_early.items()):
        if record.is_recent(int(seen.time * 1e9)):
            span = f"from {local_time(record.oldest)} to {local_time(record.newest)}"
            when = f"last at {local_time(record.time)}, {record.cause}"
            yield "HISTORY_EXPIRED", name, f"{count(record.points, 'restore point')} {span}; {when}"


def _corrupting_disks(seen: ClusterObservation) -> Iterator[Finding]:
    for daemon in seen.daemons():
        if len(incidents := daemon.status.get("corruptions", ())) > 1:
            replicas = count(sum(number for _, _, number in incidents), "replica")
            _, last, _ = incidents[-1]
            disk = daemon.status.get("disk_path", "its disk")
            text = f"{disk} has corrupted {replicas} on {len(incidents)} occasions"
            yield "DISK_CORRUPTING", daemon.node, f"{text}, last at {local_time(last)}"


def _switched_off(seen: ClusterObservation) -> Iterator[Finding]:
    if any(daemon.status.get("scrub", {}).get("period") == 0 for daemon in seen.daemons()):
        yield "SCRUB_OFF", "cluster", "`dfs cluster set --scrub-period` is never"
    if any(daemon.status.get("out_after") == 0 for daemon in seen.daemons()):
        yield "SELF_HEALING_OFF", "cluster", "`dfs cluster set --out-after` is never"


def _uneven_disks(seen: ClusterObservation) -> Iterator[Finding]:
    weights = proposed_weights(seen)
    for daemon in seen.daemons():
        if daemon.role == CHUNK and daemon.number in weights:
            size = daemon.status["disk_total"]
            now = seen.map.node(daemon.number).chunk_weight
            text = f"{human_size(size)} with weight {now:g} instead of {weights[daemon.number]:g}"
            yield "DISKS_UNEVEN", daemon.node, text
