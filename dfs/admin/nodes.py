"""Direct requests to a cluster's daemons, and the creation of its system volume.

The *system volume* holds the registry of all other volumes. It is created by giving each of its
replicas the *genesis*, the first entry of its journal. A node's *boot number* counts its starts.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING

import trio

from dfs.admin.local import ClusterDir
from dfs.auth.credentials import Credential
from dfs.auth.local_trust import LocalTrust
from dfs.base.clock import SystemClock
from dfs.base.hashing import digest_parts
from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.client.diagnosis import grouped, ping_all, reached, reason
from dfs.cluster.address import is_nowhere
from dfs.cluster.availability import Availability
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.cluster.node import Table
from dfs.daemon.links.new_addresses import read_changes
from dfs.env import Priority, Rpc
from dfs.errors import (
    Busy,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    NoQuorum,
    NotFound,
    UnknownMethod,
    Unreachable,
    WrongCluster,
)
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.latency import MAX_TIMEOUT, SLOW
from dfs.volume.records.entry_types import pack_genesis
from dfs.wire.methods import journal_rpc, node_rpc
from dfs.wire.reports.node_status import NodeStatus

if TYPE_CHECKING:
    from dfs.volume.records.params import VolumeParams

log = logging.getLogger(__name__)

PING_TIMEOUT = 2.0  # seconds
JOURNAL_TIMEOUT = 10.0  # seconds; the answer waits for the daemon's start and for a disk sync
_RETRY_DELAY = 0.05  # seconds between attempts to reach a starting daemon


class TimedStatus(NodeStatus):
    """A daemon's status, and when it was read."""

    asked: tuple[float, float]  # the monotonic times of the request and the reply


@contextlib.asynccontextmanager
async def endpoint(
    cluster: ClusterMap, directory: ClusterDir | None = None, credential: Credential | None = None
) -> AsyncIterator[Rpc]:
    """Open an RPC endpoint for the cluster. It also trusts daemons of the directory's owner.

    If that is a data directory, the endpoint follows the addresses that nodes got offline.
    """
    rpc = RpcEndpoint(
        cluster_id=cluster.cluster_id,
        name="dfs",
        clock=SystemClock(),
        random=SystemRandom(),
        epoch=lambda: cluster.epoch,
        trust=LocalTrust.of_servers(directory.path.stat().st_uid if directory else 0),
        credential=credential or (Credential.beside(directory.file) if directory else None),
        redirects=read_changes(directory.path, cluster) if directory else None,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        yield rpc
        nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def reach(file: Path, *, name: str = "dfs") -> AsyncIterator[Cluster]:
    """Connect to the cluster of a cluster file, even if no node answers.

    If no seed answers, the members come from the map in the file's directory, which may be as old
    as the installation. Raises `Unreachable` if there is no such map.
    """
    directory = ClusterDir.of_file(file)
    async with contextlib.AsyncExitStack() as stack:
        try:
            client = await stack.enter_async_context(reached(file, name=name))
        except (Unreachable, WrongCluster, ConfigError) as e:
            if not directory.has_map():
                raise
            if isinstance(e, ConfigError):
                log.warning(f"{e}")
            client = await stack.enter_async_context(
                connect_by_map(directory.load_map(), directory)
            )
        yield client


def connect_by_map(
    known: ClusterMap, directory: ClusterDir
) -> contextlib.AbstractAsyncContextManager[Cluster]:
    """Connect with a known map, and adopt newer ones when its members answer."""
    seeds = tuple(node.metadata_addr for node in known.nodes if node.metadata_addr)
    owner = directory.path.stat().st_uid
    credential = Credential.beside(directory.file)
    return connect(ClusterRef(seeds, known.cluster_id, owner, credential), name="dfs", known=known)


async def ping(rpc: Rpc, node: ClusterNode, role: str, *, timeout: float = PING_TIMEOUT) -> None:
    """Check that the daemon answers with the expected identity. Raises `DfsError`."""
    reply, _ = await calls.call(
        rpc, node.address(role), node_rpc.PING, (), timeout=timeout, priority=Priority.HIGH
    )
    if (reply.number, reply.node_id) != (node.number, node.node_id):
        raise WrongCluster(
            f"{node.address(role)} is served by node {reply.number} ({reply.node_id.hex()}), "
            f"not by {node.name}: is the port used twice?"
        )


async def wait_for_ping(rpc: Rpc, node: ClusterNode, role: str, *, timeout: float) -> None:
    """Ping until the daemon answers; raises the last failure after `timeout` seconds."""
    await _until_answered(lambda seconds: ping(rpc, node, role, timeout=seconds), timeout)


async def wait_until_serving(rpc: Rpc, node: ClusterNode, *, timeout: float) -> None:
    """Wait until a metadata daemon serves requests; raises the last failure after `timeout` s.

    The daemon answers pings earlier, while it registers its start with a majority and recovers its
    journals.  Until then it holds back most other requests, such as the one sent here.
    """

    async def ask(timeout: float) -> None:
        with contextlib.suppress(UnknownMethod):  # an older release, which has answered
            await calls.call(rpc, node.metadata_addr, node_rpc.MEMBERS, (), timeout=timeout)

    await _until_answered(ask, timeout)


async def _until_answered(ask: Callable[[float], Awaitable[None]], timeout: float) -> None:
    """Repeat `ask(seconds)` while the daemon is down, slow or busy, for `timeout` seconds."""
    give_up = trio.current_time() + timeout
    while True:
        try:
            await ask(max(PING_TIMEOUT, give_up - trio.current_time()))
        except Unreachable, DeadlineExceeded, Busy:
            if trio.current_time() >= give_up:
                raise
            await trio.sleep(_RETRY_DELAY)
        else:
            return


async def majority_runs(rpc: Rpc, cluster: ClusterMap, running: Iterable[ClusterNode]) -> bool:
    """Whether a majority of the metadata daemons runs; those of `running` are known to."""
    addresses = {node.metadata_addr for node in cluster.nodes if node.metadata_addr}
    unknown = addresses - {node.metadata_addr for node in running}
    # `ping_all` returns the daemons that do not answer.
    return 2 * len(unknown) < len(addresses) or 2 * len(await ping_all(rpc, unknown)) < len(
        addresses
    )


async def waits_for_others(
    rpc: Rpc, cluster: ClusterMap, node: ClusterNode, running: Iterable[ClusterNode] = ()
) -> str:
    """Return why a starting metadata daemon waits for more daemons, or "" if it reports none.

    The daemons of `running` are known to run, even if they do not answer in time.
    """
    try:
        reply, _ = await calls.call(
            rpc, node.metadata_addr, node_rpc.STATUS, (), timeout=JOURNAL_TIMEOUT
        )
    except DfsError:
        return ""  # the caller's own wait reports an unresponsive daemon
    others = {x.metadata_addr for x in cluster.nodes if x.metadata_addr and x != node}
    needed = reply.status.get("needs_nodes", 0)  # absent once the daemon's start is registered
    if 2 * (needed - 1) <= len(others) + 1:  # a plain majority, which the caller has seen running
        return ""
    unknown = others - {x.metadata_addr for x in running}
    available = 1 + len(others) - len(await ping_all(rpc, unknown))
    return reply.status["unhealthy"] if available < needed else ""


async def statuses(
    rpc: Rpc, cluster: ClusterMap, *, timeout: float = PING_TIMEOUT
) -> dict[tuple[int, str], TimedStatus | DfsError]:
    """Return each daemon's `node.status` or error, by (node number, role).

    Slow answers mean that the cluster is busy, so timeouts are then retried with a longer limit.
    """
    found: dict[tuple[int, str], TimedStatus | DfsError] = {}
    slow = False

    async def ask(node: ClusterNode, role: str, timeout: float) -> None:
        nonlocal slow
        began = trio.current_time()
        try:
            # At this priority, an open circuit breaker does not hide a daemon that is back.
            reply, _ = await calls.call(
                rpc,
                node.address(role),
                node_rpc.STATUS,
                (),
                timeout=timeout,
                priority=Priority.HIGH,
            )
            found[node.number, role] = {**reply.status, "asked": (began, trio.current_time())}
            slow = slow or trio.current_time() - began > SLOW
        except DfsError as e:
            found[node.number, role] = e

    daemons = [(node, role) for node in cluster.nodes for role in ROLES if node.address(role)]
    async with trio.open_nursery() as nursery:
        for node, role in daemons:
            nursery.start_soon(ask, node, role, timeout)
    async with trio.open_nursery() as nursery:
        for node, role in daemons:
            if slow and isinstance(found[node.number, role], DeadlineExceeded):
                nursery.start_soon(ask, node, role, MAX_TIMEOUT)
    return found


def partitions_without_quorum(cluster: ClusterMap, up: Iterable[tuple[int, str]]) -> dict[str, int]:
    """Count, for each role, the partitions that cannot be written with only these daemons."""
    model = Availability(cluster, frozenset(up))
    return {METADATA: len(model.partitions_without_majority()), CHUNK: model.unwritable_chunks()}


# ------------------------------------------------------------------------------ the first volume


def system_genesis(cluster: ClusterMap) -> bytes:
    """Return the first journal entry of the system volume.

    It depends only on the map, so every attempt to bootstrap a cluster proposes the same bytes.
    """
    params: VolumeParams = {
        "salt": digest_parts(b"system volume", cluster.cluster_id)[:16],
        "n": cluster.n,
        "w": cluster.w,
        "chunk_size": 4 << 20,
        "compress": True,
        "class": "strict",
        "name": "",
    }
    replicas = tuple(sorted(cluster.volume_replicas(SYSTEM_VOLUME)))
    return pack_genesis(params, replicas, stamp=1)


async def bootstrap(rpc: Rpc, cluster: ClusterMap, *, timeout: float) -> bool:
    """Create the system volume of a new cluster. Return False if it already exists.

    A journal that no majority has was never used, so the replicas that lack it get the genesis
    entry. All replicas must answer for that. Once a majority has the journal, nothing is written,
    because a replica that lost its journal must not get an empty one. Raises `NoQuorum`.
    """
    replicas = cluster.volume_replicas(SYSTEM_VOLUME)
    present: dict[int, bool] = {}
    why: dict[int, DfsError] = {}

    async def ask(number: int) -> None:
        address = cluster.address(METADATA, number)
        while True:
            try:
                present[number] = await has_journal(rpc, address, SYSTEM_VOLUME)
            except DfsError as e:
                why[number] = e
                await trio.sleep(_RETRY_DELAY)
            else:
                return

    with trio.move_on_after(timeout):
        async with trio.open_nursery() as nursery:
            for number in replicas:
                nursery.start_soon(ask, number)
    if sum(present.values()) > len(replicas) // 2:
        return False
    unresponsive = [number for number in replicas if number not in present]
    if unresponsive and any(present.values()):
        reasons = grouped((cluster.node(x).name, _why(cluster, why, x)) for x in unresponsive)
        raise NoQuorum(f"too few nodes answer ({reasons}): start them, then try again")
    if unresponsive:
        reasons = grouped((cluster.node(x).name, _why(cluster, why, x)) for x in unresponsive)
        raise NoQuorum(
            "too few nodes answer to determine whether the cluster has its system volume; to "
            f"create it, all of {', '.join(cluster.node(x).name for x in replicas)} must be "
            f"running ({reasons})"
        )
    request = journal_rpc.JournalGenesisRequest(volume=SYSTEM_VOLUME, entry=system_genesis(cluster))
    for number in replicas:
        if not present[number]:
            address = cluster.address(METADATA, number)
            await calls.call(rpc, address, journal_rpc.GENESIS, request, timeout=timeout)
    return True


def _why(cluster: ClusterMap, why: dict[int, DfsError], number: int) -> str:
    error = why.get(number)
    return "no answer" if error is None else reason(error, cluster.address(METADATA, number))


async def has_journal(rpc: Rpc, address: str, volume: bytes) -> bool:
    """Whether the node has a journal of the volume."""
    request = journal_rpc.JournalStatusRequest(volume)
    try:
        reply, _ = await calls.call(
            rpc, address, journal_rpc.STATUS, request, timeout=JOURNAL_TIMEOUT
        )
    except NotFound:
        return False
    return bool(reply.status.get("chosen", 0))


async def served_before(
    rpc: Rpc, cluster: ClusterMap, newcomer: ClusterNode, as_node: Rpc | None = None
) -> str:
    """Return a node whose answer shows that `newcomer` must not start empty, or "".

    A metadata node may have made promises if the cluster is in use and the node was seen running.
    The gossip can forget that, so a replica or voter is presumed to have run, unless it provably
    never started. A node serves nothing before a majority has recorded its boot number, so the
    proof is that too many nodes have no such record. Nodes that joined after it do not count.

    A secure cluster shows these records only to nodes, so `as_node` needs a node's credential.
    """
    records = rpc if as_node is None else as_node
    holders: list[str] = []  # nodes with the system volume, which shows that the cluster is in use
    witnesses: list[str] = []  # nodes that know that the newcomer has run
    without_record: list[str] = []  # older nodes that have no boot number for it
    nodes = [n for n in cluster.nodes if n.metadata_addr and not is_nowhere(n.metadata_addr)]

    async def ask(node: ClusterNode) -> None:
        address = node.metadata_addr
        with contextlib.suppress(DfsError):  # an unresponsive node proves nothing
            if await has_journal(rpc, address, SYSTEM_VOLUME):
                holders.append(node.name)
        with contextlib.suppress(DfsError):
            seen, _ = await calls.call(rpc, address, node_rpc.MEMBERS, (), timeout=PING_TIMEOUT)
            daemon = (newcomer.number, METADATA)
            if any(m["boot"] > 0 for m in seen.members if (m["number"], m["role"]) == daemon):
                witnesses.append(node.name)
            # The boot number 0 records nothing.
            query = node_rpc.NodeBootRequest(
                newcomer.number, node_id=newcomer.node_id, boot=0, nonce=b""
            )
            recorded, _ = await calls.call(
                records, address, node_rpc.BOOT, query, timeout=JOURNAL_TIMEOUT
            )
            if recorded.boot:
                witnesses.append(node.name)
            elif node.number < newcomer.number:
                without_record.append(node.name)

    async with trio.open_nursery() as nursery:
        for node in nodes:
            if node.number != newcomer.number:
                nursery.start_soon(ask, node)
    if not holders or witnesses:
        return min(witnesses) if holders else ""
    rows = [row for table in _metadata_tables(cluster) for row in table]
    has_share = newcomer.number in cluster.voters or any(newcomer.number in row for row in rows)
    return min(holders) if has_share and 2 * len(without_record) < len(nodes) else ""


def _metadata_tables(cluster: ClusterMap) -> list[Table]:
    """Return the placement of the metadata, and during a move also the previous one."""
    old = cluster.transition and cluster.transition.old(METADATA)
    return [cluster.tables[0], *([old] if old else [])]
