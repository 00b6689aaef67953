"""The rules of garbage collection on a lightweight model, at a tenth of a second for each seed.

The product's `GcCycle`, chunkservers, blob services, leaders and chunk clients run on `fast_loop`,
with their steps in any order.  Programs upload data again while it is being deleted, and wait for
hours before they commit.  Servers die, lose their disks and learn of cycles late.  Replicas move,
messages are lost or an hour late, and clocks are wrong by an hour.  Two collectors run at once, and
a deleted volume keeps its name.  `scenario_collect` runs a whole cluster and takes a hundred times
as long.

    C4   After every cycle, all that a volume or restore point references is on W disks.  For a
         chunk, one disk suffices if the other replicas will be repaired from it.
    C6   After the workload ends, nothing unreferenced remains stored.
    C7   A program that pauses for less than a day finds its uploads, unless space was needed.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from random import Random
from typing import Any

from dfs.base.gc_epochs import gc_cycle_of
from dfs.base.ids import SYSTEM_VOLUME
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.chunkserver.replication import transfers
from dfs.chunkserver.store import segmentfiles, segments, writes
from dfs.chunkserver.store.records import TOUCH
from dfs.client import diagnosis, registry, rollback, snapshots, states
from dfs.client.chunks import client as chunkclient
from dfs.client.chunks import dedup, put, touch
from dfs.client.cluster import agreed_time
from dfs.client.registry import Registry
from dfs.client.rollback import roll_back
from dfs.client.scheduler import lane, transfer
from dfs.client.session import router as selector
from dfs.client.session.requests import checkpoints
from dfs.client.session.requests.volume_deletion import mark_volume_deleted
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot
from dfs.cluster.formats import PAGED
from dfs.cluster.map import CHUNK
from dfs.daemon import gc_cycle, workers
from dfs.daemon.arrivals import ArrivalLog
from dfs.disk import groupsync
from dfs.errors import DfsError
from dfs.metadata import blobs
from dfs.metadata.gc import budget, counting, deleted_volumes, disk_survey, history, skipping
from dfs.metadata.gc import cycle as collecting
from dfs.metadata.gc.counting import RootCounter
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.leader import core
from dfs.metadata.leader.checkpoints import checkpointer
from dfs.metadata.patches import batch, selection
from dfs.metadata.patches.batch import BlobRowBatch
from dfs.metadata.patches.format import SERIES_SIZE
from dfs.rpc import hedging
from dfs.testing.gc import fast_loop
from dfs.testing.gc.fast_loop import Loop, Task, sleep
from dfs.testing.gc.model_cluster import MAX_LATE_DELAY, SweepCluster, SweepServer, maps
from dfs.testing.gc.model_leaders import SweepLeaders, SweepSnapshotSession
from dfs.testing.gc.workload import SALT, SweepProgram, SweepWriter, payloads
from dfs.testing.simulator.configuration import choose_configuration
from dfs.wire.methods.chunk_rpc import ChunkDeleteRequest

NAME = "sweep"
ROUNDS = 16
MAX_UNFINISHED = 200  # cycles in a row
MUTANTS = {
    "late_commit": "leaders accept commits whose chunks were put or touched a round too early",
    "any_commit": "leaders accept every commit",
    "last_round": "chunks put or touched one cycle after the cutoff are deleted, too",
    "unaware": "servers delete that did not know the round before",
    "no_day": "chunks that no tree ever referenced are not spared for a day",
    "no_states": "data that only history references counts as garbage",
    "given_up": "trees that were listed when a cycle began are not kept during it",
    "no_recheck": "chunkservers do not look whether a chunk was touched since it was judged",
    "no_node_recheck": "metadata nodes do not look whether a tree node was put since",
    "untouched": "a touch leaves the stamp as it is",
    "unjudged": "new chunks on a server are never checked for references",
    "for_ever": "a tree that was counted once is never given up",
    "half_counted": "a cycle deletes although it ran out of time while it counted",
    "base_freed": "the base of patches is deleted with the first of them",
    "base_kept": "the base of patches is never deleted",
}
_WAIT = (  # modules whose coroutines run in `fast_loop`
    *(hedging, blobs, checkpointer, chunkclient, collecting, dedup, groupsync, checkpoints, put),
    *(diagnosis, gc_cycle, segmentfiles, segments, selector, touch, transfers, workers),
    *(disk_survey, history, lane, transfer),
)
_OPEN = (collecting, registry, rollback, skipping)  # modules that open sessions
_PATIENT = [  # older clients, which wait for each server until it answers or times out
    (selector, "HEAD_START", inf), (hedging, "STRAGGLER_TIMEOUT", inf),
    (touch, "REPLY_TIMEOUT", inf), (touch, "GRACE", inf),
]  # fmt: skip
_SHORT = [(budget, "MILLISECONDS", 0), (counting, "AT_ONCE", 2), (collecting, "PAGE", 4)]
_PATCHED = [  # The model's tree nodes are tiny. With few series, they still share their bases.
    (selection, "MIN_BYTES", 0),
    (selection, "EXTENT_SHARE", 0),
    (batch, "series_of", lambda node: node.level.to_bytes(SERIES_SIZE)),
]


class SweepWorld:
    """One run: the cluster, its workload and its faults."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.loop = Loop()
        self.cluster = SweepCluster(random, self.loop)
        self.leaders = SweepLeaders(self.cluster)
        self.found: list[str] = []
        self.counts: Counter[str] = Counter()
        self.tasks: list[Task] = []
        self.rounds = 0
        self.lost: set[SweepServer] = set()  # servers whose new disks are not yet refilled
        self.cluster.every = random.choice((5.0, 20.0, 60.0))
        self.payloads = payloads(random, random.choice((3, 8)))

    async def run(self) -> None:
        """Run the scenario and collect the violations in `found`."""
        random = self.random
        cluster = self.cluster
        loop = self.loop
        operator = SweepProgram(cluster, self.leaders)
        policy = random.choice(("none", "10s:1m 1m:10m", "1m:1h"))
        async with self.leaders.open_session(operator.cluster, SYSTEM_VOLUME) as session:
            volumes = Registry(operator.cluster, session)  # type: ignore[arg-type]  # a stand-in
            await volumes.create("v", {"history": policy, "salt": SALT})
        cluster.loss = random.choice((0.0, 0.01, 0.05))
        cluster.hearing = random.choice((0.0, 4.0))
        self.deaf = random.choice((0.0, 0.7))
        cluster.latest = random.choice((MAX_LATE_DELAY, 8 * cluster.every))
        self.leaders.slow_folds = random.choice((0.0, 0.0, 0.1))
        self.leaders.slow_clients = random.choice((0.0, 0.1))
        every = cluster.every
        slow = random.choice(((0.0, 1.0), (0.0, 2.0, 4.0), (1.0, 10.0)))
        writers = [
            SweepWriter(cluster, self.leaders, self.payloads, slow, self.found)
            for _ in range(random.choice((1, 2, 3)))
        ]
        self.tasks = [loop.start(writer.run()) for writer in writers]
        self.tasks += [loop.start(self.keep()), loop.start(self.weather())]
        collectors = [loop.start(self.collect(i)) for i in range(random.choice((1, 1, 2)))]
        rounds = ROUNDS if budget.MILLISECONDS else 3 * ROUNDS  # Most short cycles only count.
        while self.rounds < rounds and not self.found:
            await sleep(every)
        for task in (*collectors, *self.tasks):
            task.kill()
        self.counts["writes"] = sum(writer.writes for writer in writers)
        self.counts["outdated"] = sum(writer.outdated for writer in writers)
        if not self.found:
            await self.settle()

    # -------------------------------------------------------------------------------- actors

    async def keep(self) -> None:
        """Create and delete snapshots and clones, and roll volumes back."""
        random = self.random
        leaders = self.leaders
        program = SweepProgram(self.cluster, leaders)
        while True:
            await program.rest(2)
            if random.random() < 0.4:
                await self.cluster.bell.wait()
            with suppress(DfsError):
                async with leaders.open_session(program.cluster, SYSTEM_VOLUME) as session:
                    volumes = Registry(program.cluster, session)  # type: ignore[arg-type]  # a stand-in
                    await self._keep(volumes)

    async def _keep(self, volumes: Registry) -> None:
        random = self.random
        names = [info.name for info in await volumes.list()]
        volume = random.choice(names)
        luck = random.random()
        kept = sorted(self.leaders.snapshots((await volumes.find(volume)).volume_id))
        if luck < 0.15 and len(names) < 4:
            self.counts["clones"] += 1
            await clone_volume(volumes, volume, f"c{self.counts['clones']}")
        elif luck < 0.25 and len(names) > 1:
            if random.random() < 0.2:  # interrupted before the name is removed
                found = await volumes.find(volume)
                await mark_volume_deleted(
                    volumes.cluster, found.volume_id, by="", force=True, deadline=30
                )
                return
            await volumes.delete(volume, force=True)
            self.counts["deleted"] += 1
        elif luck < 0.6 or not kept:
            self.counts["snapshots"] += 1
            await create_snapshot(volumes, volume, f"s{self.counts['snapshots']}")
        elif luck < 0.75:
            name = random.choice(kept)
            await roll_back(volumes, volume, name, force=True)
            self.counts["rollbacks"] += 1
            await delete_snapshot(volumes, volume, name)
        else:
            await delete_snapshot(volumes, volume, random.choice(kept))

    async def weather(self) -> None:
        """Crash servers, replace their disks, fail leaders over, and move replicas."""
        random = self.random
        cluster = self.cluster
        while True:
            await cluster.rest(2)
            luck = random.random()
            server = random.choice(cluster.servers)
            if luck < 0.3 and all(s.up for s in cluster.servers):
                machine = [s for s in cluster.servers if s.number == server.number]
                for each in machine:
                    each.crash()
                await cluster.pause(random.choice((0.1, 1, 5)))
                for each in machine:
                    self.start(each)
            elif luck < 0.4 and not self.lost:
                self.lost.add(server)
                server.lose_disk()
                self.start(server)
            elif luck < 0.7:
                await self.catch_up()
            elif luck < 0.8:
                random.choice([*self.leaders.volumes.values()]).take_over()
            else:
                await self.move()

    def start(self, server: SweepServer) -> None:
        """Start a server, which then asks for the current GC cycle."""
        if not server.up:
            server.start()
        asked = [node.metadata_addr for node in self.cluster.map.nodes]
        self.tasks.append(self.loop.start(server.rounds.ask(server.rpc, lambda: asked)))

    async def catch_up(self) -> bool:
        """Repair all servers, and return whether each has all its data."""
        await self.cluster.catch_up()
        whole = self.cluster.whole()
        if whole:
            self.lost.clear()
        return whole

    async def move(self) -> None:
        """Advance to the next map if that cannot lose data."""
        cluster = self.cluster
        if cluster.step + 1 < len(maps()) and (
            cluster.map.transition is None or await self.catch_up()
        ):
            cluster.step += 1
            self.counts["maps"] += 1

    async def collect(self, number: int) -> None:
        """Run GC cycles. A second collector mostly runs only when the first has stalled."""
        random = self.random
        cluster = self.cluster
        program = SweepProgram(cluster, self.leaders)
        table = RefCounts(":memory:")
        hurry = random.choice((0.0, 0.5, 1.0))
        full = random.choice((0.0, 0.0, 0.5))
        program.rpc.sleepy = random.choice((0.0, 0.01))
        while True:
            known = cluster.begun
            await sleep(cluster.every * random.uniform(0.5, 1.5))
            if number and cluster.begun != known and random.random() < 0.9:
                continue
            if random.random() < 0.05:
                cluster.quiet = self.loop.now + random.choice((1, 9)) * MAX_LATE_DELAY
                await sleep(cluster.quiet - self.loop.now)
            urgent = random.random() < hurry
            cluster.level = int(random.random() < full)
            cluster.begin()
            if random.random() < 0.5:
                server = random.choice(cluster.servers)
                hears = random.random() >= self.deaf
                cluster.deaf = "" if hears else cluster.map.address(server.role, server.number)
            cluster.hurried += urgent or cluster.level
            try:
                report = await GcCycle(program.cluster, table, urgent=urgent).run()
            except DfsError as e:
                self.counts[f"failed: {type(e).__name__}"] += 1
                continue
            self.rounds += 1
            self.counts["collected"] += report.deleted
            self.counts["swept"] += report.swept
            self.counts.update(report.unfinished)
            self.judge()

    # --------------------------------------------------------------------------------- checks

    def judge(self) -> None:
        """Check C4: all reachable data is stored."""
        for role, names in self.leaders.needed().items():
            servers = self.cluster.chunkservers if role == CHUNK else self.cluster.metadata
            gone = len(self.lost.intersection(servers))
            for name, why in names.items():
                held = sum(server.holds(name) for server in servers)
                if not held or (held + gone < 2 and not self.cluster.repairs(role, name)):
                    self.found.append(f"C4: {role} {name.hex()[:16]} of {why} has {held} copies")

    async def settle(self) -> None:
        """Check C6: without faults or writers, further GC cycles remove all garbage."""
        cluster = self.cluster
        cluster.loss = 0.0
        cluster.level = 0
        cluster.deaf = ""
        self.leaders.slow_folds = 0.0
        for server in cluster.servers:
            if not server.up:
                self.start(server)
        await sleep(MAX_LATE_DELAY + 60)  # until all late messages have arrived
        program = SweepProgram(cluster, self.leaders)
        table = RefCounts(":memory:")
        while cluster.map.transition is not None:
            await self.move()
        passing: set[bytes] = set()
        try:
            for turn in range(6):
                if turn == 1:  # the first cycle has put these volumes into the table
                    await self.finish_deletions(program)
                await self.catch_up()
                for server in cluster.metadata:  # keep writing during the cycles
                    passing |= {*await server.blobs.put([b"%d" % self.loop.now])}
                for _ in range(MAX_UNFINISHED):
                    report = await GcCycle(program.cluster, table, urgent=True).run()
                    if not report.unfinished:
                        break
        except DfsError as e:
            self.found.append(f"liveness: nobody can collect when all is well: {e!r}")
            return
        self.judge()
        self.table = table
        needed = self.leaders.needed()
        for roots in table.heads().values():  # a reader may still use the previous tree
            for root in filter(None, roots):
                needed["metadata"] |= dict.fromkeys(self.leaders.reach(root)[0], "")
        self.found += [
            f"C6: {server.role} {name.hex()[:16]} is at node {server.number}, and nothing names it"
            f" ({', '.join(report.held_up)})"
            for server in cluster.servers
            for name in server.names()
            if name not in needed[server.role] and name not in passing
        ]
        self.found += [
            f"C6: row {key.hex()} is at node {server.number}, and no tree node needs it"
            for server in cluster.metadata
            for key in server.unneeded_rows()
        ]

    async def finish_deletions(self, program: SweepProgram) -> None:
        """Finish the volume deletions that were interrupted before the name was removed."""
        volumes = self.leaders.volumes
        async with self.leaders.open_session(program.cluster, SYSTEM_VOLUME) as session:
            registry = Registry(program.cluster, session)  # type: ignore[arg-type]  # a stand-in
            for info in await registry.list():
                if info.volume_id in volumes and volumes[info.volume_id].core.deletion:
                    await registry.delete(info.name, force=True)
                    self.counts["deleted again"] += 1


# ----------------------------------------------------------------------------------------- running


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant).found


def play(seed: int, *, mutant: str | None = None) -> SweepWorld:
    """Run one seed and return the final world.

    Odd seeds use the `_PATIENT` clients, and every fifth seed uses `_SHORT` cycles.
    """
    changes = [
        (agreed_time, "read_time", _own_time),
        *_broken(mutant),
        *(_PATIENT if seed % 2 else ()),
        *(_SHORT if seed % 5 == 3 else ()),
        *(_PATCHED if choose_configuration(seed).format >= PAGED else ()),
    ]
    with _replaced(changes), fast_loop.replacing(_WAIT):
        world = SweepWorld(seed)
        sessions = [(place, "open_session", world.leaders.open_session) for place in _OPEN]
        pasts = [(place, "FixedSession", SweepSnapshotSession) for place in (rollback, snapshots)]
        with _replaced([(deleted_volumes, "forget", _forgetting_none), *pasts, *sessions]):
            world.loop.run(world.run())
    return world


async def _own_time(_cluster: object) -> agreed_time.AgreedTime:
    return agreed_time.AgreedTime(0, 0)  # `scenario_operator` tests the agreement on the time


async def _forgetting_none(*_: Any) -> int:
    return 0  # `scenario_endings` tests the journals of deleted volumes


@contextmanager
def _replaced(changes: Iterable[tuple[Any, str, Any]]) -> Iterator[None]:
    """Patch attributes of modules and classes inside the block."""
    with ExitStack() as stack:
        for place, name, value in changes:
            stack.callback(setattr, place, name, getattr(place, name))
            setattr(place, name, value)
        yield


# ----------------------------------------------------------------------------------------- mutants


def _broken(mutant: str | None) -> list[tuple[object, str, object]]:
    """Return the patches of a mutant."""
    changes: dict[str, list[tuple[object, str, object]]] = {
        "late_commit": [(core, "gc_cycle_of", lambda stamp: gc_cycle_of(stamp) + 1)],
        "any_commit": [(core, "gc_cycle_of", lambda _stamp: 1 << 60)],
        "last_round": [(GcCycle, "SPARED", GcCycle.SPARED - 1)],
        "unaware": [(GcCycle, "KNOWN", 1 << 30)],
        "no_day": [(collecting, "DAY", 0)],
        "no_states": [(states, "history", lambda txn, volume_id: [])],
        "given_up": [(GcCycle, "_listed", _listing_nothing)],
        "no_recheck": [(ChunkHandlers, "_delete", _trusting(ChunkHandlers._delete))],
        "no_node_recheck": [(ArrivalLog, "old", lambda *_: True)],
        "untouched": [(segments, "resolve_write", _untouched(writes.resolve_write))],
        "unjudged": [(GcCycle, "_check_new_objects", _doing_nothing)],
        "for_ever": [(RootCounter, "begin_release", lambda *_: None)],
        "half_counted": [(GcCycle, "_await_count", lambda _: None)],
        "base_freed": [(BlobRowBatch, "_is_needed", lambda *_: False)],
        "base_kept": [(BlobRowBatch, "_is_needed", lambda *_: True)],
    }
    return changes[mutant] if mutant else []


async def _doing_nothing(*_: Any) -> None:
    pass


async def _listing_nothing(*_: Any) -> dict[bytes, bytes]:
    return {}


def _trusting(delete: Callable[..., Any]) -> Callable[..., Any]:
    async def trusting(
        self: ChunkHandlers, ctx: Any, request: ChunkDeleteRequest, data: Any
    ) -> Any:
        return await delete(self, ctx, request._replace(before=None), data)

    return trusting


def _untouched(as_needed: Callable[..., Any]) -> Callable[..., Any]:
    return lambda write, ledger: None if write.kind == TOUCH else as_needed(write, ledger)
