"""`dfs node ok-to-stop`: what it would cost to stop or erase some daemons now.

`gone` is the set of those daemons, each as (node number, role). `now` is not a time, but the
`Availability` of the cluster as it is. A *census* (`dfs.monitor.census`) locates the copies of a
volume's data.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dfs.admin.status import ask_daemons
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import is_full
from dfs.client.connect import Cluster
from dfs.client.registry import CREATED
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.cluster.availability import Availability, DaemonKey
from dfs.cluster.disks import machine_of, owner_of
from dfs.cluster.map import METADATA, ROLES, ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import ConfigError, DfsError, Forbidden
from dfs.monitor.census import CensusTaker
from dfs.monitor.observation import ClusterObservation
from dfs.monitor.replicas import TIMEOUT, best_replicas
from dfs.monitor.report import VolumeSummary
from dfs.monitor.volume_states import write_obstacle
from dfs.monitor.volumes import VolumeTracker
from dfs.rpc import calls
from dfs.wire.methods import hints_rpc

AVAILABILITY, DATA, UNKNOWN = "availability", "data", "unknown"


class StopObjection(NamedTuple):
    """A reason not to stop. `cost` is `AVAILABILITY`, `DATA` or `UNKNOWN`."""

    cost: str
    subject: str  # a volume, or "cluster"
    text: str


def daemons_named(m: ClusterMap, names: Sequence[str], role: str | None = None) -> set[DaemonKey]:
    """The daemons of these disks, nodes (with their disks) or hosts. Raises `ConfigError`."""
    found = set()
    roles = [role] if role else ROLES
    for name in names:
        members = [x for x in m.nodes if name in (x.name, owner_of(x))] or machine_of(m.nodes, name)
        daemons = {(x.number, its) for x in members for its in roles if x.address(its)}
        if not daemons:
            raise ConfigError(f"{name} has no {PROGRAMS[roles[0]]} daemon: omit --role")
        found |= daemons
    return found


async def objections(
    cluster: Cluster, names: Sequence[str], *, role: str | None = None, erase: bool = False
) -> list[StopObjection]:
    """Return the reasons against stopping, or erasing, the named daemons together.

    It takes a new census of every volume, and trusts no earlier report. Raises `ConfigError` for an
    unknown name, and `Forbidden` without operator access.
    """
    seen = ClusterObservation(0.0, 0.0, *await ask_daemons(cluster))
    gone = daemons_named(seen.map, names, role)
    now = seen.availability()
    if not now.can_commit(SYSTEM_VOLUME):
        return [
            StopObjection(UNKNOWN, "cluster", "too few metadata nodes answer to check anything")
        ]
    if not now.journals:
        raise Forbidden("only operators may check whether nodes can be stopped")
    tracker = VolumeTracker(cluster)
    try:
        failures = await tracker.update(best_replicas(seen))
    except DfsError as e:
        failures = {"cluster": e}
    seen.volumes = [volume for volume in tracker.summaries() if volume.state == CREATED]
    found = [*_lost_majorities(now, gone, erase), *_lost_writes(seen, gone)]
    found += _needed_by_waiting_replicas(seen, gone, erase)
    found += _needed_across_cuts(seen, gone)
    if erase:
        found += await _undelivered_keys(cluster, now, gone)
    taker = CensusTaker(cluster, seen, gone, erase=erase)
    for volume in (VolumeSummary("cluster", SYSTEM_VOLUME.hex()), *seen.volumes):
        key = bytes.fromhex(volume.id)
        if erase and key != SYSTEM_VOLUME and now.can_commit(key):
            try:  # The census reads the journal, which may lack writes that were synced as intents.
                await force_checkpoint(cluster, key)
            except DfsError as e:
                failures[volume.name] = e
        try:
            census = await taker.take(key)
        except DfsError as e:
            failures[volume.name] = e
            continue
        roles_with_missing = {use.role for use in census.missing}
        if census.depends:  # Some data can be read only from the daemons in `gone`.
            text = f"some of its data would be {'lost' if erase else 'unreadable'}"
            found.append(StopObjection(DATA if erase else AVAILABILITY, volume.name, text))
        elif erase and any(
            (n, its) in gone for its in roles_with_missing for n in taker.silent(its)
        ):
            text = "some of its data is on no running daemon, and may be on these disks"
            found.append(StopObjection(DATA, volume.name, text))
        elif METADATA in roles_with_missing and (
            taker.silent(METADATA) or any(x.current and x.role == METADATA for x in census.missing)
        ):
            text = "a part of its metadata cannot be read, so its data cannot be located"
            found.append(StopObjection(UNKNOWN, volume.name, text))
        elif erase and not now.can_commit(key):
            text = "its journal has no majority, so its newest data cannot be located"
            found.append(StopObjection(UNKNOWN, volume.name, text))
    later = ClusterObservation(0.0, 0.0, *await ask_daemons(cluster))
    if later.map != seen.map or not _processes(seen, gone) <= _processes(later, gone):
        text = "the map changed or another daemon stopped during the check: run it again"
        found.append(StopObjection(UNKNOWN, "cluster", text))
    return found + [StopObjection(UNKNOWN, x, f"not checked: {e}") for x, e in failures.items()]


async def _undelivered_keys(
    cluster: Cluster, now: Availability, gone: set[DaemonKey]
) -> list[StopObjection]:
    """A node that knows of writes which a replica has missed may have their only copy."""
    found = []
    m = now.map
    for number in sorted(n for n, role in gone & now.working if role == METADATA):
        name = m.name_of(number)
        address = m.address(METADATA, number)
        try:
            hints, _ = await calls.call(cluster.rpc, address, hints_rpc.LIST, (), timeout=TIMEOUT)
        except DfsError as e:
            found.append(StopObjection(UNKNOWN, "cluster", f"hints of {name} not checked: {e}"))
            continue
        # Anti-entropy makes up for dropped hints, but only between replicas of a partition.
        rows = (row for p in m.written_to(METADATA, number) for row in m.write_sets(METADATA, p))
        peers = {peer for row in rows for peer in row}
        # `count` is the number of undelivered hints. A `dirty` node waits for anti-entropy.
        behind = [
            x["node"] for x in hints.targets if x["count"] or (x["dirty"] and x["node"] in peers)
        ]
        if behind:
            text = (
                f"{name} has key-value writes that have not reached "
                f"{', '.join(map(m.name_of, behind))}: wait for them (see `dfs hints list`)"
            )
            found.append(StopObjection(DATA, "cluster", text))
    return found


def _processes(seen: ClusterObservation, gone: set[DaemonKey]) -> set[tuple[int, str, int | None]]:
    """Identify the working daemons that stay. `run` changes when a chunkserver restarts."""
    staying = seen.availability().working - gone
    return {
        (d.number, d.role, d.status.get("run"))
        for d in seen.daemons()
        if (d.number, d.role) in staying
    }


def _metadata_nodes(now: Availability, gone: set[DaemonKey], erase: bool) -> set[int]:
    """A daemon that is down already costs nothing more, unless it can then never return."""
    return {n for n, role in (gone if erase else gone & now.working) if role == METADATA}


def _partitions_without_majority(model: Availability, numbers: set[int]) -> set[int]:
    """The partitions that have no majority, and a replica on one of these nodes."""
    return {
        p
        for p in model.partitions_without_majority()
        if any(numbers.intersection(row) for row in model.map.write_sets(METADATA, p))
    }


def _needed_by_waiting_replicas(
    seen: ClusterObservation, gone: set[DaemonKey], erase: bool
) -> Iterator[StopObjection]:
    """Object if a majority would depend on a replica that refuses partitions.

    A node reports only how many partitions it refuses, so it counts for none.
    """
    waiting = [d for d in seen.daemons() if d.waiting_partitions and (d.number, d.role) not in gone]
    if not waiting:
        return
    now = seen.availability()
    numbers = _metadata_nodes(now, gone, erase)
    after = now.without(gone)
    serving = after.without((d.number, d.role) for d in waiting)
    at_risk = _partitions_without_majority(serving, numbers)
    if at_risk.difference(after.partitions_without_majority()):
        text = (
            f"keys may have no majority, because {', '.join(d.node for d in waiting)} must still"
            " compare partitions with the other replicas: see RECOVERING in `dfs health`"
        )
        yield StopObjection(DATA if erase else AVAILABILITY, "cluster", text)


def _needed_across_cuts(seen: ClusterObservation, gone: set[DaemonKey]) -> Iterator[StopObjection]:
    """Object if a majority of some replicas would remain, but none of them could reach one."""
    cuts = {
        frozenset((daemon.number, peer.number))
        for daemon, peer in seen.cut_links()
        if daemon.role == peer.role == METADATA
    }
    if not cuts:
        return
    m = seen.map
    now = seen.availability()
    stopped = _metadata_nodes(now, gone, erase=False)
    waiting = {daemon.number for daemon in seen.daemons() if daemon.waiting_partitions}
    serving = now.nodes(METADATA) - stopped - waiting

    def is_divided(row: Sequence[int]) -> bool:
        left = serving.intersection(row)
        reached = (sum(frozenset((one, other)) not in cuts for other in left) for one in left)
        return max(reached, default=0) <= len(row) // 2 < len(left)

    rows = {m.voters, *(row for p in range(PARTITIONS) for row in m.write_sets(METADATA, p))}
    if any(is_divided(row) for row in rows if stopped.intersection(row)):
        text = (
            "keys and journals would have no majority, because their other replicas cannot reach"
            " each other: see NETWORK_PARTITION in `dfs health`"
        )
        yield StopObjection(AVAILABILITY, "cluster", text)


def _lost_majorities(
    now: Availability, gone: set[DaemonKey], erase: bool
) -> Iterator[StopObjection]:
    numbers = _metadata_nodes(now, gone, erase)
    after = now.without(gone)
    lost = len(_partitions_without_majority(after, numbers))
    if lost:
        text = f"the keys and journals in {lost} of {PARTITIONS} partitions would have no majority"
        yield StopObjection(DATA if erase else AVAILABILITY, "cluster", text)
    if numbers.intersection(now.map.voters) and not after.can_change_map():
        yield StopObjection(AVAILABILITY, "cluster", "the cluster map would have no majority")


def _lost_writes(seen: ClusterObservation, gone: set[DaemonKey]) -> Iterator[StopObjection]:
    """Object for each volume that can be written now, but not without the daemons in `gone`.

    A second comparison counts the daemons with full disks as stopped too.
    """
    now = seen.availability()
    with_room = now.without((d.number, d.role) for d in seen.daemons() if is_full(d.role, d.status))
    pairs = [(model, model.without(gone)) for model in (now, with_room)]
    for volume in seen.volumes:
        for before, after in pairs:
            if (why := write_obstacle(after, volume)) and not write_obstacle(before, volume):
                yield StopObjection(AVAILABILITY, volume.name, f"writes would fail: {why}")
                break
