"""Requests to individual daemons about their hints, storage engine, gossip and workers.

A *hint* is a write that a metadata node keeps for an unreachable replica, its *target*, and
delivers later. A *worker* is a background task of a daemon. `file` is the cluster file.
"""

import logging
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.admin.nodes import PING_TIMEOUT, reach
from dfs.base.sizes import is_number
from dfs.client.connect import Cluster
from dfs.client.diagnosis import grouped, reached, reason
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import PROGRAMS
from dfs.env import Rpc
from dfs.errors import ConfigError, DfsError, Forbidden, InvalidArgument, NotFound, Unreachable
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers, first_answer
from dfs.wire.methods import hints_rpc, lsm_rpc, node_rpc
from dfs.wire.reports.node_status import MemberStatus
from dfs.wire.reports.worker_status import WorkerStatus

log = logging.getLogger(__name__)

TIMEOUT = 5.0  # seconds for a node to respond
DROP_TIMEOUT = 3600.0  # seconds for a node to hand its hints to the other replicas
WorkerLists = dict[tuple[int, str], tuple[WorkerStatus, ...] | DfsError]  # by node and role
HintLists = dict[str, tuple[hints_rpc.HintTargetReport, ...] | DfsError]  # by node name


def metadata_addresses(cluster: ClusterMap, name: str | None) -> dict[str, str]:
    """Return the address of the named metadata node, or of all, by name; raises `ConfigError`."""
    addresses = {node.name: node.metadata_addr for node in cluster.nodes if node.metadata_addr}
    if name is not None and name not in addresses:
        names = ", ".join(addresses)
        raise ConfigError(f"there is no metadata node {name}; the metadata nodes are {names}")
    return addresses if name is None else {name: addresses[name]}


async def _hints_at(rpc: Rpc, address: str) -> tuple[hints_rpc.HintTargetReport, ...]:
    reply, _ = await calls.call(rpc, address, hints_rpc.LIST, (), timeout=TIMEOUT)
    return reply.targets


async def _hint_lists(cluster: Cluster, name: str | None) -> HintLists:
    addresses = metadata_addresses(cluster.get_map(), name)
    return await all_answers(addresses, lambda node: _hints_at(cluster.rpc, addresses[node]))


async def lsm_statistics(file: Path, name: str | None) -> dict[str, lsm_rpc.LsmReport | DfsError]:
    """Return the storage engine's statistics, or the error, of one metadata node or of all."""
    async with reached(file) as cluster:
        addresses = metadata_addresses(cluster.get_map(), name)

        async def ask(node: str) -> lsm_rpc.LsmReport:
            reply, _ = await calls.call(
                cluster.rpc, addresses[node], lsm_rpc.REPORT, (), timeout=TIMEOUT
            )
            return reply.report

        return await all_answers(addresses, ask)


async def list_hints(file: Path, name: str | None) -> tuple[dict[int, str], HintLists]:
    """Return the node names by number, and the hints or the error of one metadata node or all."""
    async with reached(file) as cluster:
        names = {node.number: node.name for node in cluster.get_map().nodes}
        return names, await _hint_lists(cluster, name)


class DroppedHints(NamedTuple):
    """The result of `drop_safe_hints`, by the names of the nodes that had hints."""

    dropped: dict[str, int]
    kept: dict[str, int]  # hints that too few replicas could take
    unchecked: list[str]  # COMPAT(0.4): its nodes drop hints without asking the replicas
    errors: list[str]  # a message for each node that did not answer


async def drop_hints(file: Path, target: str, name: str | None) -> tuple[dict[str, int], list[str]]:
    """COMPAT(0.4): `drop_safe_hints`, which returns only the dropped hints and the errors."""
    result = await drop_safe_hints(file, target, name)
    return result.dropped, result.errors


async def drop_safe_hints(file: Path, target: str, name: str | None) -> DroppedHints:
    """Drop the hints for a target that other replicas take, on one node or on all.

    Raises `NotFound` if there are no hints.
    """
    dropped, kept, unchecked, errors = result = DroppedHints({}, {}, [], [])
    async with reached(file) as cluster:
        addresses = metadata_addresses(cluster.get_map(), name)
        numbers = {node.name: node.number for node in cluster.get_map().nodes}
        number = numbers.get(target, int(target) if is_number(target) else -1)
        if number < 0:
            raise InvalidArgument(
                f"there is no node {target}; the nodes are {', '.join(numbers)}. For a removed "
                "node, give the number that `dfs hints list` shows"
            )
        for node, hints in (await _hint_lists(cluster, name)).items():
            if isinstance(hints, DfsError):
                errors.append(f"{node}: {hints}")
            elif found := [each for each in hints if each["node"] == number and each["count"]]:
                request = hints_rpc.HintsDropRequest(target=number)
                reply, _ = await calls.call(
                    cluster.rpc, addresses[node], hints_rpc.DROP, request, timeout=DROP_TIMEOUT
                )
                dropped[node] = reply.dropped
                # Only the nodes that ask the replicas before they drop a hint report this field.
                if not found[0].get("lasting"):
                    unchecked.append(node)
                elif dropped[node] < found[0]["count"]:
                    remaining = await _hints_at(cluster.rpc, addresses[node])
                    if left := sum(each["count"] for each in remaining if each["node"] == number):
                        kept[node] = left
    if not dropped:
        suffix = f" ({'; '.join(errors)})" if errors else ""
        raise NotFound(f"no node that answers keeps hints for {target}{suffix}")
    return result


async def gossip_view(
    file: Path, name: str | None
) -> tuple[ClusterMap, str, tuple[MemberStatus, ...]]:
    """Return the map, and the name and member list of the named node or the first that answers."""
    failures: dict[str, DfsError] = {}
    async with reach(file) as cluster:
        known = cluster.get_map()
        addresses = metadata_addresses(known, name)

        async def ask(node: str) -> tuple[MemberStatus, ...]:
            reply, _ = await calls.call(
                cluster.rpc, addresses[node], node_rpc.MEMBERS, (), timeout=PING_TIMEOUT
            )
            return reply.members

        found = await first_answer(addresses, ask, failures)
    if found is not None:
        return known, *found
    if refused := next((e for e in failures.values() if isinstance(e, Forbidden)), None):
        raise refused
    reasons = grouped((node, reason(e, addresses[node])) for node, e in failures.items())
    raise Unreachable(f"no node returned its list of live members: {reasons}")


def named_nodes(cluster: ClusterMap, name: str | None) -> list[ClusterNode]:
    """The node with this name, or all nodes for None. Raises `ConfigError`."""
    nodes = [node for node in cluster.nodes if name in (None, node.name)]
    if not nodes:
        names = ", ".join(node.name for node in cluster.nodes)
        raise ConfigError(f"there is no node {name}; the nodes are {names}")
    return nodes


async def list_workers(file: Path, name: str | None) -> tuple[ClusterMap, WorkerLists]:
    """Return the map, and the workers or the error of each daemon of one node or of all."""
    async with reach(file) as cluster:
        node_map = cluster.get_map()
        found: WorkerLists = {}
        async with trio.open_nursery() as nursery:
            for node in named_nodes(node_map, name):
                for role in ROLES:
                    if node.address(role):
                        nursery.start_soon(_ask_workers, cluster.rpc, node, role, found)
        return node_map, dict(sorted(found.items(), key=lambda item: item[0]))


async def _ask_workers(rpc: Rpc, node: ClusterNode, role: str, found: WorkerLists) -> None:
    try:
        reply, _ = await calls.call(
            rpc, node.address(role), node_rpc.WORKERS, (), timeout=PING_TIMEOUT
        )
        found[node.number, role] = reply.workers
    except DfsError as e:
        found[node.number, role] = e


async def control_worker(
    file: Path, name: str, worker: str, action: str
) -> list[tuple[str, WorkerStatus]]:
    """Run, pause or resume a worker; return each role that has it, with its new status.

    If one daemon fails, the other still gets the request before the error is raised.
    """
    async with reach(file) as cluster:
        (node,) = named_nodes(cluster.get_map(), name)
        done: list[tuple[str, WorkerStatus]] = []
        absent: list[str] = []
        failures: list[DfsError] = []
        for role in ROLES:
            if not node.address(role):
                continue
            try:
                reply, _ = await calls.call(
                    cluster.rpc,
                    node.address(role),
                    node_rpc.STEER,
                    node_rpc.NodeSteerRequest(worker, action),
                    timeout=PING_TIMEOUT,
                )
            except NotFound as e:
                absent.append(f"{PROGRAMS[role]}: {e}")
            except DfsError as e:
                failures.append(e)
            else:
                done.append((role, reply.worker))
        if failures:
            for role, _ in done:
                log.warning(f"only {name} {PROGRAMS[role]} has applied `{action}` to {worker}")
            raise failures[0]
        if not done:
            raise NotFound(f"{name} has no such worker; {'; '.join(absent)}")
        return done
