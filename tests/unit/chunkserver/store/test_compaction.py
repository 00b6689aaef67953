"""Compaction frees the space of deleted chunks, and a restart at any point is safe.

A segment is an append-only file of records. With `SMALL`, it holds three chunks of the default size
of `Kit.put`. `worker.empty(n)` copies the needed records out of segment n and removes it. The last
argument of `delete` and `touch` is a *stamp*, the time of the operation; puts have 10 by default.
"""

import itertools
import random

import pytest

from dfs.chunks import format as chunks
from dfs.chunkserver.store import records, recovery
from dfs.chunkserver.store.compaction import FEW, MAX_DEAD_SHARE, PART, Compaction, emptiest, parts
from dfs.chunkserver.store.ledger import SegmentLedger
from dfs.chunkserver.store.records import PUT, TOMBSTONE, Hole, SegmentRecord
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentSpace, SegmentStore
from dfs.env import Env
from dfs.testing.clusters.chunk_cluster import SALT, SimClock
from dfs.testing.simulator.disk import SimDisk

SMALL = ChunkStoreOptions(segment_size=100_000, reserve=0, least_dead=10_000)


class Kit:
    """A store, its compaction and its expected contents."""

    def __init__(self, options=SMALL):
        self.rng = random.Random(3)
        self.env = Env(SimClock(), SimDisk(self.rng), None, None, self.rng)
        self.options = options
        self.data = {}
        self.bad = []

    async def open(self):
        self.store = await SegmentStore.open(self.env, self.options)
        self.worker = Compaction(self.env, self.store, self.found_bad)
        return self.store

    async def found_bad(self, chunk_id, reason):
        self.bad.append((chunk_id, reason))
        await self.store.quarantine_chunk(chunk_id, reason)

    async def put(self, size=30_000, data=None, stamp=10):
        data = data or self.rng.randbytes(size)
        chunk_id, buffers = chunks.encode(data, SALT)
        assert await self.store.put(chunk_id, buffers, sum(map(len, buffers)), len(data), stamp)
        self.data[chunk_id] = data
        return chunk_id

    async def check(self, ids):
        assert list(self.store.index) == sorted(ids)
        for chunk_id in ids:
            _, buffers = await self.store.read(chunk_id)
            assert chunks.decode(b"".join(buffers), chunk_id) == self.data[chunk_id]

    async def taken(self):
        return sum(s.taken for s in await self.store.space())


@pytest.mark.full
@pytest.mark.parametrize("size", [1000, 5000, 20_000, 64 << 10, 300_000])
async def test_disk_usage_follows_the_live_data(size):
    """This holds for any deletions in any order, without new writes."""
    kit = Kit(ChunkStoreOptions(segment_size=2 << 20, reserve=0, least_dead=100_000))
    store = await kit.open()
    ids = [await kit.put(size, stamp=n) for n in range(max(60, (6 << 20) // size))]
    kit.rng.shuffle(ids)
    bound = 1.1 if size > 64 << 10 else 1.25
    for share in (0.7, 0.5, 0.1):
        left = int(len(kit.data) * share)
        await store.delete(ids[left:], 1 << 62)
        del ids[left:]
        await kit.worker.run_once()
        live = sum(s.live for s in await store.space())
        assert await kit.taken() <= bound * live + kit.options.least_dead
    await kit.check(ids)
    stamps = {i: store.index.get(i).stamp for i in ids}
    kit.env.disk.crash()
    store = await kit.open()
    await kit.check(ids)
    assert {i: store.index.get(i).stamp for i in ids} == stamps


async def test_nothing_is_written_while_little_is_dead():
    kit = Kit()
    store = await kit.open()
    ids = [await kit.put(2000) for _ in range(400)]
    await store.delete(ids[::9], 99)  # 11 %
    assert await kit.worker.run_once() == 0
    assert store.statistics()["moved_bytes"] == 0


async def test_a_disk_past_its_first_level_is_compacted_earlier():
    kit = Kit()
    store = await kit.open()
    ids = [await kit.put(2000) for _ in range(400)]
    await store.delete(ids[::7], 99)
    taken = await kit.taken()
    kit.env.disk.capacity = taken + 130_000
    assert await kit.worker.run_once() > 0
    assert await kit.taken() < taken - 50_000
    await kit.check([i for i in ids if i not in ids[::7]])


async def test_removing_a_segment_rewrites_its_stamps_and_tombstones():
    kit = Kit()
    store = await kit.open()
    first = [await kit.put() for _ in range(3)]  # segment 1
    second = [await kit.put() for _ in range(2)]
    await store.touch(first[:1], 77)
    await store.delete(first[1:2], 99)
    second.append(await kit.put())
    kept = await kit.put()
    assert sorted(store._segments) == [1, 2, 3]
    await store.delete(second, 99)  # segment 2 is idle, but its records about segment 1 are needed
    assert sorted(store._segments) == [1, 2, 3]
    assert await kit.worker.empty(2)
    for _ in range(2):
        assert sorted(store._segments) == [1, 3]
        await kit.check([first[0], first[2], kept])
        assert store.index.get(first[0]).stamp == 77
        kit.env.disk.crash()
        store = await kit.open()


@pytest.mark.parametrize("mutant", [False, True])
async def test_an_old_copy_stays_deleted_when_the_newer_copy_is_deleted(mutant, monkeypatch):
    """The tombstone of a chunk that was put again is not needed until the next deletion."""
    if mutant:
        monkeypatch.setattr(SegmentLedger, "note_dead_put", lambda *_: None)
    kit = Kit()
    store = await kit.open()
    chunk_id, *kept = [await kit.put() for _ in range(3)]  # segment 1
    kept += [await kit.put() for _ in range(2)]
    await store.delete([chunk_id], 99)  # in segment 2
    kept += [await kit.put()]
    await kit.put(data=kit.data[chunk_id])  # in segment 3
    assert await kit.worker.empty(2)
    await store.delete([chunk_id], 99)
    for number in sorted(store._segments)[1:]:
        assert await kit.worker.empty(number)
    assert 1 in store._segments
    kit.env.disk.crash()
    await kit.open()
    assert kit.store.has(chunk_id) == mutant
    if not mutant:
        await kit.check(kept)


@pytest.mark.parametrize("mutant", [False, True])
@pytest.mark.parametrize("torn", [[0], [1], [2], [1, 2]])
async def test_a_torn_copy_gives_way_to_the_older_one(torn, mutant, monkeypatch):
    """The power fails during compaction, while the source segment still exists."""
    if mutant:
        monkeypatch.setattr(recovery, "_newest_good_copy", lambda *_: None)
    kit = Kit()
    store = await kit.open()
    ids = [await kit.put(stamp=n) for n in range(3)]
    ids.append(await kit.put())
    await store.sync()
    written = next(parts(await store.log_of(1), PART))
    assert await kit.worker._copy(1, written)
    await store.touch(ids[1:2], 99)
    for n in torn:
        entry = store.index.get(ids[n])
        assert entry.segment > 1
        kit.env.disk.flip(f"segments/{entry.segment:08d}.seg", entry.offset + 5000)
    for _ in range(2):
        store = await kit.open()
        if mutant:
            assert store.recovery.suspects or not store.has(ids[2])
            return
        assert (store.recovery.suspects, store.recovery.errors) == ([], [])
        await kit.check(ids)
        assert [store.index.get(i).stamp for i in ids] == [0, 99, 2, 10]
        assert {store.index.get(ids[n]).segment for n in torn} == {1}
    await kit.worker.empty(1)
    assert 1 not in store._segments
    kit.env.disk.crash()
    await kit.open()
    await kit.check(ids)


async def test_a_corrupt_copy_is_reported_and_not_copied():
    kit = Kit()
    store = await kit.open()
    ids = [await kit.put() for _ in range(3)]
    await kit.put()
    await store.delete(ids[:1], 99)
    kit.env.disk.flip("segments/00000001.seg", store.index.get(ids[1]).offset + 9000)
    await kit.worker.empty(1)
    assert [i for i, _ in kit.bad] == [ids[1]]
    assert 1 not in store._segments
    assert store.quarantine.ids == {ids[1]}
    assert store.has(ids[2])


async def test_a_chunk_stays_available_during_compaction():
    """A touch that waits for its sync meanwhile, and a read that meets the hole."""
    kit = Kit()
    store = await kit.open()
    ids = [await kit.put() for _ in range(3)]
    await kit.put()
    sync, run = store.sync, kit.env.disk.run

    async def meanwhile():
        store.sync = sync
        await kit.worker.empty(1)

    async def slow_sync():
        await meanwhile()
        await sync()

    store.sync = slow_sync
    assert await store.touch(ids, 99) == [True] * 3
    assert 1 not in store._segments
    number = store.index.get(ids[0]).segment

    async def slow_run(fn, *args):
        kit.env.disk.run = run
        await kit.worker.empty(number)
        return await run(fn, *args)

    kit.env.disk.run = slow_run
    await kit.check(sorted(store.index))
    assert number not in store._segments


def test_the_emptiest_segment_is_compacted_first():
    # The fields are the segment's number, its allocated bytes and its live bytes.
    full, half, new = SegmentSpace(1, 100, 95), SegmentSpace(2, 100, 50), SegmentSpace(3, 9, 0)
    assert emptiest([full, half, new], MAX_DEAD_SHARE, 1) == half
    assert emptiest([full, half, new], MAX_DEAD_SHARE, 100) is None  # not worth it
    assert emptiest([full, half, *[full] * 4, new], MAX_DEAD_SHARE, 1) is None  # too little of all
    assert (
        emptiest([full, SegmentSpace(3, 90, 0)], MAX_DEAD_SHARE, 1).number == 3
    )  # but the newest is last
    assert emptiest([], MAX_DEAD_SHARE, 0) is None


async def test_nearly_empty_segments_do_not_accumulate():
    kit = Kit(ChunkStoreOptions(segment_size=100_000, reserve=0))
    store = await kit.open()
    kept = []
    for _ in range(60):
        kept.append(await kit.put(500))
        await store.delete([await kit.put(30_000) for _ in range(3)], 99)
        if len(kept) % 10 == 0:
            await kit.worker.run_once()
            assert len(store._segments) <= FEW + 1
    await kit.check(kept)
    assert store.statistics()["moved_bytes"] < 100_000


def test_holes_are_whole_pages_between_needed_records():
    def record(kind, at, end):
        return SegmentRecord(kind, at, bytes(32), end - at - records.RECORD_HEADER, 0, 0)

    ends = [36, 3000, 9000, 9060, 20_000, 28_000, 40_000]
    written = [record(PUT, a, b) for a, b in itertools.pairwise(ends)]
    for needed, holes in (
        ([True] * 6, []),
        ([False] * 6, [(4096, 36864)]),
        ([True, False, True, True, False, False], [(4096, 8192), (20480, 36864)]),
        ([True, False, False, False, False, True], [(4096, 24576)]),
        ([True, False, False, False, True, True], [(4096, 16384)]),
    ):
        flags = iter(needed)
        assert records.holes(written, lambda _, f=flags: next(f)) == [Hole(*h) for h in holes]


def test_parts_are_bounded_and_cover_all_records():
    written = [SegmentRecord(TOMBSTONE, n, bytes(32), n % 5 << 20, n, n) for n in range(2500)]
    found = list(parts(b"".join(records.entry(*r) for r in written), PART))
    assert [r for part in found for r in part] == written
    assert max(map(len, found)) <= 1000
    assert max(sum(r.size for r in part) for part in found) <= PART + (4 << 20)
