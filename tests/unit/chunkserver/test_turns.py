"""Decisions about a chunk are made under the store's lock, not before waiting for it.

A chunk's *stamp* says when a client last needed it. `put`, `touch` and `renew` raise the stamp, and
`delete` with `unwanted` spares the chunks whose stamp is newer than its own.
"""

import random
from collections import namedtuple

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from dfs.chunks import format as chunks
from dfs.chunkserver.store.records import DROP, PUT
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore
from dfs.chunkserver.store.writes import PendingRecord
from dfs.env import Env
from dfs.errors import DiskFull
from dfs.testing.clusters.chunk_cluster import SALT, SimClock
from dfs.testing.simulator.disk import SimDisk

OLD_STAMP = 10
CUTOFF = 499  # the stamp of a deletion that removes old chunks and spares new ones
NEW_STAMP = 1000
PLAIN_SIZE = 5000

# The first arguments of `SegmentStore.put`. The stamp follows them.
SampleChunk = namedtuple("SampleChunk", "id buffers size plain_size")


class Busy:
    """A store that `together` keeps locked while several calls queue for it."""

    def __init__(self):
        self.rng = random.Random(1)
        self.answers = {}

    async def open(self, store_class=SegmentStore):
        self.env = Env(SimClock(), SimDisk(self.rng), None, None, self.rng)
        self.store = await store_class.open(self.env, ChunkStoreOptions(reserve=0))
        return self.store

    def chunk(self):
        chunk_id, buffers = chunks.encode(self.rng.randbytes(PLAIN_SIZE), SALT)
        return SampleChunk(chunk_id, buffers, sum(map(len, buffers)), PLAIN_SIZE)

    async def together(self, **calls):
        """Queue the calls in order while the store is locked, and return their results."""
        answers = {}

        async def run(name, call):
            answers[name] = await call()

        async with trio.open_nursery() as nursery:
            await self.store._append_lock.acquire()
            for name, call in calls.items():
                nursery.start_soon(run, name, call)
                await wait_all_tasks_blocked()
            self.store._append_lock.release()
        return answers


@pytest.fixture
def busy():
    return Busy()


async def test_a_queued_delete_spares_chunks_that_were_touched_meanwhile(busy):
    store = await busy.open()
    wanted, forgotten = busy.chunk(), busy.chunk()
    for chunk in (wanted, forgotten):
        await store.put(*chunk, OLD_STAMP)
    ids = [wanted.id, forgotten.id]
    answers = await busy.together(
        put=lambda: store.renew(wanted.id, NEW_STAMP),
        delete=lambda: store.delete(ids, CUTOFF, unwanted=True),
    )
    assert answers["put"]
    assert [store.has(i) for i in ids] == [True, False]
    _, buffers = await store.read(wanted.id)  # and its space was not given back
    assert len(chunks.decode(b"".join(buffers), wanted.id)) == PLAIN_SIZE


class JudgesEarly(SegmentStore):
    """A mutant that checks the stamps before it waits for the lock."""

    async def _remove(self, kind, chunk_ids, stamp, goes):
        gone = {i for i in chunk_ids if goes(i, self.index.get(i))}
        return await super()._remove(kind, chunk_ids, stamp, lambda i, _: i in gone)


@pytest.mark.parametrize("store_class", [SegmentStore, JudgesEarly])
async def test_a_chunk_acknowledged_with_a_newer_stamp_is_not_deleted(busy, store_class):
    """This holds for each way to get the stamp, and for each order of the calls."""
    store = await busy.open(store_class)
    old = [busy.chunk() for _ in range(6)]
    for chunk in old:
        await store.put(*chunk, OLD_STAMP)
    ids = [chunk.id for chunk in old]
    ways = {
        "renew": lambda: store.renew(ids[0], NEW_STAMP),
        "touch": lambda: store.touch([ids[1]], NEW_STAMP),
        "put": lambda: store.put(*old[2], NEW_STAMP),
        "copy": lambda: store.put(*old[3], NEW_STAMP, copy=True),
    }
    answers = await busy.together(**ways, delete=lambda: store.delete(ids, CUTOFF, unwanted=True))
    stayed = [i for i in ids if store.has(i)]
    assert stayed == ([] if store_class is JudgesEarly else ids[:4])
    assert answers["delete"] == stayed
    assert answers["renew"]
    assert answers["touch"] == [store.has(ids[1])]
    # In the opposite order, the call after the deletion reports that it found nothing to renew.
    again = [busy.chunk() for _ in range(4)]
    for chunk in again:
        await store.put(*chunk, OLD_STAMP)
    ids = [chunk.id for chunk in again]
    answers = await busy.together(
        delete=lambda: store.delete(ids, CUTOFF, unwanted=True),
        renew=lambda: store.renew(ids[0], NEW_STAMP),
        touch=lambda: store.touch([ids[1]], NEW_STAMP),
        put=lambda: store.put(*again[2], NEW_STAMP),
        copy=lambda: store.put(*again[3], NEW_STAMP, copy=True),
    )
    assert answers == {"delete": [], "renew": False, "touch": [False], "put": True, "copy": True}
    assert [store.has(i) for i in ids] == [False, False, True, True]


async def test_a_stamp_outlives_the_copy_that_was_bad(busy):
    """A client relies on the stamp, and the replacement may come from a server that missed it."""
    store = await busy.open()
    chunk, other = busy.chunk(), busy.chunk()
    for bad in (chunk, other):
        await store.put(*bad, OLD_STAMP)
        await store.touch([bad.id], NEW_STAMP)
        await store.quarantine_chunk(bad.id, "rotten")
    store = await SegmentStore.open(busy.env)
    assert await store.delete([chunk.id], CUTOFF, unwanted=True) == [chunk.id]
    assert await store.put(*chunk, 20, copy=True)
    assert store.index.get(chunk.id).stamp == NEW_STAMP
    await store.delete([other.id], NEW_STAMP + 1, unwanted=True)
    assert not await store.put(*other, 20, copy=True)


async def test_a_drop_checks_each_copy_under_the_lock(busy):
    store = await busy.open()
    counted, other = busy.chunk(), busy.chunk()
    for chunk in (counted, other):
        await store.put(*chunk, OLD_STAMP)
    ids = [counted.id, other.id]
    answers = await busy.together(
        touch=lambda: store.touch(ids[:1], 20),
        drop=lambda: store.drop(ids, lambda _, now: now.stamp == OLD_STAMP),
    )
    assert answers == {"touch": [True], "drop": [other.id]}
    assert [store.has(i) for i in ids] == [True, False]


async def test_a_copy_of_garbage_is_not_stored_after_the_verdict(busy):
    store = await busy.open()
    copy, new = busy.chunk(), busy.chunk()
    answers = await busy.together(
        delete=lambda: store.delete([copy.id, new.id], 100),
        copy=lambda: store.put(*copy, 50, copy=True),
        put=lambda: store.put(*new, 50),  # a put by a client, which needs the chunk again
    )
    assert answers["copy"] is False
    assert [store.has(c.id) for c in (copy, new)] == [False, True]


async def test_a_bad_copy_that_is_replaced_meanwhile_is_not_dropped_for_the_old_one(busy):
    store = await busy.open()
    chunk = busy.chunk()
    await store.put(*chunk, OLD_STAMP)

    async with trio.open_nursery() as nursery, store._append_lock:
        nursery.start_soon(store.quarantine_chunk, chunk.id, "rotten")
        await trio.sleep(1)  # it has listed the copy
        await store._write([PendingRecord(DROP, chunk.id, 0, 0)])
        chunk_id, buffers, size, plain = chunk
        await store._write([PendingRecord(PUT, chunk_id, plain, 20, buffers, size)])
    assert store.has(chunk.id)


async def test_a_touch_does_not_vouch_for_a_put_that_its_sync_missed(busy, monkeypatch):
    store = await busy.open()
    chunk = busy.chunk()
    real = store.sync

    async def sync():
        await real()
        monkeypatch.setattr(store, "sync", real)
        await store.put(*chunk, OLD_STAMP)  # is not durable yet

    monkeypatch.setattr(store, "sync", sync)
    assert await store.touch([chunk.id], 20) == [False]
    assert await store.touch([chunk.id], 20) == [True]


async def test_a_chunk_cannot_be_renewed_while_its_deletion_waits_for_space(busy, monkeypatch):
    store = await busy.open()
    chunk = busy.chunk()
    await store.put(*chunk, OLD_STAMP)
    write, refused = store._write, []

    async def full_once(writes):
        if writes[0].kind != PUT and not refused:
            refused.append(store._append_lock.locked())
            raise DiskFull("no space for a tombstone")
        return await write(writes)

    monkeypatch.setattr(store, "_write", full_once)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.delete, [chunk.id], 100)
        await wait_all_tasks_blocked()
        assert not await store.renew(chunk.id, NEW_STAMP)
    assert refused == [True]
    assert not store.has(chunk.id)
