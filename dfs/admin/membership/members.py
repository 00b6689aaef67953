"""Helpers for membership changes: describing new nodes, and querying the state of a change."""

import contextlib
import errno
import secrets
import socket
from collections.abc import AsyncIterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple, TypedDict, Unpack

import trio

from dfs.admin.local import ClusterDir, check_name
from dfs.admin.nodes import PING_TIMEOUT, statuses
from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.client.diagnosis import grouped, reached, reason
from dfs.client.membership import Membership, SettingChanges
from dfs.cluster.changes.edits import Add, Edit, NewNode, Replace, SetDomains, UnmeasuredNode
from dfs.cluster.changes.lasting_usage import without_reclaimable
from dfs.cluster.domains import common_domains, inherit_domains, split_hosts
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.cluster.settings import ClusterSettings
from dfs.errors import ConfigError, DfsError, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import map_rpc


@contextlib.asynccontextmanager
async def membership(file: Path, timeout: float) -> AsyncIterator[tuple[Cluster, Membership]]:
    """Connect for membership changes. Each step is limited to `timeout` seconds."""
    async with reached(file) as cluster:
        yield cluster, Membership(cluster, timeout=timeout)


async def settings(
    file: Path, timeout: float, **changes: Unpack[SettingChanges]
) -> ClusterSettings:
    """Apply `changes` to the cluster-wide settings, and return the result."""
    async with membership(file, timeout) as (_, members):
        return await members.settings(**changes)


def new_node(
    file: Path,
    cluster: ClusterMap,
    staged: Sequence[Edit],
    name: str,
    *,
    metadata: str | None,
    chunk: str | None,
    zone: str | None,
    rack: str,
    host: str | None,
    weights: tuple[float, float],
    like: ClusterNode | None = None,
    by_size: bool = False,
) -> NewNode:
    """Fill in what was not given: on a local cluster, the next free ports and a zone.

    `weights` are those of the metadata and the chunk role.  Without `zone`, the node gets the zone
    and rack of its host's other nodes, or else of `like`.  Raises `ConfigError` if addresses are
    needed and were not given.

    With `by_size`, the chunk weight is provisional until the size of the node's disk is known.
    """
    check_name(name)
    coming = [edit.node for edit in staged if isinstance(edit, Add | Replace)]
    # A repeated command must choose the same ports and zone.
    coming = list(takewhile(lambda node: node.name != name, coming))
    default_zone = name
    if metadata is None and chunk is None:
        local_nodes = ClusterDir.of_file(file).local_nodes(cluster)
        if not local_nodes:
            raise ConfigError(
                f"{name} needs an address to listen at: give --metadata ADDRESS, --chunk ADDRESS, "
                "or both"
            )
        taken = {a for node in cluster.nodes for role in ROLES if (a := node.address(role))}
        taken |= {a for new in coming for a in (new.metadata_addr, new.chunk_addr)}
        metadata, chunk = _free_addresses(_common_host(local_nodes), taken)
        host = host or f"host-{name}"
        default_zone = _smallest_zone(cluster, coming)
    host = host or (metadata or chunk or "").removeprefix("tcp://").rpartition(":")[0]
    zone, rack = inherit_domains([*cluster.nodes, *coming], host, zone or "", rack)
    if not zone and like is not None:
        zone = like.zone
        rack = rack or like.rack
    return (UnmeasuredNode if by_size else NewNode)(
        node_id=secrets.token_bytes(16),
        name=name,
        zone=zone or default_zone,
        rack=rack,
        host=host,
        metadata_addr=metadata or "",
        chunk_addr=chunk or "",
        metadata_weight=weights[0],
        chunk_weight=weights[1],
    )


def place_by_host(cluster: ClusterMap) -> list[Edit]:
    """Return edits that give each host one zone and rack. Raises `ConfigError` if none is due."""
    edits: list[Edit] = []
    for nodes in split_hosts(cluster.nodes).values():
        zone, rack = common_domains(nodes)
        edits += [
            SetDomains(node.name, zone, rack, None)
            for node in nodes
            if (node.zone, node.rack) != (zone, rack)
        ]
    if not edits:
        raise ConfigError("nothing to change: the nodes of each host are in one zone and one rack")
    return edits


def _common_host(nodes: Sequence[ClusterNode]) -> str:
    """Return the host in all addresses of these nodes, as `init --host` sets it, or loopback."""
    addresses = (node.address(role) for node in nodes for role in ROLES)
    hosts = {a.removeprefix("tcp://").rpartition(":")[0] for a in addresses if a.startswith("tcp")}
    return hosts.pop() if len(hosts) == 1 else "127.0.0.1"


def _free_addresses(host: str, taken: set[str]) -> tuple[str, str]:
    """Return two free addresses of this machine's `host`, above the cluster's ports there."""
    prefix = f"tcp://{host}:"
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    ports = [int(a.removeprefix(prefix)) for a in taken if a.startswith(prefix)]
    found: list[str] = []
    for port in range(max(ports, default=7399) + 1, 65536):
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host.strip("[]"), port))
            except OSError as e:
                if e.errno in (errno.EADDRINUSE, errno.EACCES):
                    continue
                message = f"cannot listen at {host} ({e.strerror}): give --metadata, --chunk"
                raise ConfigError(message) from e
        found.append(f"{prefix}{port}")
        if len(found) == 2:
            return found[0], found[1]
    raise ConfigError("no free ports above those of the cluster: give --metadata, --chunk")


def _smallest_zone(cluster: ClusterMap, coming: Sequence[NewNode]) -> str:
    """The zone with the least capacity, so that zones stay even."""
    weights: dict[str, float] = {}
    for node in cluster.nodes:
        weights[node.zone] = weights.get(node.zone, 0.0) + node.weight(METADATA)
    for new in coming:
        weights[new.zone] = weights.get(new.zone, 0.0) + new.metadata_weight
    return min(sorted(weights), key=lambda zone: weights[zone])


class NodeUsage(NamedTuple):
    """The disk usage of the daemons that answered, by (role, node number)."""

    used: dict[tuple[str, int], int]  # bytes
    disks: dict[tuple[str, int], tuple[int, int]]  # bytes, and how many are free or reclaimable


async def usage(cluster: Cluster, newest: ClusterMap) -> NodeUsage:
    """Ask all nodes for their disk usage."""
    found = NodeUsage({}, {})
    answers = {
        (role, number): answer
        for (number, role), answer in (await statuses(cluster.rpc, newest)).items()
        if isinstance(answer, dict)
    }
    for daemon, lasting in without_reclaimable(answers).items():
        found.used[daemon] = int(answers[daemon].get("used", 0))
        found.disks[daemon] = int(lasting.get("disk_total", 0)), int(lasting.get("disk_free", 0))
    return found


async def change_blockers(cluster: Cluster) -> list[str]:
    """Return what the voter that drives the current change is waiting for."""
    newest = cluster.get_map()
    found: list[tuple[bool, list[str]]] = []

    async def ask(address: str) -> None:
        with contextlib.suppress(DfsError):  # an unresponsive voter does not drive the change
            reply, _ = await calls.call(
                cluster.rpc, address, map_rpc.WAITING, (), timeout=PING_TIMEOUT
            )
            found.append((reply.drives, list(reply.reasons)))

    async with trio.open_nursery() as nursery:
        for number in newest.voters:
            nursery.start_soon(ask, newest.address(METADATA, number))
    # Of the voters that give reasons, prefer one that drives the change: True sorts last.
    reports = [entry for entry in found if entry[1]]
    return max(reports)[1] if reports else []


def describe_transition(cluster: ClusterMap) -> str:
    """Describe the current transition in one line, or return "" if there is none."""
    if cluster.transition is None:
        return ""
    parts = []
    if cluster.phase(METADATA):
        parts.append(
            f"moving metadata replicas, phase {cluster.phase(METADATA)} of 2, "
            f"{count(len(cluster.changed(METADATA)), 'partition')}"
        )
    if cluster.phase(CHUNK):
        parts.append(f"moving chunks, {count(len(cluster.moving(CHUNK)), 'partition')}")
    leaving = [cluster.node(number).name for number in cluster.transition.leaving]
    if leaving:
        parts.append(f"removing {', '.join(leaving)}")
    return "; ".join(parts)


async def history(cluster: Cluster, newest: ClusterMap) -> tuple[map_rpc.MapHistoryEntry, ...]:
    """Return the recent maps from the first voter that answers. Raises `Unreachable`."""
    failures: list[tuple[str, str]] = []
    for number in newest.voters:
        address = newest.address(METADATA, number)
        try:
            reply, _ = await calls.call(
                cluster.rpc, address, map_rpc.HISTORY, (), timeout=PING_TIMEOUT
            )
        except DfsError as e:
            failures.append((newest.node(number).name, reason(e, address)))
        else:
            return reply.entries
    raise Unreachable(f"no voter returned the history of the cluster map: {grouped(failures)}")


class MapHistoryJson(TypedDict):
    """A row of `dfs cluster map --history --json`."""

    epoch: int
    digest: bytes
    time_ns: int
    note: str


class MapNodeJson(TypedDict):
    """A member in the JSON form of a map."""

    number: int
    name: str
    zone: str
    rack: str
    host: str
    out: list[str]  # roles
    addresses: dict[str, str]  # by role
    partitions: dict[str, int]  # by role


class MapJson(TypedDict):
    """The output of `dfs cluster map --json`."""

    epoch: int
    digest: bytes
    cluster_id: bytes
    voters: list[str]
    transition: str
    nodes: list[MapNodeJson]
    erasure: list[str]
    banned: list[int]


def history_as_json(entries: Sequence[tuple[int, bytes, int, str]]) -> list[MapHistoryJson]:
    """Return the JSON form of the result of `history`."""
    return [{"epoch": e, "digest": d, "time_ns": t, "note": n} for e, d, t, n in entries]


def map_as_json(found: ClusterMap) -> MapJson:
    """Return the JSON form of a map."""
    return {
        "epoch": found.epoch,
        "digest": found.digest,
        "cluster_id": found.cluster_id,
        "voters": [found.node(n).name for n in found.voters],
        "transition": describe_transition(found),
        "nodes": [_node_as_json(found, node) for node in found.nodes],
        "erasure": [str(scheme) for scheme in found.schemes],
        "banned": [number for number, _ in found.removed],
    }


def _node_as_json(found: ClusterMap, node: ClusterNode) -> MapNodeJson:
    return {
        "number": node.number,
        "name": node.name,
        "zone": node.zone,
        "rack": node.rack,
        "host": node.host,
        "out": [role for role in ROLES if node.number in found.out(role)],
        "addresses": {role: node.address(role) for role in ROLES if node.address(role)},
        "partitions": {
            role: sum(node.number in row for row in found.tables[i]) for i, role in enumerate(ROLES)
        },
    }
