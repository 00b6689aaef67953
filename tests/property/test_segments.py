"""The segment store against a dict: power losses, torn writes, lost hints, and compaction meanwhile."""

import random
from contextvars import ContextVar

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.chunks import format as chunks
from dfs.chunkserver.store import writes
from dfs.chunkserver.store.compaction import Compaction
from dfs.chunkserver.store.records import TOMBSTONE
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore, allocate_record
from dfs.env import Env
from dfs.errors import StoreFailed
from dfs.testing.clusters.chunk_cluster import SALT, SimClock
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation

OPS = ("put", "put", "put", "put", "sync", "touch", "delete", "delete", "drop")
RARE = ("compact", "crash", "reopen", "unhinted")
BLOBS = [random.Random(i).randbytes(900 * (i + 1)) for i in range(10)]
CHUNKS = [chunks.encode(b, SALT) for b in BLOBS]
OPTIONS = ChunkStoreOptions(
    segment_size=20_000, reserve=0, hint_every=10_000, inline=3000, least_dead=2000, records=30
)


class Model:
    """A store, its expected contents, and its running compaction."""

    def __init__(self, seed, store_class=SegmentStore):
        self.rng = random.Random(seed)
        self.env = Env(SimClock(), SimDisk(self.rng), None, None, self.rng)
        self.store_class = store_class
        self.held = {}  # index of the blob -> stamp; as seen,
        self.sure = {}  # and as synced
        self.stamp = 1000
        self.compaction = trio.CancelScope()
        self.ended = trio.Event()  # the last compaction
        self.ended.set()
        self.moved = 0
        self.crashed = False  # records and holes may be torn for good

    async def open(self):
        self.store = await self.store_class.open(self.env, OPTIONS)
        return self.store

    async def compact(self):
        async def bad(chunk_id, reason):
            raise AssertionError(f"{chunk_id.hex()}: {reason}")

        worker = Compaction(self.env, self.store, bad, part=5000)
        worker._swept = dict.fromkeys(self.store._segments, self.rng.choice((0, 1 << 30)))
        done = self.ended = trio.Event()
        life = self.env.disk.generation
        try:
            with self.compaction:
                await worker.run_once()
        except StoreFailed:
            assert life != self.env.disk.generation  # the power went
        done.set()

    async def run(self, steps):
        await self.open()
        async with trio.open_nursery() as nursery:
            for op, i in steps:
                self.stamp += 1
                if op == "compact":
                    self.stop()
                    await self.ended.wait()
                    nursery.start_soon(self.compact)
                    await trio.sleep(self.rng.random() * self.rng.choice((0.001, 0.01, 0.1)))
                    if self.rng.random() < 0.3:
                        await self.crash(i)
                else:
                    await getattr(self, op)(i)
                await self.check()
        await self.check()

    def stop(self):
        self.compaction.cancel()
        self.compaction = trio.CancelScope()

    async def check(self):
        for n in self.held:
            _, parts = await self.store.read(CHUNKS[n][0])
            assert chunks.decode(b"".join(parts), CHUNKS[n][0]) == BLOBS[n]

    async def put(self, i):
        chunk_id, buffers = CHUNKS[i]
        size = sum(map(len, buffers))
        pages = None
        if self.rng.random() < 0.3:
            pages, chunk = allocate_record(size)
            chunk[:] = b"".join(buffers)
        new = await self.store.put(chunk_id, buffers, size, len(BLOBS[i]), self.stamp, pages=pages)
        assert new == (i not in self.held)
        self.held[i] = self.stamp

    async def sync(self, _):
        await self.store.sync()
        self.sure = dict(self.held)

    async def touch(self, i):
        assert await self.store.touch([CHUNKS[i][0]], self.stamp) == [i in self.held]
        if i in self.held:
            self.held[i] = self.stamp
        self.sure = dict(self.held)

    async def delete(self, i):
        assert await self.store.delete([CHUNKS[i][0]], self.stamp) == []
        self.held.pop(i, None)
        self.sure = dict(self.held)

    async def drop(self, i):
        assert await self.store.drop([CHUNKS[i][0]]) == [CHUNKS[i][0]] * (i in self.held)
        if i in self.held:
            del self.held[i]
            self.sure = dict(self.held)

    async def reopen(self, _):
        self.stop()
        await self.ended.wait()
        await self.store.close()
        self.moved += self.store.statistics()["moved_bytes"]
        await self.open()
        self.sure = dict(self.held)
        assert not self.store.recovery.errors, self.store.recovery.errors
        self.same()

    async def unhinted(self, _):
        """A scan of the segments agrees with their hints."""
        self.stop()
        await self.ended.wait()
        await self.store.close()
        for name in self.env.disk.listdir("segments"):
            if name.endswith(".hint") and self.rng.random() < 0.5:
                self.env.disk.unlink(f"segments/{name}")
        self.env.disk.sync_dir("segments")
        await self.open()
        assert self.crashed or not self.store.recovery.errors
        self.same()

    async def crash(self, _):
        self.stop()
        self.env.disk.crash()
        self.ended.set()
        store = await self.open()
        self.crashed = True
        for suspect, reason in store.recovery.suspects:
            await store.quarantine_chunk(suspect, reason)
        self.same()

    def same(self):
        """After a start, all durable chunks exist and no deleted chunk does."""
        entries = {n: self.store.index.get(c) for n, (c, _) in enumerate(CHUNKS)}
        found = {n: e.stamp for n, e in entries.items() if e is not None}
        assert set(self.sure) <= set(found) <= set(self.held)
        for n in self.sure:
            assert found[n] >= self.sure[n]
        self.held = found
        self.sure = dict(found)  # a recovered store is durable: it was read from the disk


def play(seed, steps, store_class=SegmentStore):
    model = Model(seed, store_class)
    run_seeded(model.run, steps, seed=seed)
    return model


@settings(max_examples=60)
@given(
    steps=st.lists(st.tuples(st.sampled_from(OPS + RARE), st.integers(0, 9)), max_size=60),
    seed=st.integers(0, 1000),
)
def test_the_store_is_a_dict_that_survives_power_loss(steps, seed):
    """Synced chunks exist, unsynced ones are whole or absent, and deleted ones stay deleted."""
    play(seed, steps)


def walk(seed):
    rng = random.Random(seed)
    return [(rng.choice(OPS * 2 + RARE), rng.randrange(10)) for _ in range(150)]


@pytest.mark.full
def test_the_store_matches_a_dict_in_long_runs():
    assert sum(play(seed, walk(seed)).moved for seed in range(20))


CARELESS = ContextVar("careless", default=False)  # whether syncs are left out in this task


def without_sync(method):
    """A mutant of a method that treats unsynced writes as durable."""

    async def changed(self, *args):
        token = CARELESS.set(True)
        try:
            return await method(self, *args)
        finally:
            CARELESS.reset(token)

    return changed


def only_chunks(again):
    """Rewrite the live chunks, but no tombstones."""
    return lambda write, ledger: again(write, ledger) if write.kind != TOMBSTONE else None


MUTANTS = {
    "unlinks what is not durable elsewhere": (SegmentStore, "reap", without_sync),
    "frees what is not durable elsewhere": (Compaction, "_free", without_sync),
    "forgets tombstones": (writes, "_resolve_moved", only_chunks),
}


PINS = {
    "unlinks what is not durable elsewhere": (5, "assert found[n] >= self.sure[n]"),
    "frees what is not durable elsewhere": (99, "Corrupt: not a chunk header"),
    "forgets tombstones": (2, "assert set(self.sure) <= set(found)"),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutants_are_caught(mutant, monkeypatch):
    sync = SegmentStore.sync

    async def sync_if_careful(store):
        if not CARELESS.get():
            await sync(store)

    monkeypatch.setattr(SegmentStore, "sync", sync_if_careful)
    where, name, change = MUTANTS[mutant]
    monkeypatch.setattr(where, name, change(getattr(where, name)))
    expect_violation(lambda seed: play(seed, walk(seed)), *PINS[mutant])
