"""Refuses a restore whose chunks cannot fit, before it stores any.

A refusal must never stop a restore that would succeed, so every doubt counts in its favour:

- Only chunks that the result needs and the cluster lacks count, with their compressed sizes.
- A chunk goes to all its replicas that have room, but needs only a write quorum, on any servers.
- Garbage, history and dead space count as room, and a silent server has no limit.
- Metadata does not count, because the size of compressed tree nodes is unknown. Nor does a damaged
  or partial chain, of which only a part may be restored.

The catalog has only the sizes of whole backups. If these may not fit, the backups are read once
more to measure the result.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice
from math import inf
from typing import NamedTuple

import trio

from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.catalog import Chain
from dfs.admin.backups.contents import ByteProgress
from dfs.admin.backups.final_state import measure_chunks
from dfs.base.formatting import human_size
from dfs.base.ids import scheme_of, stored_ids
from dfs.client.backup.stores import ObjectStore
from dfs.client.backup.target import MakeChunks
from dfs.client.capacity import TIMEOUT
from dfs.client.connect import Cluster
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.errors import DfsError, DiskFull, StoreFailed
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.wire.methods import gc_rpc, node_rpc
from dfs.wire.reports.node_status import NodeSpace

log = logging.getLogger("dfs.backup")

BATCH = 1000  # chunks that are looked up at once
STEPS = 50  # in which the model fills the servers
DEAD_SHARE = 1 / 6  # of the live bytes, which a chunkserver leaves uncompacted while it has room
GC_CYCLES = 3  # When the third has begun, two have found the garbage of all earlier deletions.
GC_TIMEOUT = 30.0  # seconds for them
GC_POLL = 0.5  # seconds
NAMED = 3  # servers in a message

_Spaces = Mapping[tuple[str, int], NodeSpace]  # by role and node number


class LocatedChain(NamedTuple):
    """A chain, and the folder that has it."""

    store: ObjectStore
    chain: Chain


class _Placement(NamedTuple):
    homes: tuple[int, ...]  # the server of each replica or fragment; none if the scheme is not set
    quorum: int  # of these
    is_stripe: bool


async def require_room(
    cluster: Cluster,
    chains: Sequence[LocatedChain],
    make_chunks: MakeChunks,
    identities: AgeIdentities,
    progress: ByteProgress,
    *,
    snapshots: bool = False,
    alternative: str = "",
) -> None:
    """Raise `DiskFull` if the final states cannot fit, or with `snapshots` all states.

    `alternative` is a further way out, for the message. Also raises the errors of the store.
    """
    chains = [each for each in chains if all(b.checksum and not b.lost for b in each.chain)]
    known = cluster.get_map()
    rooms = _rooms(known, await _spaces(cluster))
    size = sum(backup.size for _, chain in chains for backup in chain)
    if size * min(max(known.n, 3), len(rooms)) <= min(rooms.values()) * len(rooms):
        return
    progress.expect(size)
    needs = Counter[_Placement]()  # bytes of one replica or fragment
    with Scratch() as scratch:
        counted = ScratchSet[bytes](scratch)  # Clones share chunks.
        for store, chain in chains:
            sizes = ScratchMap[bytes, int](scratch)
            try:
                salt = await measure_chunks(
                    store, chain, identities, progress, sizes, every_state=snapshots
                )
            except StoreFailed:
                raise
            except DfsError as e:  # The restore reports it, and may store less.
                log.info("backup %s is not measured: %s", chain[-1].name, e)
                continue
            chunks = make_chunks({"salt": salt})
            new = (item for item in sizes.items() if item[0] not in counted)
            while batch := dict(islice(new, BATCH)):
                counted.update(batch)
                placed = [each for each in batch if chunk_replicas.replicas_of(known, each)]
                epochs = dict(zip(placed, await chunks.reuse(placed), strict=True))
                for chunk_id in (each for each in batch if epochs.get(each, -1) < 0):
                    scheme = scheme_of(chunk_id)
                    share = batch[chunk_id] // (scheme.k if scheme else 1)
                    needs[_placement(known, chunk_id)] += share
    rooms = await _rooms_after_collection(cluster, needs)
    if not _fits(needs, rooms):
        raise DiskFull(
            f"{_describe(known, needs, rooms)}: free space or add capacity, and repeat the"
            f" command{alternative and f', or {alternative}'}"
        )


def _placement(known: ClusterMap, chunk_id: bytes) -> _Placement:
    homes = (n for part in stored_ids(chunk_id) for n in chunk_replicas.replicas_of(known, part))
    scheme = scheme_of(chunk_id)
    quorum = scheme.k if scheme else chunk_replicas.quorum(known, chunk_id)
    return _Placement(tuple(homes), quorum, is_stripe=scheme is not None)


def _fits(needs: Mapping[_Placement, int], rooms: Mapping[int, float]) -> bool:
    """Fill the servers evenly, and return whether everything reaches its write quorum."""
    left = dict(rooms)
    for _ in range(STEPS):
        for placement, total in needs.items():
            size = total / STEPS
            holders = []
            for server in placement.homes:
                if left[server] >= size:
                    left[server] -= size
                    holders.append(server)
            while len(holders) < placement.quorum:
                others = [n for n in left if placement.is_stripe or n not in holders]
                server = max(others, key=left.__getitem__)
                if left[server] < size:
                    return False
                left[server] -= size
                holders.append(server)
    return True


def _describe(
    known: ClusterMap, needs: Mapping[_Placement, int], rooms: Mapping[int, float]
) -> str:
    data = sum(size * (place.quorum if place.is_stripe else 1) for place, size in needs.items())
    loads = Counter[int]()
    for placement, size in needs.items():
        for server in placement.homes:
            loads[server] += size
    short = [n for n in loads if loads[n] > rooms[n]]
    short.sort(key=lambda n: (rooms[n] - loads[n], n))
    details = [
        f"{known.name_of(n)} needs {human_size(loads[n])} and has {human_size(int(rooms[n]))}"
        for n in short[:NAMED]
    ]
    if len(short) > NAMED:
        details.append(f"and {len(short) - NAMED} more")
    text = f"the cluster has no room for the {human_size(data)} that the restore has yet to store"
    return f"{text} ({', '.join(details)})" if details else text


async def _rooms_after_collection(
    cluster: Cluster, needs: Mapping[_Placement, int]
) -> dict[int, float]:
    """Return the rooms. While they are too small, let the collector find recent deletions."""
    spaces = await _spaces(cluster)
    first, _ = _collector(spaces)
    with trio.move_on_after(GC_TIMEOUT):
        while not _fits(needs, _rooms(cluster.get_map(), spaces)):
            begun, node = _collector(spaces)
            if not begun or begun >= first + GC_CYCLES:
                break
            try:
                address = cluster.get_map().address(METADATA, node)
                await calls.call(cluster.rpc, address, gc_rpc.WANTED, (), timeout=TIMEOUT)
            except DfsError as e:
                log.info("the garbage collector does not respond: %s", e)
            await trio.sleep(GC_POLL)
            spaces = await _spaces(cluster)
    return _rooms(cluster.get_map(), spaces)


def _collector(spaces: _Spaces) -> tuple[int, int]:
    """Return the GC cycles that the collecting node has begun, or 0, and its number."""
    begun = ((space.get("searched", (0, 0))[0], node) for (_, node), space in spaces.items())
    return max(begun, default=(0, 0))


async def _spaces(cluster: Cluster) -> _Spaces:
    known = cluster.get_map()

    async def ask(daemon: tuple[str, int]) -> NodeSpace:
        address = known.address(*daemon)
        reply, _ = await calls.call(cluster.rpc, address, node_rpc.SPACE, (), timeout=TIMEOUT)
        return reply.space

    daemons = [(role, n.number) for n in known.nodes for role in ROLES if n.address(role)]
    answers = await all_answers(daemons, ask)
    return {daemon: space for daemon, space in answers.items() if not isinstance(space, DfsError)}


def _rooms(known: ClusterMap, spaces: _Spaces) -> dict[int, float]:
    """Return the most bytes that each chunkserver may accept."""
    shares = (space.get("reclaimable", (0, 0)) for space in spaces.values())
    reclaimable = max((part / whole for part, whole in shares if whole), default=0.0)
    rooms = {node.number: inf for node in known.nodes if node.chunk_addr}
    for number in rooms:
        if "disk_room" in (space := spaces.get((CHUNK, number), {})):
            used = space.get("used", 0)
            unexplained = max(0, space["disk_total"] - space["disk_free"] - used)
            dead = min(unexplained, used * DEAD_SHARE)
            rooms[number] = space["disk_room"] + used * reclaimable + dead
    return rooms
