"""The garbage collector runs while clients write, delete and upload the same data again.

Clients share a volume on four machines.  They write only a few distinct payloads, so they meet
chunks that are about to be deleted.  Up to several GC cycles pass between an upload and the commit
that references it.  Machines die, are partitioned, and learn of cycles late.  The collector
occasionally fails over.

    C4   After every cycle, all that the newest tree or a restore point references is on W disks.
    C5   Every file has the content that its only writer left, and `fsck` finds nothing.
    C6   After the workload ends, nothing unreferenced remains stored.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME, Scheme, scheme_of, stored_ids, whole_id
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.client import states
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.chunks.store import PreparedChunk
from dfs.client.connect import Cluster
from dfs.client.data.replication import set_copies
from dfs.client.data.rewriting.recopy import recopy
from dfs.client.filesystem import FileSystem
from dfs.client.fsck import fsck
from dfs.client.registry import create_volume, open_registry, open_volume_by_name
from dfs.client.rollback import roll_back
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.client.session.state import SessionState
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.errors import DfsError, FsError
from dfs.metadata.gc.counting import references
from dfs.metadata.gc.cycle import GcCycle, GcServer
from dfs.metadata.gc.refcounts import CHUNK, Garbage, RefCounts
from dfs.metadata.leader import core
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume.trees.node import decode
from dfs.wire.methods.chunk_rpc import ChunkDeleteRequest

NAME = "collect"
VOLUME = "v"
SECONDS = 300.0  # virtual, with faults
SETTLE = 60.0
MAX_UNFINISHED = 500  # cycles in a row, with shrunk limits
PAYLOADS = 8
FILES = 6  # of each client
_HISTORY = states.history  # the original, which a mutant replaces
SLOW = (0.0, 0.0, 0.0, 2.0, 20.0, 60.0)  # seconds between a chunk and its commit
STANDSTILL = (0.0, 0.0, 20.0, 40.0)  # seconds between a collector's decision and its request

MUTANTS = {
    "late_commit": "leaders accept commits whose chunks may be collected already",
    "this_round": "chunks put or touched in the last GC cycles are deleted, too",
    "no_recheck": "servers do not look whether a chunk was touched since it was judged",
    "no_states": "data that only history references counts as garbage",
}


@dataclass
class CollectTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    clones: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(
            (
                *("rounds", "deleted", "writes", "failed", "states", "snapshots", "clones"),
                *("asked_back", "rollbacks", "converted"),
            ),
            0,
        )
    )


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None, scheme: Scheme | None = None) -> CollectTrace:
    """Run one seed and return its trace."""
    history = CollectTrace()
    with _broken(mutant):
        run_scenario(_main, seed, history, scheme, seed=seed)
    return history


async def _main(seed: int, history: CollectTrace, scheme: Scheme | None) -> None:
    random = Random(seed)
    async with make_whole_cluster(random, machines=4, schemes=[scheme] if scheme else []) as world:
        policy = random.choice(("none", "10s:1m 1m:10m"))
        await create_volume(
            world.connect("operator"), VOLUME, {"history": policy, "erasure": scheme}
        )
        files: dict[bytes, bytes | None] = {}
        payloads = [random.randbytes(random.randrange(5000, 40_000)) for _ in range(PAYLOADS)]
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                for i in range(random.choice((1, 2, 3))):
                    name = f"client{i}"
                    nursery.start_soon(_client, world, name, payloads, files, history)
                nursery.start_soon(_weather, world)
                nursery.start_soon(_keep, world, files, history)
                nursery.start_soon(_collect, world, history)
                if scheme:
                    nursery.start_soon(_convert, world, scheme, history)
        world.network.heal()
        for machine in world.machines:
            if not machine.up:
                await machine.start()
        await trio.sleep(SETTLE)
        await _judge(world, files, history)


# ---------------------------------------------------------------------------------------- clients


class _SlowChunks(DedupChunkClient):
    """A chunk client that checks for a chunk before it uploads, and delays the commit."""

    pauses: Random

    async def put_prepared(
        self, prepared: PreparedChunk, *, durable: bool = False, least: int = 0
    ) -> int:
        stamp = await super().put_prepared(prepared, durable=durable, least=least)
        if not least:  # a repeated upload is not delayed again
            await trio.sleep(self.pauses.choice(SLOW) * self.pauses.random())
        return stamp


async def _client(
    world: WholeCluster,
    name: str,
    payloads: list[bytes],
    files: dict[bytes, bytes | None],
    history: CollectTrace,
) -> None:
    random = Random(world.random.random())
    world.chunk_client = _SlowChunks
    _SlowChunks.pauses = random
    while True:
        with suppress(DfsError):
            async with world.filesystem(world.connect(name), VOLUME) as fs:
                while True:
                    await trio.sleep(random.uniform(0, 3))
                    path = f"{name}-{random.randrange(FILES)}".encode()
                    try:
                        await _step(fs, path, random, payloads, files, history)
                        history.counts["writes"] += 1
                    except FsError:
                        files.pop(path, None)  # its content is unknown
                        history.counts["failed"] += 1
        await trio.sleep(1)


async def _step(
    fs: FileSystem,
    path: bytes,
    random: Random,
    payloads: list[bytes],
    files: dict[bytes, bytes | None],
    history: CollectTrace,
) -> None:
    """Write or remove one of the client's files; its content is unknown until that succeeds."""
    files.pop(path, None)
    before = history.counts["asked_back"]
    if random.random() < 0.4:
        with suppress(FileNotFoundError):
            if await fs.find(ROOT_INO, path) is not None:
                await fs.unlink(ROOT_INO, path)
        await fs.session.commit_pending()
        if before == history.counts["asked_back"]:
            files[path] = None
        return
    data = random.choice(payloads)
    _, handle = await fs.create(ROOT_INO, path, 0o644, exclusive=False, truncate=True)
    try:
        await fs.write(handle, 0, data)
        await fs.fsync(handle)
    finally:
        await fs.release(handle)
    if before == history.counts["asked_back"]:
        files[path] = data


async def _convert(world: WholeCluster, scheme: Scheme, history: CollectTrace) -> None:
    """Convert the volume to replicas and back, which reuses IDs that are being collected."""
    random = Random(world.random.random())
    while True:
        await trio.sleep(random.uniform(5, 40))
        cluster = world.connect("converter")
        with suppress(DfsError):
            async with world.filesystem(cluster, VOLUME) as fs:
                await set_copies(fs.session, random.choice((0, scheme.redundancy())))
                chunks = world.make_chunk_client(fs.session)
                done = await recopy(fs.session, fs.namespace, chunks)
                history.counts["converted"] += done.chunks


async def _keep(
    world: WholeCluster, files: dict[bytes, bytes | None], history: CollectTrace
) -> None:
    """Create and delete snapshots, create clones, and occasionally roll back.

    The snapshot is deleted right after the rollback.
    """
    random = Random(world.random.random())
    names: list[str] = []
    while True:
        await trio.sleep(random.uniform(0, 20))
        cluster = world.connect("keeper")
        with suppress(DfsError):
            async with open_registry(cluster, deadline=5) as registry:
                if names and random.random() < 0.1:
                    history.counts["asked_back"] += 1
                    files.clear()  # what was written may be gone
                    name = names.pop()
                    try:
                        await roll_back(registry, VOLUME, name, force=True)
                        history.counts["rollbacks"] += 1
                    finally:
                        history.counts["asked_back"] += 1
                        files.clear()
                    await delete_snapshot(registry, VOLUME, name)
                elif len(names) > random.randrange(4):
                    await delete_snapshot(registry, VOLUME, names.pop(0))
                elif random.random() < 0.2:
                    name = f"clone{history.counts['clones']}"
                    history.counts["clones"] += 1
                    await clone_volume(registry, VOLUME, name)
                    history.clones.append(name)
                else:
                    name = f"s{history.counts['snapshots']}"
                    history.counts["snapshots"] += 1
                    await create_snapshot(registry, VOLUME, name)
                    names.append(name)


# ----------------------------------------------------------------------------------------- faults


async def _weather(world: WholeCluster) -> None:
    """Crash or partition one machine at a time."""
    random = world.random
    network = world.network
    while True:
        await trio.sleep(random.uniform(1, 40))
        machine = random.choice(world.machines)
        if random.random() < 0.5:
            machine.crash()
            await trio.sleep(random.uniform(0.1, 30))
            await machine.start()
        else:
            for name in machine.names():
                network.isolate(name)
            await trio.sleep(random.uniform(1, 40))
            network.heal()


class _Round(GcCycle):
    """A GC cycle without user accounts, which would only change the random sequence.

    It may pause between its decision and the deletion, so that clients can act in between.
    """

    pause = 0.0

    async def _delete(
        self, kind: int, rows: Sequence[Garbage], ready: set[GcServer], number: int
    ) -> set[bytes]:
        if rows and kind == CHUNK:
            await trio.sleep(self.pause)
        return await super()._delete(kind, rows, ready, number)

    async def _enforce_user_limits(self, *_: object) -> None:
        """Do nothing: the scenario has no users."""


async def _collect(world: WholeCluster, history: CollectTrace) -> None:
    """Run GC cycles, and occasionally fail over to the other collector."""
    random = world.random
    tables = [RefCounts(":memory:") for _ in range(2)]
    at = 0
    while True:
        await trio.sleep(random.uniform(1, 15))
        cluster = world.connect(f"collector{at}")
        one = _Round(cluster, tables[at], urgent=random.random() < 0.7)
        one.pause = random.choice(STANDSTILL)
        try:
            report = await one.run()
        except DfsError:
            history.counts["failed"] += 1
        else:
            history.counts["rounds"] += 1
            history.counts["deleted"] += report.deleted
            history.violations += await _below_quorum(world, cluster, history)
        if random.random() < 0.03:
            at = 1 - at


# ------------------------------------------------------------------------------------------ checks


async def _below_quorum(world: WholeCluster, cluster: Cluster, history: CollectTrace) -> list[str]:
    """Check C4 for chunks. A machine that is down counts as having every chunk."""
    try:
        kept = await _kept(cluster)
        named: dict[bytes, str] = {}
        for what, root in kept.items():
            for chunk_id in await _chunks_of(cluster, root):
                named.setdefault(chunk_id, what)
        history.counts["states"] += len(kept) - 1
        after = await _kept(cluster)
    except DfsError:
        return []  # the trees are unreadable at the moment
    stores = [node.store for node in world.nodes("chunk") if hasattr(node, "store")]
    down = len(world.machines) - len(stores)  # or still recovering

    def held(chunk_id: bytes) -> int:
        return sum(store.has(name) for store in stores for name in stored_ids(chunk_id))

    def needed(chunk_id: bytes) -> int:
        return scheme.k + 1 if (scheme := scheme_of(chunk_id)) else 2

    return [
        f"C4: {what} names chunk {chunk_id.hex()[:16]}, and {held(chunk_id)} disks have it"
        for chunk_id, what in named.items()
        if what in after and held(chunk_id) + down < needed(chunk_id)
    ]


async def _kept(cluster: Cluster, volume: str = VOLUME) -> dict[str, bytes]:
    """Return the roots that must stay complete, by the name of what retains them."""
    info = await open_volume_by_name(cluster, volume)
    async with open_session(cluster, SYSTEM_VOLUME, mode="ro", deadline=3) as session:
        found = await session.read(partial(_HISTORY, volume_id=info.volume_id))
        found += await session.read(partial(states.snapshots, volume_id=info.volume_id))
    newest = (await force_checkpoint(cluster, info.volume_id, deadline=3)).root
    kept = {f"state {s.name or s.seq}": s.root for s in found}
    return {"the newest tree": newest} | kept


async def _chunks_of(cluster: Cluster, root: bytes) -> set[bytes]:
    found: set[bytes] = set()
    row = [root] if root else []
    while row:
        blobs = await cluster.blobs.get_many(row, timeout=3)
        nodes = [decode(blob) for blob in blobs.values()]
        found |= {r.chunk_id for node in nodes if not node.level for r in references(node)}
        row = [child for node in nodes if node.level for child in node.values]
    return found


async def _judge(
    world: WholeCluster, files: dict[bytes, bytes | None], history: CollectTrace
) -> None:
    found = history.violations
    cluster = world.connect("judge")
    try:
        for volume in (VOLUME, *history.clones):
            report = await fsck(cluster, volume)
            found += [f"C5: {volume}: {kind}: {text}" for kind, text in report.problems]
        async with world.filesystem(cluster, VOLUME) as fs:
            for path, data in sorted(files.items()):
                found += await _wrong(fs, path, data)
        table = RefCounts(":memory:")
        for _ in range(5):
            for _ in range(MAX_UNFINISHED):
                if not (await _Round(cluster, table, urgent=True).run()).unfinished:
                    break
            await trio.sleep(1)
        named: set[bytes] = set()
        for volume in (VOLUME, *history.clones):
            for root in (await _kept(cluster, volume)).values():
                named |= await _chunks_of(cluster, root)
        found += [
            f"C6: nothing names chunk {chunk_id.hex()[:16]}, and node {i} has it"
            for i, node in enumerate(world.nodes("chunk"), 1)
            for chunk_id in node.store.index
            if whole_id(chunk_id) not in named
        ]
    except DfsError as e:
        found.append(f"liveness: after the faults the volume is not usable: {e}")


async def _wrong(fs: FileSystem, path: bytes, data: bytes | None) -> list[str]:
    attr = await fs.find(ROOT_INO, path)
    if data is None or attr is None:
        return [] if data is None and attr is None else [f"C5: {path!r} is there, or is not"]
    try:
        handle = await fs.open(attr.ino)
        content = bytes(await fs.read(handle, 0, attr.size))
        await fs.release(handle)
    except FsError as e:
        return [f"C5: {path!r} cannot be read: {e}"]
    return [] if content == data else [f"C5: {path!r} holds something else"]


# ----------------------------------------------------------------------------------------- mutants


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    changes: dict[str, list[tuple[Any, str, Any]]] = {
        "late_commit": [
            (core, "gc_cycle_of", lambda _stamp: 1 << 60),
            (SessionState, "min_gc_epoch", 0),
        ],
        "this_round": [(GcCycle, "SPARED", -1)],
        "no_recheck": [(ChunkHandlers, "_delete", _trusting(ChunkHandlers._delete))],
        "no_states": [(states, "history", lambda txn, volume_id: [])],
    }
    changed = changes[mutant] if mutant else []
    kept = [(place, name, getattr(place, name)) for place, name, _ in changed]
    for place, name, value in changed:
        setattr(place, name, value)
    try:
        yield
    finally:
        for place, name, value in kept:
            setattr(place, name, value)


def _trusting(delete: Callable[..., Any]) -> Callable[..., Any]:
    async def trusting(
        self: ChunkHandlers, ctx: Any, request: ChunkDeleteRequest, data: Any
    ) -> Any:
        return await delete(self, ctx, request._replace(before=None), data)

    return trusting
