"""Clients remove and replace files that clients on other machines have open.

Three clients share one directory, and one of them is read-only.  Meanwhile, nodes lose power, the
network is partitioned, and clients die with open files.

    O1  An open file keeps its content, whatever happens to its name.  A read never returns ESTALE,
        and returns EIO only after the session was lost.
    O2  When all files are closed or their clients are dead, nothing of the removed files remains.

The timeout for dead clients is shortened, to keep a run short.
"""

import errno
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from random import Random
from typing import Any

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data import orphans
from dfs.client.filesystem import FileSystem
from dfs.client.fsck import fsck
from dfs.errors import DfsError, FsError
from dfs.metadata.leader.clients import open_orphans
from dfs.metadata.leader.clients.open_orphans import OpenOrphanReports, OrphanUsage
from dfs.metadata.leader.leases import recall
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume import items

NAME = "orphans"
VOLUME = "v"
SECONDS = 40.0  # virtual, with faults
DEAD_AFTER = 20.0  # virtual, after which a client counts as dead
SETTLE = 75.0  # virtual, without faults
NAMES = [b"%d" % n for n in range(4)]

MUTANTS = {
    "deaf": "the leader lets orphans be purged before every session has seen their removal",
    "trusting": "a new leader does not wait until the sessions have reported their open files",
    "silent": "clients do not report their open files",
}


class _Found:
    """The violations of one run, and counts of what it tried."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.outlived = 0  # reads of files that had lost their names


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> _Found:
    """Run one seed and return its trace."""
    found = _Found()
    with _hurried(), _broken(mutant):
        run_scenario(_main, seed, found, seed=seed)
    return found


async def _main(seed: int, found: _Found) -> None:
    random = Random(seed)
    async with make_whole_cluster(random) as world:
        await world.create_volume(VOLUME)
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                for i, mode in enumerate(("rw", "rw", "ro")):
                    nursery.start_soon(_client, world, f"client{i}", mode, found)
                nursery.start_soon(_weather, world)
        world.network.heal()
        for machine in world.machines:
            if not machine.up:
                await machine.start()
        await _judge(world, found)


async def _weather(world: WholeCluster) -> None:
    random = world.random
    network = world.network
    while True:
        await trio.sleep(random.uniform(1, 6))
        if random.random() < 0.6:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0.1, 4))
            await machine.start()
        else:
            network.isolate(f"client{random.randrange(3)}")
            await trio.sleep(random.uniform(0.1, 6))
            network.heal()


async def _client(world: WholeCluster, name: str, mode: str, found: _Found) -> None:
    """Run the workload, die with open files, and start again."""
    random = Random(world.random.random())
    while True:
        with trio.move_on_after(random.uniform(10, 40)), suppress(DfsError):
            async with (
                world.filesystem(world.connect(name), VOLUME, mode=mode) as fs,
                trio.open_nursery() as nursery,
            ):
                for _ in range(3):
                    nursery.start_soon(_read, fs, name, random, found)
                while True:
                    await trio.sleep(random.uniform(0, 0.5))
                    with suppress(FsError):
                        await _change(fs, random)
        world.network.endpoint(name).close()
        await trio.sleep(random.uniform(0.1, 3))


async def _change(fs: FileSystem, random: Random) -> None:
    """Replace a file by another one, or remove it."""
    if fs.read_only:
        return
    name = random.choice(NAMES)
    if random.random() < 0.4:
        await fs.unlink(ROOT_INO, name)
        return
    new = b"new-%d" % await fs.session.allocate_ino()
    _, handle = await fs.create(ROOT_INO, new, 0o644)
    await fs.write(handle, 0, new * random.randint(1, 100))
    await fs.flush(handle)
    await fs.release(handle)
    await fs.rename(ROOT_INO, new, ROOT_INO, name)


async def _read(fs: FileSystem, who: str, random: Random, found: _Found) -> None:
    """Open a file and check its content repeatedly until it is closed."""
    while True:
        await trio.sleep(random.uniform(0, 1))
        try:
            ino = (await fs.lookup(ROOT_INO, random.choice(NAMES))).ino
            handle = await fs.open(ino)
        except FsError:
            continue
        session = fs.session.generation
        content = b""
        until = trio.current_time() + 12 * random.random()
        while trio.current_time() < until and session == fs.session.generation:
            try:
                seen = bytes(await fs.read(handle, 0, 1 << 20))
            except FsError as e:
                gone = e.errno == errno.ESTALE or "was removed" in str(e)
                if gone and session == fs.session.generation:
                    found.violations.append(f"O1: {who} has inode {ino:x} open: {e}")
                    break
                continue
            content = content or seen
            if seen != content:
                found.violations.append(f"O1: {who} read other bytes of inode {ino:x} than before")
                break
            found.outlived += fs.is_orphan(ino)
            await trio.sleep(random.uniform(0, 2))
        with suppress(FsError):
            await fs.release(handle)


async def _judge(world: WholeCluster, found: _Found) -> None:
    cluster = world.connect("judge")
    try:
        async with world.filesystem(cluster, VOLUME) as fs:
            await trio.sleep(SETTLE)
            await fs.session.refresh()
            group = items.group(items.ADMIN_INO, items.ORPHAN)
            left = await fs.session.read(lambda txn: len(txn.scan(group)))
            if left:
                found.violations.append(f"O2: {left} files without a name are left")
        report = await fsck(cluster, VOLUME)
        found.violations += [f"{invariant}: {text}" for invariant, text in report.problems]
    except DfsError as e:
        found.violations.append(f"liveness: after the faults the volume is not usable: {e}")


# ----------------------------------------------------------------------------------------- mutants


@contextmanager
def _exchanged(where: Any, name: str, value: Any) -> Iterator[None]:
    kept = getattr(where, name)
    setattr(where, name, value)
    try:
        yield
    finally:
        setattr(where, name, kept)


@contextmanager
def _hurried() -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(_exchanged(open_orphans, "REPORT_TIMEOUT", DEAD_AFTER))
        stack.enter_context(_exchanged(recall, "REPORT_TIMEOUT", DEAD_AFTER))
        stack.enter_context(_exchanged(orphans, "INTERVAL", 5.0))
        stack.enter_context(_exchanged(orphans, "BATCH_DELAY", 0.1))
        yield


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    judge = OpenOrphanReports.usage

    def deaf(self: OpenOrphanReports, _seq: int, *args: Any) -> OrphanUsage:
        return judge(self, 0, *args)

    def trusting(self: OpenOrphanReports, seq: int, sessions: Any, silence: Any) -> OrphanUsage:
        return judge(self, seq, [s for s in sessions if s.sid in self._reports], silence)

    with ExitStack() as stack:
        if mutant == "deaf":
            stack.enter_context(_exchanged(OpenOrphanReports, "usage", deaf))
        elif mutant == "trusting":
            stack.enter_context(_exchanged(OpenOrphanReports, "usage", trusting))
        elif mutant == "silent":
            stack.enter_context(_exchanged(FileSystem, "_open_orphans", lambda _: ()))
        yield
