"""The health checks of the protection against mistakes and decay."""

from collections.abc import Iterator

from dfs.base.formatting import count, human_duration, human_size, local_time
from dfs.client.registry import CREATED
from dfs.cluster.map import CHUNK
from dfs.cluster.sizing import even_weights
from dfs.monitor.observation import ClusterObservation, Finding


def check_protection(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about history, stored backups, decaying disks and their settings."""
    for rule in (
        _history,
        _reach,
        _missing_budgets,
        _corrupting_disks,
        _switched_off,
        _uneven_disks,
    ):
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
        if record.has_recent_anchor(int(seen.time * 1e9)):
            text = f"it has lost anchors back to {local_time(record.anchor)}"
            yield "HISTORY_EXPIRED", name, f"{text}, last at {local_time(record.anchor_time)}"


def _reach(seen: ClusterObservation) -> Iterator[Finding]:
    for volume in seen.volumes:
        history = volume.history
        if history is None or history.complete_since is None:
            continue
        text = f"its policy is met only since {local_time(history.complete_since)}"
        if history.oldest and history.oldest < history.complete_since:
            text += f", with fewer restore points back to {local_time(history.oldest)}"
        if history.budget:
            used = human_size(history.total_bytes)
            text += f"; it holds {used} of a budget of {human_size(history.budget)}"
        record = seen.expired_early.get(volume.name)
        is_reported = record is not None and record.is_recent(int(seen.time * 1e9))
        yield "HISTORY_EXPIRED" if is_reported else "HISTORY_SHORT", volume.name, text


def _missing_budgets(seen: ClusterObservation) -> Iterator[Finding]:
    for volume in seen.volumes:
        if not volume.lacks_budget or volume.state != CREATED:
            continue
        if (history := volume.history) is None:
            yield "HISTORY_NO_BUDGET", volume.name, "its history is not counted yet"
            continue
        code = "HISTORY_LARGE" if history.total_bytes > history.auto_budget else "HISTORY_NO_BUDGET"
        used = human_size(history.total_bytes)
        allowed = human_size(history.auto_budget)
        yield code, volume.name, f"its history holds {used}, and `auto` would allow {allowed}"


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
    if seen.gc_paused_since:
        yield "GC_PAUSED", "cluster", f"since {local_time(seen.gc_paused_since)}"


def _uneven_disks(seen: ClusterObservation) -> Iterator[Finding]:
    weights = proposed_weights(seen)
    for daemon in seen.daemons():
        if daemon.role == CHUNK and daemon.number in weights:
            size = daemon.status["disk_total"]
            now = seen.map.node(daemon.number).chunk_weight
            text = f"{human_size(size)} with weight {now:g} instead of {weights[daemon.number]:g}"
            yield "DISKS_UNEVEN", daemon.node, text
