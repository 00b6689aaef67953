"""Long-lived clients write files in a cluster whose counters, caches and segments are tiny.

The seed shrinks limits (`dfs.testing.simulator.limits`), and always the inode counter. While the
clients work, only one machine at a time loses power, so a user may expect no error at all:

    R1  Every call succeeds, and no client loses its session.
    R2  No two files ever get the same inode number.
    R3  Every closed file has its content, for its writer and later for a new client.
    R4  `fsck` finds nothing.
"""

import errno
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.base import ids
from dfs.base.ids import ROOT_INO
from dfs.chunkserver.store.segments import SegmentStore
from dfs.client.filesystem import FileSystem
from dfs.client.fsck import fsck
from dfs.client.session.inode_allocator import InodeAllocator
from dfs.errors import DfsError, FsError
from dfs.metadata.intents.ring import IntentRing
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.leader.clients.sessionids import SessionIds
from dfs.metadata.store import wal
from dfs.metadata.store.maintenance import Maintenance
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.limits import choose_limits, shrunk
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.volume.trees.nodecache import NodeCache

NAME = "rollovers"
VOLUME = "v"
TASKS = 3  # of each client
STEPS = 270  # of all tasks together
SIZES = (1, 100, 3000, 3000, 12_000, 70_000)
MUTANTS = {
    "inodes_run_out": "a session ends with its inode numbers, and keeps counting (release 0.3)",
}


@dataclass
class RolloverTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    rollovers: Counter[str] = field(default_factory=Counter)
    files: dict[tuple[int, bytes], bytes] = field(default_factory=dict)  # by directory and name
    inodes: set[int] = field(default_factory=set)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> RolloverTrace:
    """Run one seed and return its trace."""
    found = RolloverTrace()
    limits = {"base.ids:COUNTER_BITS": 6, **choose_limits(seed)}
    mutation = _inodes_run_out() if mutant == "inodes_run_out" else []
    with shrunk(limits), wrapped([*_probes(found.rollovers), *mutation]):
        errors = run_judged(partial(_main, seed, found), seed=seed, name="R1:", wanted=(DfsError,))
    found.violations += errors
    return found


async def _main(seed: int, found: RolloverTrace) -> None:
    random = Random(seed)
    async with make_whole_cluster(random) as world:
        await world.create_volume(VOLUME)
        world.network.duplicate = random.choice((0.0, 0.01))
        world.network.reorder = random.choice((0.0, 0.02))
        modes = random.choice((["rwx"], ["rw"], ["rw"] * 2, ["rw"] * 3))
        finished = trio.Event()
        async with trio.open_nursery() as faults:
            faults.start_soon(_cut_power, world, finished)
            async with trio.open_nursery() as clients:
                for number, mode in enumerate(modes):
                    steps = STEPS // (TASKS * len(modes))
                    clients.start_soon(_client, world, f"client{number}", mode, steps, found)
            finished.set()
        await _judge(world, found)


async def _cut_power(world: WholeCluster, finished: trio.Event) -> None:
    """Restart one machine at a time, and all of them at the end."""
    random = world.random
    while not finished.is_set():
        with trio.move_on_after(random.uniform(2, 8)):
            await finished.wait()
        machines = world.machines if finished.is_set() else [random.choice(world.machines)]
        for machine in machines:
            machine.crash()
        await trio.sleep(random.uniform(0.1, 1))
        for machine in machines:
            await machine.start()


async def _client(
    world: WholeCluster, name: str, mode: str, steps: int, found: RolloverTrace
) -> None:
    async with world.filesystem(world.connect(name), VOLUME, mode=mode) as fs:
        own = (await fs.mkdir(ROOT_INO, name.encode(), 0o755)).ino
        parent = world.random.choice((own, own, ROOT_INO))
        async with trio.open_nursery() as nursery:
            for task in range(TASKS):
                names = [f"{name}-{task}-{step}".encode() for step in range(steps)]
                nursery.start_soon(_work, fs, parent, names, Random(world.random.random()), found)
        if fs.session.generation > 1:
            found.violations.append(f"R1: {name} has lost its session")


async def _work(
    fs: FileSystem, parent: int, names: list[bytes], random: Random, found: RolloverTrace
) -> None:
    """Create a file for each name, and meanwhile read, change and remove earlier ones."""
    mine = []

    async def write_and_close(name: bytes, handle: int) -> None:
        old = found.files.get((parent, name), b"")
        at = random.randint(0, len(old))
        data = random.randbytes(random.choice(SIZES))
        await fs.write(handle, at, data)
        await (fs.fsync if random.random() < 0.3 else fs.flush)(handle)
        await fs.release(handle)
        found.files[parent, name] = old[:at] + data + old[at + len(data) :]

    for name in names:
        await trio.sleep(random.choice((0, 0, random.random())))
        attr, handle = await fs.create(parent, name, 0o644)
        if attr.ino in found.inodes:
            found.violations.append(f"R2: {name!r} has the inode {attr.ino:x} of another file")
        found.inodes.add(attr.ino)
        await write_and_close(name, handle)
        mine.append(name)
        other = random.choice(mine)
        choice = random.random()
        if choice < 0.3:
            await _check(fs, parent, other, found)
        elif choice < 0.5:
            ino = (await fs.lookup(parent, other)).ino
            await write_and_close(other, await fs.open(ino, writable=True))
        elif choice < 0.8:
            await fs.unlink(parent, other)
            mine.remove(other)
            del found.files[parent, other]


async def _check(fs: FileSystem, parent: int, name: bytes, found: RolloverTrace) -> None:
    attr = await fs.find(parent, name)
    if attr is None:
        found.violations.append(f"R3: the closed file {name!r} is gone")
        return
    handle = await fs.open(attr.ino)
    if bytes(await fs.read(handle, 0, 1 << 20)) != found.files[parent, name]:
        found.violations.append(f"R3: the closed file {name!r} has another content")
    await fs.release(handle)


async def _judge(world: WholeCluster, found: RolloverTrace) -> None:
    cluster = world.connect("judge")
    async with world.filesystem(cluster, VOLUME, mode="ro") as fs:
        for parent, name in found.files:
            await _check(fs, parent, name, found)
    found.violations += [f"R4: {text}" for _, text in (await fsck(cluster, VOLUME)).problems]


# Each kind of rollover: a method, and the condition on its object under which a call counts.
ROLLOVERS: dict[str, tuple[type, str, Callable[[Any], object]]] = {
    "inode prefix": (InodeAllocator, "_use_spare", lambda _: True),
    "block of session IDs": (SessionIds, "_reserve", lambda sids: sids._end),
    "chunk segment": (SegmentStore, "_roll", lambda _: True),
    "journal segment": (JournalLog, "_remove", lambda _: True),
    "intent ring": (IntentRing, "_write", lambda ring: ring._last >= ring._size),
    "log number": (wal.WriteAheadLog, "rotate", lambda log: log.number >> wal.NUMBER_BITS),
    "table merge": (Maintenance, "_merge", lambda _: True),
    "node cache": (NodeCache, "add", lambda cache: cache.evicted),
}


def _probes(counts: Counter[str]) -> list[Wrapper]:
    def count(kind: str, real: Callable[..., Any], owner: Any, *args: Any) -> Any:
        counts[kind] += bool(ROLLOVERS[kind][2](owner))
        return real(owner, *args)

    return [(owner, name, partial(count, kind)) for kind, (owner, name, _) in ROLLOVERS.items()]


def _inodes_run_out() -> list[Wrapper]:
    def allocate(_real: Any, allocator: InodeAllocator) -> int:
        state = allocator._state
        if allocator.exhausted:
            if state.exclusive:
                raise FsError("all inode numbers of the session are used", errno.ENOSPC)
            state.lose("the session has used up its inode numbers")
        state.inodes_allocated += 1
        return ids.first_ino(state.sid) + state.inodes_allocated

    async def do_not_wait(*_: Any) -> None:
        pass

    return [(InodeAllocator, "allocate", allocate), (InodeAllocator, "wait", do_not_wait)]
