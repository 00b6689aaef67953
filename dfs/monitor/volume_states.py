"""Decides the state of each volume from its audit and from the daemons that work.

An *audit* (`dfs.monitor.loss_audit`) has located the copies of the volume's data. `model` says what
the working daemons can write, and `with_room` says the same without those whose disks are full.
"""

from collections.abc import Iterable, Iterator

from dfs.base.formatting import count
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import is_full
from dfs.client.registry import CREATED
from dfs.cluster.availability import Availability
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.monitor.observation import AuditResult, ClusterObservation
from dfs.monitor.report import VolumeCondition, VolumeHealth, VolumeSummary


def assign_states(seen: ClusterObservation) -> None:
    """Set `health` in each volume of the observation."""
    model = seen.availability()
    with_room = availability_with_room(seen)
    for volume in seen.volumes:
        if volume.state == CREATED:
            volume.health = _health(volume, seen.audits.get(volume.id), model, with_room)


def availability_with_room(seen: ClusterObservation) -> Availability:
    """The model of what the daemons that work and have free space can do."""
    full = ((d.number, d.role) for d in seen.daemons() if is_full(d.role, d.status))
    return seen.availability().without(full)


def write_obstacle(model: Availability, volume: VolumeSummary) -> str:
    """Say why the volume cannot be written, or return ""."""
    key = bytes.fromhex(volume.id)
    m = model.map
    if not model.can_commit(key):
        return f"its journal has no majority without {names(m, model.absent_journals(key))}"
    # The redundancy 0 stands for the cluster's default.
    is_default = not volume.erasure and volume.copies == m.copies(CHUNK)
    if model.unwritable_chunks(0 if is_default else volume.redundancy):
        return "too few chunkservers on different hosts can store new data"
    return ""


def unreachable_data(m: ClusterMap, audit: AuditResult) -> str:
    """Say which files and snapshots cannot be read until a daemon returns, or return ""."""
    what = ["files"] * audit.files_away + [f"snapshot {x}" for x in audit.snapshots_away[:3]]
    if more := len(audit.snapshots_away[3:]):
        what.append(count(more, "more snapshot"))
    awaited = names(m, (number for number, _ in audit.awaited))
    return f"parts of {', '.join(what)} cannot be read without {awaited}" if what else ""


def names(m: ClusterMap, numbers: Iterable[int]) -> str:
    """List nodes for a message."""
    return ", ".join(map(m.name_of, sorted(set(numbers))))


def _health(
    volume: VolumeSummary, audit: AuditResult | None, model: Availability, with_room: Availability
) -> VolumeHealth:
    key = bytes.fromhex(volume.id)
    m = model.map
    found = audit or AuditResult()
    opens = model.can_commit(SYSTEM_VOLUME)
    obstacle = write_obstacle(model, volume)
    if not obstacle and not opens:
        obstacle = "it cannot be opened, because the registry of volumes has no majority"
    if not obstacle and write_obstacle(with_room, volume):
        obstacle = "full disks refuse new data"
    absent = names(m, model.absent_journals(key)) if model.can_commit(key) else ""
    # The worst state comes first, and the first state with a non-empty reason applies.
    reasons = {
        VolumeCondition.DAMAGED: [*_damage(found)],
        VolumeCondition.UNAVAILABLE: [obstacle, unreachable_data(m, found)],
        VolumeCondition.UNKNOWN: ["" if audit else "it has not been audited yet"],
        VolumeCondition.DEGRADED: [absent and f"its journal lacks {absent}", *_shortage(found)],
    }
    # Without an audit this is None, which means unknown.
    readable = audit and not (found.files_away or found.lost_chunks or found.lost_tree)
    return VolumeHealth(
        next((state for state, texts in reasons.items() if any(texts)), VolumeCondition.HEALTHY),
        readable if opens and model.can_commit(key) else False,
        not obstacle,
        tuple(text for texts in reasons.values() for text in texts if text),
        found.damaged_snapshots,
        found.damaged_history,
    )


def _damage(audit: AuditResult) -> Iterator[str]:
    if audit.lost_tree:
        yield "a part of its metadata is lost"
    if audit.lost_chunks:
        yield f"its files have lost {count(audit.lost_chunks, 'chunk')}"
    if audit.damaged_snapshots:
        yield f"data of {count(len(audit.damaged_snapshots), 'snapshot')} is lost"


def _shortage(audit: AuditResult) -> Iterator[str]:
    if audit.exposed:
        yield "some data has no redundancy left"
    elif audit.short:
        yield "some data lacks a replica or fragment"
    if audit.awaited and not (audit.files_away or audit.snapshots_away):
        yield "a part of its history cannot be read"
