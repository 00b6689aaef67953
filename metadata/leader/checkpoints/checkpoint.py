"""Builds the tree of a checkpoint by applying journal entries to the previous tree.

A build fetches the tree nodes that it needs as blobs. It stores each new node on W replicas
*before* it returns, so every root in the journal is readable. The result depends only on the
arguments: two builds from the same entries store the same blobs and return the same root.

A build can hold the GIL for seconds, so daemons run all but tiny ones in a worker process
(`process_builder`). The simulator and the tests use `inline_builder`. To bound its memory, a build
processes the keys in slices (`dfs.volume.trees.slices`) and reads the entries from a `spool`.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from random import SystemRandom

import trio

from dfs.auth.credentials import revocation_reason
from dfs.base.clock import SystemClock
from dfs.cluster.map import ClusterMap
from dfs.env import Processes
from dfs.metadata.leader.checkpoints.spool import Spooled, spool
from dfs.rpc.blobs import BlobClient
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.mapkeeper import MapKeeper
from dfs.volume.effects import Effect
from dfs.volume.records.entry_types import effects_in, unpack_entry
from dfs.volume.trees.checkpoint import build_checkpoint as fold_effects
from dfs.volume.trees.node import GetNode, Missing, TreeNode
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.slices import slices, split_final

CACHE_BYTES = 16 << 20  # bytes of tree nodes; one slice needs about 10 MiB at a time
ROUNDS = 16  # fetches for one slice after which the cache size doubles
PUT_BYTES = 512 << 10  # bytes of tree nodes per write; commits queue behind its sync
SMALL = 16 << 10  # bytes of entries: applied in milliseconds, while a process takes a second
TIMEOUT = 60.0  # seconds for each exchange of blobs
SAMPLE = 256  # nodes of a level that an estimate looks at
WORKER = "dfs.metadata.leader.checkpoints.checkpoint:build_in_worker"

TreeBuilder = Callable[[bytes, bytes, Sequence[bytes]], Awaitable[tuple[bytes, int]]]
# (root, salt, DATA entries) -> (new root, estimated bytes of the tree); its nodes are durable then


class _Effects:
    """The effects of journal entries, in order, decoded anew each time."""

    def __init__(self, entries: Iterable[bytes]) -> None:
        self._entries = entries

    def __iter__(self) -> Iterator[Effect]:
        for entry in self._entries:
            yield from effects_in(unpack_entry(entry))


async def build_tree(
    blobs: BlobClient, root: bytes, salt: bytes, entries: Iterable[bytes]
) -> tuple[bytes, int]:
    """Apply DATA entries, oldest first; return (new root, estimated bytes of the tree).

    `entries` is iterated several times. Raises `NoQuorum` or `NotFound` if tree nodes cannot be
    read or stored, and `Corrupt` for a malformed entry or node.
    """
    cache = NodeCache(CACHE_BYTES, pack=False)
    made: dict[bytes, bytes] = {}  # final nodes that are not stored yet
    unfinished: dict[bytes, bytes] = {}  # nodes that the next slice may replace
    for part, beyond in slices(_Effects(entries)):
        for attempt in count(1):
            try:
                root, nodes = fold_effects(cache.get, root, salt, part)
                break
            except Missing as e:
                # No replica has the unstored nodes, and the cache may have evicted them.
                here = {
                    name: found
                    for name in e.hashes
                    if (found := unfinished.get(name) or made.get(name))
                }
                absent = [name for name in e.hashes if name not in here]
                cache.add(here | await blobs.get_many(absent, timeout=TIMEOUT))
            if attempt % ROUNDS == 0:  # the slice's nodes evict each other
                cache.budget *= 2
        cache.add(nodes)
        unfinished.update(nodes)
        final, unfinished = split_final(unfinished, root, beyond)
        made.update(final)
        if not beyond or sum(map(len, made.values())) >= PUT_BYTES:
            await _store(blobs, made.values())
            made = {}
    return root, estimate(cache.get, root)


async def _store(blobs: BlobClient, nodes: Iterable[bytes]) -> None:
    """Make nodes durable, `PUT_BYTES` at a time."""
    batch: list[bytes] = []
    size = 0
    for node in nodes:
        batch.append(node)
        size += len(node)
        if size >= PUT_BYTES:
            await blobs.put_many(batch, timeout=TIMEOUT)
            batch = []
            size = 0
    await blobs.put_many(batch, timeout=TIMEOUT)


def estimate(get_node: GetNode, root: bytes) -> int:
    """Estimate a tree's size in bytes from the fan-out and size of its cached nodes."""
    total = 0.0
    count = 1.0  # of nodes on the level
    names = [root] if root else []
    while names:
        nodes = _sample(get_node, names)
        if not nodes:
            break
        size = sum(map(_size, nodes)) / len(nodes)
        total += count * size
        if nodes[0].level == 0:
            break
        count *= sum(len(node.values) for node in nodes) / len(nodes)
        names = [child for node in nodes for child in node.values]
    return int(total)


def _sample(get_node: GetNode, names: Sequence[bytes]) -> list[TreeNode]:
    nodes: list[TreeNode] = []
    for name in names:
        try:
            nodes.append(get_node(name))
        except Missing:
            continue
        if len(nodes) == SAMPLE:
            break
    return nodes


def _size(node: TreeNode) -> int:
    return sum(map(len, node.keys)) + sum(map(len, node.values))


def inline_builder(blobs: BlobClient) -> TreeBuilder:
    """Return a builder that runs in this process."""

    async def build(root: bytes, salt: bytes, entries: Sequence[bytes]) -> tuple[bytes, int]:
        return await build_tree(blobs, root, salt, entries)

    return build


def process_builder(
    processes: Processes, get_map: Callable[[], ClusterMap], blobs: BlobClient
) -> TreeBuilder:
    """Return a builder that uses a worker process for more than `SMALL` bytes of entries."""
    in_place = inline_builder(blobs)

    async def build(root: bytes, salt: bytes, entries: Sequence[bytes]) -> tuple[bytes, int]:
        if sum(map(len, entries)) <= SMALL:
            return await in_place(root, salt, entries)
        async with spool(entries) as path:
            new_root, tree_bytes = await processes.run(WORKER, get_map().encode(), root, salt, path)
        return new_root, tree_bytes

    return build


async def build_in_worker(
    map_bytes: bytes, root: bytes, salt: bytes, path: str
) -> tuple[bytes, int]:
    """Run `build_tree` on spooled entries, over the worker's own connections to the cluster."""
    async with worker_blobs(map_bytes, "checkpoint") as blobs:
        return await build_tree(blobs, root, salt, Spooled(path))


@asynccontextmanager
async def worker_blobs(map_bytes: bytes, name: str) -> AsyncIterator[BlobClient]:
    """Connect a worker process to the cluster's blobs."""
    cluster = ClusterMap.decode(map_bytes)
    clock = SystemClock()
    random = SystemRandom()
    endpoint = RpcEndpoint(
        cluster_id=cluster.cluster_id,
        name=name,
        clock=clock,
        random=random,
        welcome=lambda peer: revocation_reason(keeper.current, peer),
    )
    # Replicas may move during the job.
    keeper = MapKeeper(cluster, rpc=endpoint, clock=clock, random=random)
    async with trio.open_nursery() as nursery:
        await nursery.start(endpoint.run)
        yield BlobClient(endpoint, keeper, clock)
        nursery.cancel_scope.cancel()
