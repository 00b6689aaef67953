"""What keeps a large store fast: packed indexes, their budget, nested merges and bounded pages."""

import gc
import tracemalloc
from dataclasses import replace
from itertools import product
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.env import Env
from dfs.errors import Corrupt
from dfs.metadata.store.engine import Store
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.store.policy import full_level
from dfs.metadata.store.tables.block_index import TableIndex
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.processes import SimProcesses

OPTIONS = LsmOptions(block_bytes=100, table_bytes=20_000, compression=0)


async def filled(rows, options=OPTIONS, seed=1):
    random = Random(seed)
    env = Env(SystemClock(), SimDisk(random), None, SimProcesses(random), random)
    store = await Store.open(env, options=options)
    await store.batch(list(rows.items()))
    await store.compact()
    return env, store


def hashed_rows(count, seed=1):
    random = Random(seed)
    return {b"b" + random.randbytes(32): bytes(70) for _ in range(count)}


def test_index_of_hashes_takes_twelve_bytes_a_block():
    tracemalloc.start()
    index = TableIndex(sorted(hashed_rows(2000)), list(range(2001)))
    gc.collect()  # This empties the interpreter's free lists.
    traced, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 0.9 * traced < index.size < 12.5 * 2000


@pytest.mark.parametrize("cache", [0, 1 << 20])
@pytest.mark.parametrize("block", [1, 70, 150, 400])
async def test_keys_that_share_prefixes_are_found_across_block_borders(block, cache):
    random = Random(block)
    heads = [bytes([a]) + bytes(n) for a in range(8) for n in (0, 6, 7)]
    keys = sorted({b"".join(x) for x in product(heads, *[(b"", b"\0", b"a", b"\xff")] * 2)})
    rows = {key: key for key in keys if random.random() < 0.6}
    _, store = await filled(rows, replace(OPTIONS, block_bytes=block, cache_bytes=cache))
    for after, end in zip(keys, keys[5:], strict=False):
        assert store.scan(b"", after, end=end) == [(k, k) for k in rows if after < k < end]
    assert store.get_many(keys) == [rows.get(key) for key in keys]


async def test_bad_block_does_not_hide_an_earlier_key_with_its_prefix():
    rows = dict.fromkeys([b"a", b"prefixed-1", b"prefixed-2", b"z"], bytes(30))
    env, store = await filled(rows)
    (table,) = store._state.runs[0].tables
    env.disk.open(f"lsm/{table.meta.name}").pwrite(b"damage", table.load().offsets[1] + 9)
    assert store.get(b"prefixed-1") == bytes(30)
    assert len(store.scan(b"", end=b"prefixed-2")) == 2
    with pytest.raises(Corrupt):
        store.get(b"prefixed-2")
    assert store.lost() == [(b"prefixed-2", b"z\0", table.meta.name)]


async def test_need_is_known_before_any_read_and_filters_outlast_indexes():
    rows = hashed_rows(2000)
    _, store = await filled(rows, replace(OPTIONS, index_bytes=15_000))
    before = store.statistics()
    assert before["index_bytes"] == before["index_evictions"] == 0
    assert all(store.get_many(sorted(rows)))
    after = store.statistics()
    assert before["index_needed"] == pytest.approx(after["index_needed"], rel=0.15)
    assert after["index_bytes"] <= 15_000 < after["index_needed"]
    assert after["index_evictions"]
    assert not any(store.get_many(hashed_rows(300, seed=2)))
    assert store.statistics()["index_evictions"] < after["index_evictions"] + 10


async def test_page_ends_at_its_bytes_without_reading_further():
    _, store = await filled(hashed_rows(100))
    assert len(store.scan(b"b", max_bytes=200)) == store.statistics()["cache_misses"] == 3
    assert len(store.scan(b"b", limit=2, max_bytes=200)) == 2
    assert len(store.scan(b"b", max_bytes=1)) == 1


@pytest.mark.parametrize(("seed", "interrupted"), [(1, False), (2, True)])
async def test_writers_do_not_wait_for_the_end_of_a_large_merge(seed, interrupted, monkeypatch):
    options = replace(OPTIONS, memtable_bytes=600, table_bytes=1500, fanout=3, max_runs=5)
    rows, random = hashed_rows(800), Random(seed)
    env, store = await filled(rows, options, seed)
    last_table = store._state.runs[0].tables[-1].meta.name
    run = SimProcesses.run

    async def slow_merges(self, function, *args):
        await trio.sleep(1 if function.endswith("merge_tables") else 0)
        return await run(self, function, *args)

    monkeypatch.setattr(SimProcesses, "run", slow_merges)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.run)
        nursery.start_soon(store.compact)
        await trio.sleep(2)
        for _ in range(50):
            keys = random.sample(list(rows), 4)
            changes = {key: random.choice([None, random.randbytes(70)]) for key in keys}
            with trio.fail_after(10):
                await store.batch(list(changes.items()))
            rows |= changes
            assert store.statistics()["runs"] < 25
        assert env.disk.exists(f"lsm/{last_table}")
        if not interrupted:
            await trio.sleep(300)
            assert not env.disk.exists(f"lsm/{last_table}")
        nursery.cancel_scope.cancel()
    assert not store.errors
    store.close()
    store = await Store.open(env, options=options)
    assert dict(store.iterate()) == {key: value for key, value in rows.items() if value}


def test_runs_that_newer_ones_have_outgrown_are_merged_with_them():
    # The levels are listed newest first. With a fanout of 3, the runs [1, 4) become one of level 3.
    assert full_level([0, 2, 0, 1, 5], 3) == (1, 4, 3)
