"""Stores under load lose power again and again: acknowledged writes survive, batches are whole.

Each writer owns keys and writes ever higher numbers to all of them in one batch; so after any
crash its keys must be equal (atomic) and at least what was acknowledged (durable).  Every other writer's
values expire one day, and readers hold snapshots while tables come and go.  Now and then a sync
fails once: the store ends, and the next process finds in its cache what may not be on the disk.
"""

from random import Random

import pytest
import trio
import trio.lowlevel

from dfs.base.clock import SystemClock
from dfs.disk.groupsync import GroupSync
from dfs.env import Env
from dfs.errors import StoreFailed
from dfs.metadata.store import manifest, wal
from dfs.metadata.store.engine import Store
from dfs.metadata.store.options import LsmOptions
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.processes import SimProcesses
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation
from tests.support.plugins.tiers import tiered

OPTIONS = LsmOptions(memtable_bytes=6000, block_bytes=400, table_bytes=2000, fanout=2, max_runs=8)
WRITERS = 4


class Writer:
    def __init__(self, number, random):
        self.keys = [b"%d-%d" % (number, i) for i in range(random.randrange(1, 5))]
        self.random = random
        self.expires = (1 << 40,) if number % 2 else ()
        self.sent = self.acked = 0

    async def run(self, store):
        while True:
            self.sent += 1
            value = b"%d" % self.sent
            filler = (b"f%d" % self.random.randrange(99), self.random.randbytes(50))
            await store.batch([(k, value, *self.expires) for k in self.keys] + [filler])
            self.acked = self.sent
            await trio.sleep(self.random.random() * 0.004)

    def check(self, store):
        values = {store.get(k) for k in self.keys}
        assert len(values) == 1, f"a batch was torn: {values}"
        value = int(values.pop() or 0)
        assert self.acked <= value <= self.sent, "an acknowledged write is lost"
        self.sent = self.acked = value


async def read_snapshots(store, random):
    """A snapshot does not change during flushes and merges."""
    while True:
        with store.snapshot() as snapshot:
            then = dict(store.scan(b"", limit=10**6))
            iterator = snapshot.iterate()
            for key, value in zip(sorted(then), iterator, strict=False):
                assert value == (key, then[key]), "a snapshot changed"
                await trio.sleep(random.random() * 0.002)
            assert next(iterator, None) is None
        await trio.sleep(0.001)  # the store may be empty


async def reopen(env):
    """A store whose disk may fail one sync of its start: then another process starts."""
    try:
        return await Store.open(env, options=OPTIONS)
    except StoreFailed:
        env.disk.kill()
        return await Store.open(env, options=OPTIONS)


async def live(store, writers, random):
    """Work until the power fails, or the process ends: killed, or because a sync failed."""
    disk = store._state.env.disk
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.run)
            nursery.start_soon(read_snapshots, store, random)
            for writer in writers:
                nursery.start_soon(writer.run, store)
            await trio.sleep(random.random() * 0.25)
            disk.crash() if random.random() < 0.85 else disk.kill()
            nursery.cancel_scope.cancel()
    except* StoreFailed:
        assert store.failed
        disk.kill()


async def lives(seed, crashes=8, *, syncs=None):
    """One store through several power losses, kills and failed syncs; `syncs`: which one fails."""
    random = Random(seed)
    disk = SimDisk(random, sync_delay=0.003)
    disk.fail_sync = syncs or 0
    writers = [Writer(i, Random(random.random())) for i in range(WRITERS)]
    total = 0
    for _ in range(crashes):
        env = Env(SystemClock(), disk, None, SimProcesses(random, delay=0.02), random)
        store = await reopen(env)
        for writer in writers:
            writer.check(store)
        if syncs is None and random.random() < 0.5:
            disk.fail_sync = disk.syncs + random.randrange(1, 80)
        await live(store, writers, random)
        total += store.statistics()["flushes"]
        if random.random() < 0.3:  # power fails while it starts
            with trio.move_on_after(random.random() * 0.01):
                await reopen(env)
            disk.crash()
    assert total > 0
    return sum(w.acked for w in writers)


@pytest.mark.parametrize("seed", tiered(range(8), default=2))
async def test_acknowledged_writes_survive(seed):
    assert await lives(seed) > 50


@pytest.mark.slow
@pytest.mark.sweep([100])
async def test_acknowledged_writes_survive_many_crashes(seed):
    await lives(seed, crashes=25)


# Mutants: each breaks one rule of durability on purpose, and the check above must notice.


async def _no_sync(self, *, turn=True):
    await trio.lowlevel.checkpoint()


def _careless_manifest(disk, prefix, value):
    disk.open(f"{prefix}/MANIFEST", create=True, truncate=True).append([manifest.encode(value)])


def _no_sync_dir(self, name=""):
    pass


def _cut_nothing(disk, prefix, first, last):
    return 0


async def _sync_joins_the_running_one(self, *, turn=True):
    """A waiter that joins a sync which began before it wrote."""
    if isinstance(self._running, trio.Event):
        await self._running.wait()
        return
    self._running = trio.Event()
    await self._disk.run(self._file().fdatasync)
    self._running.set()
    self._running = False


MUTANTS = {
    "batch returns before the sync": (wal.WriteAheadLog, "sync", _no_sync),
    "manifest is written in place": (manifest, "write", _careless_manifest),
    "directories are never synced": (SimDisk, "sync_dir", _no_sync_dir),
    "a torn tail stays in the log": (wal, "cut", _cut_nothing),
    "waiters join a running sync": (GroupSync, "sync", _sync_joins_the_running_one),
}
PINS = {
    "batch returns before the sync": (0, "an acknowledged write is lost"),
    "manifest is written in place": (0, "MANIFEST is truncated"),
    "directories are never synced": (3, "an acknowledged write is lost"),
    "a torn tail stays in the log": (11, "an acknowledged write is lost"),
    "waiters join a running sync": (0, "an acknowledged write is lost"),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("name", MUTANTS)
def test_mutants_are_caught(name, monkeypatch):
    monkeypatch.setattr(*MUTANTS[name])
    expect_violation(lambda seed: run_seeded(lives, seed, seed=seed), *PINS[name])
