"""`dfs cluster status`: combines the status of all daemons into one report.

`Answers` has each daemon's `node.status`, or the error of the request, by (node number, role). A
volume's `owner` is the node number of its leader, and `seq` is the position of its journal. A node
that is *out* stays a member, but is a replica of nothing.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import trio

from dfs.admin.membership.members import change_blockers, describe_transition
from dfs.admin.nodes import partitions_without_quorum, reach, statuses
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

REGISTRY_TIMEOUT = 20.0  # seconds; the registry is only read if a majority of its nodes answers
Answers = dict[tuple[int, str], dict[str, Any] | DfsError]


async def collect(file: Path) -> dict[str, Any]:
    """Ask every daemon and the registry of volumes; see `summarise` for the keys."""
    async with reach(file) as cluster:
        *_, report = await ask_daemons(cluster)
        await name_volumes(cluster, report)
        return report


async def ask_daemons(cluster: Cluster) -> tuple[ClusterMap, Answers, dict[str, Any]]:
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
    cluster: Cluster, report: dict[str, Any], volumes: dict[bytes, tuple[str, str]] | None = None
) -> None:
    """Add the registry's data on all volumes, including those that no node has open.

    `volumes` has the name and state of each volume id, if the caller has already read them.
    """
    if not report["registry_available"]:
        return
    seen = {entry["id"]: entry for entry in report["volumes"]}
    up = {n["number"] for n in report["nodes"] if n["roles"].get(PROGRAMS[METADATA], {}).get("up")}
    try:
        # Without a leader, the replica that the caller has read may lack the last commits.
        if volumes is None or seen.get(SYSTEM_VOLUME.hex(), {}).get("owner") not in up:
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
        new = {"id": key.hex(), "system": False}
        entry = seen.setdefault(key.hex(), new)
        entry.update(name=name, state=state)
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


def summarise(cluster: ClusterMap, answers: Answers) -> dict[str, Any]:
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
    nodes = []
    errors = []
    volumes: dict[str, dict[str, Any]] = {}
    quarantined = 0
    for node in cluster.nodes:
        roles = {}
        for role in ROLES:
            if not node.address(role):
                continue
            answer = answers[node.number, role]
            entry: dict[str, Any] = {"up": isinstance(answer, dict), "address": node.address(role)}
            entry["out"] = node.number in cluster.out(role)
            if isinstance(answer, DfsError):
                entry["error"] = reason(answer, node.address(role))
            else:
                entry.update(_numbers(answer))
                entry["commit"], entry["release"] = answer.get("commit"), _release(answer)
                entry["full"] = is_full(role, answer)
                entry["full_in"] = seconds_until_full(answer)
                needs_credential = answer.get("lenient") is False
                entry["open"] = not (needs_credential or is_local(node.address(role)))
                if answer.get("map_epoch", cluster.epoch) != cluster.epoch:
                    text = f"has the map of epoch {answer['map_epoch']}, not {cluster.epoch}"
                    errors.append(_error(node.name, role, text, 1))
                errors += [_error(node.name, role, *e) for e in answer.get("errors", ())]
                quarantined += int(answer.get("quarantined", 0))
                for volume, seq, owner in answer.get("volumes", ()):
                    _note_volume(volumes, bytes(volume).hex(), seq, owner)
            roles[PROGRAMS[role]] = entry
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
        "volumes": [
            {"id": key, "system": key == SYSTEM_VOLUME.hex(), **value}
            for key, value in sorted(volumes.items())
        ],
        "forks": _forks(cluster, answers),
        "quarantined": quarantined,
        "errors": errors,
    }


def _machines(nodes: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add up the chunkservers of each host. The sizes cover only the disks that work."""
    by_host: dict[str, list[dict[str, Any]]] = {}
    for node in nodes:
        by_host.setdefault(node["host"], []).append(node)
    machines = []
    for host, members in by_host.items():
        disks = [disk for node in members if (disk := node["roles"].get(PROGRAMS[CHUNK]))]
        working = [x for x in disks if x["up"] and (x["full"] or not x.get("unhealthy"))]
        sizes = ("used", "disk_free", "disk_total")
        machines.append(
            {
                "host": host,
                "nodes": [node["name"] for node in members],
                "disks": len(disks),
                "disks_up": len(working),
                **{size: sum(disk.get(size, 0) for disk in working) for size in sizes},
            }
        )
    return machines


def by_owner(nodes: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    """Group the `nodes` of a report, so that each node is followed by its disks."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for node in nodes:
        groups.setdefault(node["disk_of"] or node["name"], []).append(node)
    return groups


def _forks(cluster: ClusterMap, answers: Answers) -> list[dict[str, Any]]:
    reported = (x.get("forks", ()) for x in answers.values() if isinstance(x, dict))
    return [
        {
            "volume": fork.volume.hex() or None,
            "nodes": [cluster.name_of(fork.first), cluster.name_of(fork.second)],
            "text": fork.describe(cluster),
        }
        for fork in sorted({Fork(*fork) for forks in reported for fork in forks})
    ]


def _redundancy(cluster: ClusterMap, answers: Answers) -> dict[str, Any] | None:
    """Return the report on nodes that are down or still out, or None if there are none."""
    reports = (x.get("redundancy") for x in answers.values() if isinstance(x, dict))
    reported = next(filter(None, reports), None)
    if reported is None:
        return None
    known = {node.number: node.name for node in cluster.nodes}

    def named(members: Iterable[tuple[int, str, float]]) -> list[dict[str, Any]]:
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


def seconds_until_full(answer: dict[str, Any]) -> float | None:
    """Forecast when a daemon's disk is full; None unless it grows steadily."""
    rate, _ = answer.get("disk_growth", (0, 0))
    return answer["disk_room"] / rate if rate > 0 else None


def version_of(role: dict[str, Any]) -> str:
    """The version of a running daemon in a report, for display."""
    if role.get("version") in (None, "0.1.0"):  # COMPAT(0.2): no true number, and no commit
        return str(role["release"] or "unknown")
    return describe(role["version"], role["commit"])


def _release(answer: dict[str, Any]) -> str | None:
    version = answer.get("version")
    if version == "0.1.0":  # COMPAT(0.2): it reports the version of 0.1, but more status fields
        return "0.2" if "lenient" in answer else "0.1"
    return ".".join(version.split(".")[:2]) if version else None


def _numbers(answer: dict[str, Any]) -> dict[str, Any]:
    names = (
        "uptime",
        "version",
        "map_epoch",
        "disk_total",
        "disk_free",
        "used",
        "chunks",
        "chunk_bytes",
        "quarantined",
        "workers",
        "disk_level",
        "disk_room",
        "disk_path",
        "to_move",
        "incomplete",
        "metrics",
        "sync",
        "scrub",
        "unhealthy",
    )
    return {name: answer[name] for name in names if name in answer}


def _error(node: str, role: str, text: str, count: int) -> dict[str, Any]:
    return {"node": node, "role": PROGRAMS[role], "text": text, "count": count}


def _note_volume(volumes: dict[str, dict[str, Any]], key: str, seq: int, owner: Any) -> None:
    """Keep the report of the node with the newest journal entry."""
    known = volumes.setdefault(key, {"seq": seq, "owner": owner})
    if (seq, owner is not None) > (known["seq"], known["owner"] is not None):
        known.update(seq=seq, owner=owner)
