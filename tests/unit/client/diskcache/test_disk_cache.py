"""Reads succeed whatever the cache disk does, and a cached chunk never counts as stored."""

import errno
import os
import random
import threading

import pytest
import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.ids import Scheme
from dfs.chunks.format import BLOCK
from dfs.client.diskcache import cache as module
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.diskcache.cache import DiskCache
from dfs.client.diskcache.directory import CacheDirectory
from dfs.errors import ConfigError, NotFound
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import ChunkCluster, SimClock
from dfs.testing.simulator.network import SimNetwork
from tests.support.waiting import wait_until_async

DATA = random.Random(1).randbytes(BLOCK)


async def fetch(chunk_id, offset, length):
    return DATA[offset : offset + length]


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "TIMEOUT", 60)
    return DiskCache(CacheDirectory(tmp_path), CacheFormat(b"", None), fetch, MemoryAllowance())


def read(cache, *chunk_ids):
    async def main():
        async with cache.filling():
            for chunk_id in chunk_ids:
                assert await cache.read(chunk_id, 0, BLOCK) == DATA
            # A thread that outlived this run of trio would keep the writer's slot in the next one.
            await wait_until_async(lambda: not cache._writer.borrowed_tokens, 60, interval=0.001)

    trio.run(main)
    return cache.statistics()


def test_a_read_fills_the_cache_and_repairs_damage(cache):
    assert read(cache, b"a")["hit_bytes"] == 0
    assert read(cache, b"a")["hit_bytes"] == BLOCK
    (file,) = cache.directory.path.rglob("*.blocks")
    file.write_bytes(file.read_bytes()[:-3] + b"bad")
    assert read(cache, b"a")["corrupt"] == 1
    assert read(cache, b"a")["hit_bytes"] == 2 * BLOCK


def test_a_batch_fetches_and_stores_only_what_the_cache_lacks(cache):
    ranges = [(name, 0, BLOCK) for name in (b"a", b"b", b"lost")]
    lost, found = NotFound("lost"), {}

    async def fetch_many(absent, deliver):
        assert absent == ranges[1:]
        deliver(ranges[1], DATA)
        deliver(ranges[2], lost)

    async def main():
        async with cache.filling():
            await cache.load(*ranges[0])
            await cache.read_many(ranges, found.__setitem__, fetch_many)
        assert not await cache.load(*ranges[1])

    trio.run(main)
    assert [found[wanted] for wanted in ranges] == [DATA, DATA, lost]


def test_concurrent_loads_of_a_shared_chunk_fetch_it_once(cache):
    fetched = []

    async def load():
        fetched.append(await cache.load(b"a", 0, BLOCK))

    async def main():
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(load)

    trio.run(main)
    assert fetched == [True] + [False] * 7


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failing_disk_is_logged_once_and_fails_only_a_warmup(code, cache, monkeypatch, caplog):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(module, "RETRY_DELAY", 0)
    with monkeypatch.context() as patch:
        patch.setattr(cache.directory, "read", fail)
        patch.setattr(cache.directory, "write", fail)
        assert read(cache, b"a", b"b")["dropped_bytes"] == 2 * BLOCK
        assert caplog.text.count(os.strerror(code)) == 1
        with pytest.raises(ConfigError, match=os.strerror(code)):
            trio.run(cache.load, b"a", 0, BLOCK)
    assert [trio.run(cache.load, b"a", 0, BLOCK) for _ in range(2)] == [True, False]


def test_a_hanging_disk_delays_one_read_and_is_used_again_later(cache, monkeypatch):
    read(cache, b"a")
    recovered, fstat = threading.Event(), os.fstat

    def hang(descriptor):
        if threading.current_thread() is not threading.main_thread():
            recovered.wait(60)
        return fstat(descriptor)

    monkeypatch.setattr(os, "fstat", hang)
    for name, value in {"TIMEOUT": 0.5, "BYPASS": 0, "BACKLOG": 2 * BLOCK}.items():
        monkeypatch.setattr(module, name, value)

    async def main():
        async with cache.filling():  # it ends although the writer hangs
            for _ in range(20):
                assert await cache.read(b"a", 0, BLOCK) == DATA
        counts = cache.statistics()
        recovered.set()
        assert (counts["errors"], counts["dropped_bytes"]) == (1, 18 * BLOCK)
        with trio.fail_after(60):
            while not cache.statistics()["hit_bytes"]:
                await trio.sleep(0.01)
                await cache.read(b"a", 0, BLOCK)

    trio.run(main)


def test_a_chunk_that_only_the_cache_has_is_not_taken_for_stored(cache):
    async def main(stored):
        rng, clock = random.Random(1), SimClock()
        async with SimNetwork(rng, clock) as network, trio.open_nursery() as nursery:
            cluster = ChunkCluster(rng, network, clock, nursery, 3)
            await cluster.start_all()
            client = cluster.client()
            disk_cache = client.use_disk_cache(cache.directory)
            chunk_id = (await client.prepare(DATA)).chunk_id
            if stored:
                await disk_cache.load(await client.put(DATA), 0, BLOCK)
            else:
                assert await client.read(chunk_id, 0, BLOCK) == DATA
                assert disk_cache.statistics()["hit_bytes"] == BLOCK
                assert await client.touch([chunk_id]) == [False]
                with pytest.raises(NotFound):
                    await client.read_encoded(chunk_id)
                await client.put(DATA)
                assert sum(node.store.has(chunk_id) for node in cluster.nodes.values()) >= 2
            nursery.cancel_scope.cancel()

    trio.run(main, True)
    trio.run(main, False)


def test_a_stripe_is_cached_from_a_degraded_read(cache):
    async def main():
        async with stripe_cluster(Scheme(2, 1), 3) as cluster:
            whole = await cluster.plant([1, 2], size=3 * BLOCK), 0, 3 * BLOCK
            client = cluster.client()
            expected = bytes(await client.read(*whole))
            assert await client.use_disk_cache(cache.directory).load(*whole)
            for number in list(cluster.nodes):
                cluster.crash(number)
            assert await client.read(*whole) == expected

    trio.run(main)
