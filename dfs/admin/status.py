"""`dfs cluster status`: combines the status of all daemons into one report.

`Answers` has each daemon's `node.status`, or the error of the request, by (node number, role). A
volume's `owner` is the node number of its leader, and `seq` is the position of its journal. A node
that is *out* stays a member, but is a replica of nothing.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import cast

import trio

from dfs.admin.membership.members import change_blockers, describe_transition
from dfs.admin.nodes import TimedStatus, partitions_without_quorum, reach, statuses
from dfs.admin.status_report import (
    ClusterStatus,
    CopiedStatus,
    StatusDaemon,
    StatusFork,
    StatusMachine,
    StatusNode,
    StatusOutage,
    StatusProblem,
    StatusRedundancy,
    StatusVolume,
)
from dfs.admin.storage.schemes import scheme_states
from dfs.admin.storage.usable_space import usable_space
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import is_full
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reason
from dfs.client.opening import registry
from dfs.client.registry import CREATED
from dfs.client.volumes.usage import survey
from dfs.cluster.address import is_local
from dfs.cluster.availability import Availability
from dfs.cluster.disks import owner_of
from dfs.cluster.domains import avoidable_sharing
from dfs.cluster.forks import Fork
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError, Forbidden
from dfs.version import describe
from dfs.wire.reports.node_status import NodeStatus

REGISTRY_TIMEOUT = 20.0  # seconds; the registry is only read if a majority of its nodes answers
Answers = dict[tuple[int, str], TimedStatus | DfsError]


async def collect(file: Path) -> ClusterStatus:
    """Ask every daemon and the registry of volumes."""
    async with reach(file) as cluster:
        *_, report = await ask_daemons(cluster)
        await name_volumes(cluster, report)
        return report


async def ask_daemons(cluster: Cluster) -> tuple[ClusterMap, Answers, ClusterStatus]:
    """Return the newest map, the status of each of its daemons, and the summary of both."""
    node_map, answers = await _newest(cluster)
    report = summarise(node_map, answers)
    if not any(isinstance(answer, dict) for answer in answers.values()):
        text = (
            f"no node answers; showing the members of epoch {node_map.epoch} from the "
            "local copy of the map"
        )
        report["errors"].append(_error("cluster", METADATA, text, 1))
    if node_map.transition is not None:
        report["waits_for"] = await change_blockers(cluster)
    return node_map, answers, report


async def _newest(cluster: Cluster) -> tuple[ClusterMap, Answers]:
    """Return the map and its nodes' status. Ask again if a node has a newer map."""
    node_map = cluster.get_map()
    answers = await statuses(cluster.rpc, node_map)
    epochs = {
        node_map.address(METADATA, number): int(answer.get("map_epoch", 0))
        for (number, role), answer in answers.items()
        if role == METADATA and isinstance(answer, dict)
    }
    ahead = max(epochs, key=lambda address: epochs[address], default="")
    if ahead and epochs[ahead] > node_map.epoch:
        await cluster.refresh_map(ahead)
        node_map = cluster.get_map()
        answers = await statuses(cluster.rpc, node_map)
    return node_map, answers


async def name_volumes(
    cluster: Cluster, report: ClusterStatus, volumes: dict[bytes, tuple[str, str]] | None = None
) -> None:
    """Add the registry's data on all volumes, including those that no node has open.

    `volumes` has the name and state of each volume id, if the caller has already read them.
    """
    if not report["registry_available"]:
        return
    seen = {entry["id"]: entry for entry in report["volumes"]}
    daemons = {node["number"]: node["roles"].get(PROGRAMS[METADATA]) for node in report["nodes"]}
    up = {number for number, daemon in daemons.items() if daemon and daemon["up"]}
    system = seen.get(SYSTEM_VOLUME.hex())
    try:
        # Without a leader, the replica that the caller has read may lack the last commits.
        if volumes is None or system is None or system.get("owner") not in up:
            with trio.fail_after(REGISTRY_TIMEOUT):
                async with registry(cluster, mode="ro") as opened:
                    volumes = {v.volume_id: (v.name, v.state) for v in await opened.list()}
    except (DfsError, trio.TooSlowError) as e:
        reported = str(e) or f"no answer within {REGISTRY_TIMEOUT:g} s"
        text = f"the registry of volumes cannot be read: {reported}"
        if isinstance(e, Forbidden):
            text = "volumes are listed only for operators; `dfs volume list` shows your grants"
        report["errors"].append(_error("cluster", METADATA, text, 1))
        return
    for entry in seen.values():
        if not entry["system"]:
            entry["state"] = "deleted"  # overwritten below if the registry lists it
    used = await survey(cluster, [key for key, (_, state) in volumes.items() if state == CREATED])
    for key, (name, state) in volumes.items():
        new: StatusVolume = {"id": key.hex(), "system": False}
        entry = seen.setdefault(key.hex(), new)
        entry["name"] = name
        entry["state"] = state
        usage = used.get(key)
        if isinstance(usage, DfsError):
            entry["usage_error"] = str(usage)
            text = f"the size of volume {name} is not known: {usage}"
            report["errors"].append(_error("cluster", METADATA, text, 1))
        elif usage is not None:
            entry["bytes"], entry["inodes"] = usage.bytes, usage.inodes
    report["volumes"] = sorted(seen.values(), key=lambda entry: entry.get("name", ""))


def availability(cluster: ClusterMap, answers: Answers) -> Availability:
    """The model of a cluster with these answers. A full disk works, since deletions cure it."""
    working = set()
    journals = {}
    for (number, role), answer in answers.items():
        if isinstance(answer, dict):
            problems = dict(answer.get("problems", ()))
            full = is_full(role, answer) or answer.get("journals_full")
            failed = answer.get("disk_fault") or ("DISK_FAILED" in problems and not full)
            if not failed and "DAEMON_STARTING" not in problems:
                working.add((number, role))
            if "volumes" in answer:
                journals[number] = {bytes(volume) for volume, *_ in answer["volumes"]}
    return Availability(cluster, frozenset(working), journals)


def summarise(cluster: ClusterMap, answers: Answers) -> ClusterStatus:
    """The report that `--json` prints, made from the answers by (node number, role).

    `available` is whether the map and the journals have majorities, and chunks can be written.
    """
    model = availability(cluster, answers)
    without_quorum = partitions_without_quorum(cluster, model.working)
    journals = {SYSTEM_VOLUME}.union(*model.journals.values())
    # Partitions without a majority do not count while the map and all known journals have one.
    commits = not without_quorum[METADATA] or (
        model.can_change_map() and all(map(model.can_commit, journals))
    )
    servers = {n: x for n in model.nodes(CHUNK) if isinstance(x := answers[n, CHUNK], dict)}
    nodes: list[StatusNode] = []
    errors = []
    volumes: dict[str, StatusVolume] = {}
    quarantined = 0
    for node in cluster.nodes:
        roles = {}
        for role in ROLES:
            if not node.address(role):
                continue
            answer = answers[node.number, role]
            out = node.number in cluster.out(role)
            roles[PROGRAMS[role]] = _daemon(role, node.address(role), answer, out=out)
            if isinstance(answer, dict):
                if answer.get("map_epoch", cluster.epoch) != cluster.epoch:
                    text = f"has the map of epoch {answer['map_epoch']}, not {cluster.epoch}"
                    errors.append(_error(node.name, role, text, 1))
                errors += [_error(node.name, role, *e) for e in answer.get("errors", ())]
                quarantined += int(answer.get("quarantined", 0))
                for volume, seq, owner in answer.get("volumes", ()):
                    _note_volume(volumes, bytes(volume).hex(), seq, owner)
        nodes.append(
            {
                "name": node.name,
                "number": node.number,
                "zone": node.zone,
                "rack": node.rack,
                "host": node.host,
                "disk_of": None if owner_of(node) == node.name else owner_of(node),
                "roles": roles,
            }
        )
    return {
        "available": commits and not without_quorum[CHUNK],
        "registry_available": model.can_commit(SYSTEM_VOLUME),
        "capacity": usable_space(cluster, servers),
        "cluster_id": cluster.cluster_id.hex(),
        "map_epoch": cluster.epoch,
        "transition": describe_transition(cluster),
        "copies": min(map(cluster.copies, ROLES)),
        "copies_wanted": cluster.n,
        "erasure": scheme_states(cluster, answers),
        "nodes": nodes,
        "machines": _machines(nodes),
        "partitions_without_quorum": without_quorum,
        "partitions_sharing_a_host": avoidable_sharing(cluster),
        "redundancy": _redundancy(cluster, answers),
        "volumes": [volumes[key] for key in sorted(volumes)],
        "forks": _forks(cluster, answers),
        "quarantined": quarantined,
        "errors": errors,
    }


def _daemon(role: str, address: str, answer: NodeStatus | DfsError, *, out: bool) -> StatusDaemon:
    entry = StatusDaemon(up=isinstance(answer, dict), address=address, out=out)
    if isinstance(answer, DfsError):
        return {**entry, "error": reason(answer, address)}
    needs_credential = answer.get("lenient") is False
    return {
        **entry,
        **_copied(answer),
        "commit": answer.get("commit"),
        "release": _release(answer),
        "full": is_full(role, answer),
        "full_in": seconds_until_full(answer),
        "open": not (needs_credential or is_local(address)),
    }


def _machines(nodes: list[StatusNode]) -> list[StatusMachine]:
    """Add up the chunkservers of each host. The sizes cover only the disks that work."""
    by_host: dict[str, list[StatusNode]] = {}
    for node in nodes:
        by_host.setdefault(node["host"], []).append(node)
    machines: list[StatusMachine] = []
    for host, members in by_host.items():
        disks = [disk for node in members if (disk := node["roles"].get(PROGRAMS[CHUNK]))]
        working = [x for x in disks if x["up"] and (x["full"] or not x.get("unhealthy"))]
        machines.append(
            {
                "host": host,
                "nodes": [node["name"] for node in members],
                "disks": len(disks),
                "disks_up": len(working),
                "used": sum(disk.get("used", 0) for disk in working),
                "disk_free": sum(disk.get("disk_free", 0) for disk in working),
                "disk_total": sum(disk.get("disk_total", 0) for disk in working),
            }
        )
    return machines


def by_owner(nodes: list[StatusNode]) -> dict[str, list[StatusNode]]:
    """Group the `nodes` of a report, so that each node is followed by its disks."""
    groups: dict[str, list[StatusNode]] = {}
    for node in nodes:
        groups.setdefault(node["disk_of"] or node["name"], []).append(node)
    return groups


def _forks(cluster: ClusterMap, answers: Answers) -> list[StatusFork]:
    reported = (x.get("forks", ()) for x in answers.values() if isinstance(x, dict))
    return [
        {
            "volume": fork.volume.hex() or None,
            "nodes": [cluster.name_of(fork.first), cluster.name_of(fork.second)],
            "text": fork.describe(cluster),
        }
        for fork in sorted({Fork(*fork) for forks in reported for fork in forks})
    ]


def _redundancy(cluster: ClusterMap, answers: Answers) -> StatusRedundancy | None:
    """Return the report on nodes that are down or still out, or None if there are none."""
    reports = (x.get("redundancy") for x in answers.values() if isinstance(x, dict))
    reported = next(filter(None, reports), None)
    if reported is None:
        return None
    known = {node.number: node.name for node in cluster.nodes}

    def named(members: Iterable[tuple[int, str, float]]) -> list[StatusOutage]:
        return [
            {"node": known[number], "role": PROGRAMS[role], "seconds": seconds}
            for number, role, seconds in members
            if number in known
        ]

    return {
        "out_after": reported["out_after"],
        "away": named(reported["away"]),
        "back": named(reported.get("back", ())),
        "waits": list(reported["waits"]),
    }


def seconds_until_full(answer: NodeStatus) -> float | None:
    """Forecast when a daemon's disk is full; None unless it grows steadily."""
    rate, _ = answer.get("disk_growth", (0, 0))
    return answer["disk_room"] / rate if rate > 0 else None


def version_of(role: StatusDaemon) -> str:
    """The version of a running daemon in a report, for display."""
    if role.get("version") in (None, "0.1.0"):  # COMPAT(0.2): no true number, and no commit
        return str(role["release"] or "unknown")
    return describe(role["version"], role["commit"])


def release_of(answer: NodeStatus) -> str:
    """The number of a daemon's release, such as 0.7.0."""
    version = answer.get("version", "0.1.0")
    return f"{_release(answer) or '0.1'}.0" if version == "0.1.0" else version  # COMPAT(0.2)


def _release(answer: NodeStatus) -> str | None:
    version = answer.get("version")
    if version == "0.1.0":  # COMPAT(0.2): it reports the version of 0.1, but more status fields
        return "0.2" if "lenient" in answer else "0.1"
    return ".".join(version.split(".")[:2]) if version else None


def _copied(answer: Mapping[str, object]) -> CopiedStatus:
    names = CopiedStatus.__annotations__
    return cast("CopiedStatus", {name: answer[name] for name in names if name in answer})


def _error(node: str, role: str, text: str, count: int) -> StatusProblem:
    return {"node": node, "role": PROGRAMS[role], "text": text, "count": count}


def _note_volume(volumes: dict[str, StatusVolume], key: str, seq: int, owner: int | None) -> None:
    """Keep the report of the node with the newest journal entry."""
    system = key == SYSTEM_VOLUME.hex()
    known = volumes.setdefault(key, {"id": key, "system": system, "seq": seq, "owner": owner})
    if (seq, owner is not None) > (known["seq"], known["owner"] is not None):
        known["seq"] = seq
        known["owner"] = owner
