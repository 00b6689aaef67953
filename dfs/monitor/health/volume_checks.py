"""The health checks of volumes, their data and their backups.

Each rule yields findings of the form (code, subject, text). The rules for a single volume omit the
subject. An *audit* (`dfs.monitor.loss_audit`) locates the copies of a volume's data. Data is *lost*
if no daemon has it, and *unavailable* if a daemon that does not answer may still have it.
"""

from collections.abc import Iterator

from dfs.admin.backups.policies import subject_of
from dfs.admin.storage.schemes import describe_scheme, stored_schemes
from dfs.base.formatting import count, human_duration, human_size, printable
from dfs.client.capacity import is_full
from dfs.client.data.quotas.fullness import fullness
from dfs.client.registry import CREATED
from dfs.client.session.naming import parse_session_name
from dfs.cluster.changes.growth import MAX_RAISED
from dfs.cluster.map import CHUNK, METADATA, ROLES
from dfs.errors import DfsError
from dfs.monitor.observation import ClusterObservation, Finding
from dfs.monitor.report import VolumeSummary
from dfs.monitor.volume_states import availability_with_room, unreachable_data, write_obstacle
from dfs.mounts.conflict_sessions import ConflictReport, parse_conflict_report

MAX_LAG = 60.0  # seconds
RECENT_WRITES = 32  # copies that a server may lack because their writers did not wait for it
_CONFLICT_CODES = {
    ConflictReport.FENCED: "MOUNT_FENCED",
    ConflictReport.REOPENED: "MOUNT_CONFLICT",
    ConflictReport.FULL: "QUOTA_REACHED",
    ConflictReport.NEARLY_FULL: "QUOTA_NEAR",
}


def check_volumes(seen: ClusterObservation) -> Iterator[Finding]:
    """Yield the findings about stored data."""
    for rule in (_lost, _audited, _refilling, _unavailable, _stripes, _backups, _old_clients):
        yield from rule(seen)
    yield from _few_copies(seen)
    yield from _mount_conflicts(seen)
    yield from _waiting_block_volumes(seen)
    yield from seen.directories
    for volume in seen.volumes:
        for code, text in (*_quota(volume), *_replication(volume)):
            yield code, volume.name, text
        if volume.block and volume.silent_writer:
            mount = parse_session_name(volume.silent_writer)
            where = f" on {mount.host}" if mount.host else ""
            yield "BLOCK_VOLUME_SILENT", volume.name, printable(mount.program + where)
        if volume.invalid_settings:
            yield "SETTING_INVALID", volume.name, "; ".join(volume.invalid_settings)


def _few_copies(seen: ClusterObservation) -> Iterator[Finding]:
    """Name the data whose replication factor has not followed the number of hosts."""
    m = seen.map
    if m.has_chosen_factor or m.n >= MAX_RAISED:
        return
    has = "has 1 copy" if m.n == 1 else f"has {m.n} copies"
    possible = min(MAX_RAISED, *map(m.count_hosts, ROLES))
    raising = (
        f"run `dfs cluster copies {possible}`, and then the `dfs cluster apply` that it prints"
    )
    if possible > m.n:
        yield (
            "TOO_FEW_COPIES",
            "cluster",
            f"all metadata {has}, but could have {possible}: {raising}",
        )
    hosts = m.count_hosts(CHUNK)
    # On a single host, further copies at least protect against a failed disk.
    of_files = min(MAX_RAISED, hosts if hosts > 1 else len(m.chunkservers()))
    for volume in seen.volumes:
        if volume.copies == m.n < of_files and not volume.erasure:
            own = f"run `dfs volume set --copies {of_files} {volume.name}`"
            remedy = raising if possible == of_files else own
            yield "TOO_FEW_COPIES", volume.name, f"{has}, but could have {of_files}: {remedy}"


def _mount_conflicts(seen: ClusterObservation) -> Iterator[Finding]:
    """Report what mounts announce through the name of a read-only session."""
    sessions = [*seen.granted_sessions]
    for volume in seen.volumes:
        readers = (client for client in volume.clients if client.mode == "ro")
        sessions += [(volume.name, parse_session_name(client.name)) for client in readers]
    for volume_name, session in sessions:
        if found := parse_conflict_report(session):
            report, mount = found
            yield _CONFLICT_CODES[report], volume_name, printable(mount)


def _waiting_block_volumes(seen: ClusterObservation) -> Iterator[Finding]:
    mounted = [v for v in seen.volumes if v.block and any(c.mode != "ro" for c in v.clients)]
    if not mounted:
        return
    model = seen.availability()
    with_room = availability_with_room(seen)
    for volume in mounted:
        if write_obstacle(with_room, volume) and not write_obstacle(model, volume):
            yield "BLOCK_VOLUME_WAITING", volume.name, "full disks refuse its new data"


def _old_clients(seen: ClusterObservation) -> Iterator[Finding]:
    names = {bytes.fromhex(volume.id): volume.name for volume in seen.volumes}
    # These clients are parts of the daemons, whose releases VERSION_MIXED reports.
    own = {"collector", *(f"{node.name}/{METADATA}" for node in seen.map.nodes)}
    for daemon in seen.daemons():
        for client, host, volumes in daemon.status.get("old_clients", ()):
            if client not in own:
                yield from (
                    ("CLIENT_OLD", names[v], f"{client} at {host}") for v in volumes if v in names
                )


def _lost(seen: ClusterObservation) -> Iterator[Finding]:
    _, lost = seen.lost_chunks()
    if not lost:
        return
    for path, size in sorted(seen.lost_files.items()):
        yield "DATA_LOST", path, f"{human_size(size)} lost"
    chunks = f"{count(lost, 'chunk')} lost"
    if not seen.lost_files_complete:
        yield "DATA_LOST", "cluster", f"{chunks}; not all affected files are known yet"
    elif not seen.lost_files and not any(audit.damaged for audit in seen.audits.values()):
        yield "HISTORY_DAMAGED", "cluster", chunks


def _audited(seen: ClusterObservation) -> Iterator[Finding]:
    model = seen.availability()
    # Otherwise NO_QUORUM names the role, instead of every volume.
    cluster_works = model.can_change_map() and not model.unwritable_chunks()
    for volume in seen.volumes:
        name = volume.name
        audit = seen.audits.get(volume.id)
        if volume.state == CREATED and seen.status["registry_available"]:
            if cluster_works and (why := write_obstacle(model, volume)):
                yield "NO_QUORUM", name, why
            elif volume.id in seen.unaudited:
                yield "DATA_UNCHECKED", name, seen.unaudited[volume.id]
        if audit is None:
            continue
        if audit.lost_tree:
            yield "DATA_LOST", name, f"a part of its metadata is lost: run `dfs fsck {name}`"
        if seen.has_unnamed_loss(volume):
            chunks = count(audit.lost_chunks, "chunk")
            yield "DATA_LOST", name, f"{chunks} lost in deleted files that may still be open"
        for snapshot in audit.damaged_snapshots:
            yield "DATA_LOST", f"{name}@{snapshot}", "this snapshot has lost data"
        if audit.damaged_history and not audit.damaged:
            points = count(audit.damaged_history, "restore point")
            yield "HISTORY_DAMAGED", "cluster", f"{points} of volume {name}"
        if text := unreachable_data(seen.map, audit):
            yield "DATA_UNAVAILABLE", name, text


def _refilling(seen: ClusterObservation) -> Iterator[Finding]:
    """Report the running daemons that still have to fetch data."""
    lacking = seen.lacking()
    # A volume is `exposed` if some of its data lacks a copy and cannot lose another one.
    urgent = {key for audit in seen.audits.values() if audit.exposed for key, _ in audit.lacking}
    for daemon in seen.daemons():
        key = daemon.number, daemon.role
        if daemon.status.get("refilling") and seen.map.transition is None:
            yield "RECOVERING", daemon.node, f"{daemon.program}: may still lack key-value entries"
        if not lacking[key] or is_full(daemon.role, daemon.status):
            continue
        behind = daemon.status.get("catching_up") or daemon.status.get("incomplete")
        if behind or key in urgent or lacking[key] > RECENT_WRITES:
            yield "RECOVERING", daemon.node, f"{daemon.program}: lacks data of degraded volumes"


def _unavailable(seen: ClusterObservation) -> Iterator[Finding]:
    """Judge by the placement while an audit is outstanding."""
    if _all_audited(seen):
        return
    down = {
        number: seen.map.name_of(number)
        for (number, role), answer in sorted(seen.answers.items())
        if role == CHUNK and isinstance(answer, DfsError)
    }
    for daemon in seen.daemons():
        _, holders = daemon.status.get("unavailable", (0, ()))
        for number in down.keys() & holders:
            yield (
                "DATA_UNAVAILABLE",
                down[number],
                "may have the last intact replica of some chunks",
            )
    for volume in seen.volumes:
        if volume.erasure or volume.id in seen.audits:
            continue  # `_stripes` or the audit knows which servers matter
        if volume.bytes and 0 < volume.copies <= min(len(down), seen.map.copies(CHUNK) - 1):
            text = f"has {count(volume.copies, 'replica')}, possibly on {', '.join(down.values())}"
            yield "DATA_UNAVAILABLE", volume.name, text


def _all_audited(seen: ClusterObservation) -> bool:
    return bool(seen.audits) and not seen.unaudited


def _stripes(seen: ClusterObservation) -> Iterator[Finding]:
    for state in seen.status["erasure"]:
        if not state["has_data"]:
            continue
        if state["partitions_unreadable"] and not _all_audited(seen):
            yield "DATA_UNAVAILABLE", state["scheme"], describe_scheme(state)
        elif state["partitions_degraded"]:
            yield "ERASURE_DEGRADED", state["scheme"], describe_scheme(state)
        elif "host" not in state["survives"]:
            yield "REDUNDANCY_REDUCED", state["scheme"], describe_scheme(state)
    stored = {x for d in seen.daemons() if d.role == CHUNK for x in stored_schemes(d.status)}
    for scheme in sorted(stored.difference(seen.map.schemes)):
        advice = f"run `dfs cluster erasure --enable {scheme}`"
        yield "REDUNDANCY_REDUCED", str(scheme), f"has fragments, but is disabled: {advice}"


def _quota(volume: VolumeSummary) -> Iterator[tuple[str, str]]:
    if volume.block:  # Its image may be written completely, so its mount reports instead.
        return
    used = volume.held_bytes or 0, volume.inodes or 0  # `bytes` includes holes.
    for reached, text in fullness(*used, volume.quota_bytes, volume.quota_inodes):
        yield "QUOTA_REACHED" if reached else "QUOTA_NEAR", text


def _replication(volume: VolumeSummary) -> Iterator[tuple[str, str]]:
    for peer in volume.peers:
        lag = "unknown" if peer.lag is None else human_duration(peer.lag)
        link = f"{peer.role} {peer.name}, lag {lag}"
        if peer.lag is not None and peer.lag <= MAX_LAG:
            continue  # A short interruption, such as the restart of a worker, needs no operator.
        if peer.error and not volume.paused:
            yield "REPLICATION_FAILED", f"{link}: {peer.error}"
        else:
            yield "REPLICATION_LAG", f"{link}, paused" if volume.paused else link
    if volume.conflicts:
        yield "SITE_CONFLICTS", count(volume.conflicts, "conflict")


def _backups(seen: ClusterObservation) -> Iterator[Finding]:
    for backup in seen.backups:
        if backup.error:
            yield "BACKUP_FAILED", backup.policy, backup.error
        if backup.late_at and seen.time > backup.late_at:
            last = backup.last_success
            when = "never" if last is None else f"{human_duration(seen.time - last)} ago"
            yield (
                "BACKUP_LATE",
                backup.policy,
                f"last backup of {subject_of(backup.volume)}: {when}",
            )
