"""Checking the replicas of chunks, and waiting until the servers have repaired them.

Each server verifies its own copy against the chunk's ID (`chunk.report`), so no data crosses the
network. The check also starts the repair: a server quarantines a bad copy, and fetches a bad or
missing one from another server. A fragment is checked like a chunk with one replica.

All searches for lost data use the rule of this module. A chunk is *missing* if the servers that
replied cannot supply it (`is_missing`). A missing chunk is *lost* if every server replied. The
`lost` of a checked chunk covers both cases, and its `unresponsive` tells them apart.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import trio

from dfs.base.ids import scheme_of, stored_ids
from dfs.client.chunks.stripe_quorum import require_homes
from dfs.client.connect import Cluster
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkLocateRequest, ChunkReportRequest

PARALLEL = 8  # chunks being verified at a time
LOCATE_BATCH = 1000  # chunks that a server looks up in one request
TIMEOUT = 60.0  # seconds; a server reads and hashes up to 4 MiB for each
POLL_INTERVAL = 1.0  # seconds between checks of replicas that are being repaired
REPAIR_TIMEOUT = 30.0  # seconds without progress
COMBINE_TIMEOUT = 10.0  # the same while only corrupt copies are left

GOOD = "ok"
QUARANTINED = "quarantined"
ABSENT = ("absent", QUARANTINED)  # the replies of a server that has no good copy

Progress = Callable[[str, int, int], None]  # (what, done, total)


def parts_needed(chunk_id: bytes) -> int:
    """How many of its `stored_ids` a read of a chunk needs: k fragments, or the chunk itself."""
    scheme = scheme_of(chunk_id)
    return scheme.k if scheme else 1


def is_missing(held: Iterable[bool], needed: int) -> bool:
    """Whether too few parts are left. `held` says for each part whether any server has it."""
    return sum(held) < needed


async def held_by(
    cluster: Cluster, address: str, ids: Sequence[bytes], timeout: float
) -> list[bytes]:
    """Return those of up to `LOCATE_BATCH` IDs that a server's index has. Raises `DfsError`."""
    request = ChunkLocateRequest(chunk_ids=tuple(ids))
    reply, _ = await calls.call(cluster.rpc, address, chunk_rpc.LOCATE, request, timeout=timeout)
    return [part for part, place in zip(ids, reply.places, strict=True) if place is not None]


class ChunkReplicas:
    """The state of one chunk by node number: "ok", "absent", "quarantined", or an error text.

    `replicas` are the servers that should have it. `others` are asked only if no replica is good.
    """

    __slots__ = ("others", "replicas")
    unit = "replicas"
    shortage = "no {server} has a good replica"

    def __init__(self, replicas: dict[int, str], others: dict[int, str]) -> None:
        self.replicas = replicas
        self.others = others

    @property
    def good(self) -> int:
        """The number of replicas that have a good copy."""
        return sum(state == GOOD for state in self.replicas.values())

    @property
    def lost(self) -> bool:
        """Whether no server that replied has a good copy."""
        return not self.good and GOOD not in self.others.values()

    @property
    def repairable(self) -> bool:
        """Whether a responsive replica lacks the chunk and can fetch it from another server."""
        return not self.lost and any(state in ABSENT for state in self.replicas.values())

    def unresponsive(self) -> list[int]:
        """Return the servers that did not reply, and so may have a copy."""
        states = {**self.replicas, **self.others}
        return [n for n, state in states.items() if state != GOOD and state not in ABSENT]

    @property
    def total(self) -> int:
        """The number of replicas that the chunk should have."""
        return len(self.replicas)

    def required(self, node_map: ClusterMap, chunk_id: bytes) -> int:
        """The number of good replicas below which the chunk counts as a problem."""
        return chunk_replicas.quorum(node_map, chunk_id)

    def states(self) -> list[tuple[int, str]]:
        """Return (node number, state) for a report."""
        return [*self.replicas.items(), *self.others.items()]


class StripeFragments:
    """The state of each fragment of a stripe, with the interface of `ChunkReplicas`."""

    __slots__ = ("fragments", "k")
    unit = "fragments"
    shortage = "too few {server}s have a good fragment"

    def __init__(self, k: int, fragments: list[ChunkReplicas]) -> None:
        self.k = k
        self.fragments = fragments

    @property
    def good(self) -> int:
        """The number of fragments that are intact on their homes."""
        return sum(fragment.good for fragment in self.fragments)

    @property
    def lost(self) -> bool:
        """Whether the servers that replied have fewer than k good fragments."""
        return is_missing((not fragment.lost for fragment in self.fragments), self.k)

    @property
    def repairable(self) -> bool:
        """Whether a responsive home lacks its fragment and can rebuild it."""
        return not self.lost and any(state in ABSENT for _, state in self.states())

    def unresponsive(self) -> list[int]:
        """Return the servers that did not reply, and so may have a fragment."""
        return sorted({n for fragment in self.fragments for n in fragment.unresponsive()})

    @property
    def total(self) -> int:
        """The number of fragments that the stripe should have."""
        return len(self.fragments)

    def required(self, _node_map: ClusterMap, _chunk_id: bytes) -> int:
        """The number of good fragments below which the stripe counts as a problem."""
        return self.k

    def states(self) -> list[tuple[int, str]]:
        """Return (node number, state) for the home of each fragment."""
        return [state for fragment in self.fragments for state in fragment.replicas.items()]


CheckedChunk = ChunkReplicas | StripeFragments


def may_be_combined(chunk: CheckedChunk) -> bool:
    """Whether a chunk counts as lost, although the servers may yet combine its corrupt copies."""
    return chunk.lost and sum(state == QUARANTINED for _, state in chunk.states()) >= 2


async def check_replicas(
    cluster: Cluster, chunks: Iterable[bytes], progress: Progress | None = None
) -> dict[bytes, CheckedChunk]:
    """Have the servers verify each chunk, and return their replies."""
    wanted = sorted(chunks)
    found: dict[bytes, CheckedChunk] = {}

    async def worker(pending: Iterator[bytes]) -> None:
        for chunk_id in pending:
            found[chunk_id] = await _ask_all(cluster, chunk_id)
            if progress is not None:
                progress("chunks", len(found), len(wanted))

    pending = iter(wanted)
    async with trio.open_nursery() as nursery:
        for _ in range(PARALLEL):
            nursery.start_soon(worker, pending)
    return found


async def find_missing(cluster: Cluster, chunks: Iterable[bytes]) -> dict[bytes, tuple[int, ...]]:
    """Map each chunk that no responsive server has to the numbers of the unresponsive servers.

    Servers only consult their indexes. Most chunks are found on their first replica. Only chunks
    that no replica has are looked up on all servers. A stripe needs k fragments.
    """
    wanted = sorted(chunks)
    for stripe_id in filter(scheme_of, wanted):
        await require_homes(cluster.get_map, stripe_id)
    absent, unresponsive = await _locate(cluster, [i for c in wanted for i in stored_ids(c)])
    return {
        chunk_id: unresponsive
        for chunk_id in wanted
        if is_missing((i not in absent for i in stored_ids(chunk_id)), parts_needed(chunk_id))
    }


async def _locate(cluster: Cluster, ids: list[bytes]) -> tuple[set[bytes], tuple[int, ...]]:
    """Return the chunks and fragments that no server reported, and the unresponsive servers."""
    node_map = cluster.get_map()
    left = dict.fromkeys(ids)
    unresponsive: set[int] = set()

    async def ask(number: int, wanted: list[bytes]) -> None:
        address = node_map.address(CHUNK, number)
        for start in range(0, len(wanted), LOCATE_BATCH):
            if number in unresponsive:
                return
            try:
                held = await held_by(
                    cluster, address, wanted[start : start + LOCATE_BATCH], TIMEOUT
                )
            except DfsError:
                unresponsive.add(number)
                return
            for chunk_id in held:
                left.pop(chunk_id, None)

    async def ask_all(wanted: dict[int, list[bytes]]) -> None:
        async with trio.open_nursery() as nursery:
            for number, part in wanted.items():
                nursery.start_soon(ask, number, part)

    rank = 0
    while True:
        first: dict[int, list[bytes]] = {}
        for chunk_id in left:
            for replica in chunk_replicas.replicas_of(node_map, chunk_id)[rank : rank + 1]:
                first.setdefault(replica, []).append(chunk_id)
        if not first:
            break
        await ask_all(first)
        rank += 1
    servers = [n.number for n in node_map.nodes if n.chunk_addr]
    for _ in range(2):  # The first round misses a chunk that is handed over between two replies.
        if left:
            await ask_all({number: list(left) for number in servers if number not in unresponsive})
    return set(left), tuple(sorted(unresponsive))


async def wait_repaired(
    cluster: Cluster, chunks: Iterable[bytes], *, timeout: float = REPAIR_TIMEOUT
) -> dict[bytes, CheckedChunk]:
    """Wait until each responsive replica has a good copy, and return the latest states.

    Lost chunks are waited for only if they `may_be_combined`. The wait also ends after `timeout`
    seconds without progress.
    """
    found = await check_replicas(cluster, chunks)
    best = -1
    since = trio.current_time()
    while True:
        left = [i for i, copies in found.items() if copies.repairable or may_be_combined(copies)]
        good = sum(copies.good for copies in found.values())
        if good > best:
            best = good
            since = trio.current_time()
        has_sources = any(found[chunk_id].repairable for chunk_id in left)
        patience = timeout if has_sources else min(timeout, COMBINE_TIMEOUT)
        if not left or trio.current_time() - since >= patience:
            return found
        await trio.sleep(POLL_INTERVAL)
        found.update(await check_replicas(cluster, left))


async def _ask_all(cluster: Cluster, chunk_id: bytes) -> CheckedChunk:
    if scheme := scheme_of(chunk_id):
        await require_homes(cluster.get_map, chunk_id)
    node_map = cluster.get_map()
    parts: dict[bytes, ChunkReplicas] = {}
    for part_id in stored_ids(chunk_id):
        replicas = chunk_replicas.replicas_of(node_map, part_id)
        parts[part_id] = ChunkReplicas({n: await _ask(cluster, n, part_id) for n in replicas}, {})
    found = StripeFragments(scheme.k, [*parts.values()]) if scheme else parts[chunk_id]
    for part_id, part in parts.items():
        if found.lost and not part.good:
            others = [
                n.number for n in node_map.nodes if n.chunk_addr and n.number not in part.replicas
            ]
            part.others = {n: await _ask(cluster, n, part_id) for n in others}
            if others and part.lost:  # One of them may have handed it over meanwhile.
                absent = [n for n, state in part.replicas.items() if state in ABSENT]
                part.replicas |= {n: await _ask(cluster, n, part_id) for n in absent}
    return found


async def _ask(cluster: Cluster, number: int, chunk_id: bytes) -> str:
    node_map = cluster.get_map()
    try:
        reply, _ = await calls.call(
            cluster.rpc,
            node_map.address(CHUNK, number),
            chunk_rpc.REPORT,
            ChunkReportRequest(chunk_id),
            timeout=TIMEOUT,
            epoch=node_map.epoch,
        )
    except DfsError as e:
        return f"unknown ({e})"
    return reply.action
