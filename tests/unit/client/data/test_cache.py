"""The cache of chunk parts, whose read-ahead fetches several parts at a time."""

import contextlib
from random import Random

import pytest
import trio

from dfs.client.data.cache import LARGE, MAX_FETCH_PARTS, SMALL, ChunkCache, join
from dfs.errors import Corrupt

CHUNK = b"c" * 32
LENGTH = 4 * LARGE - 100
CONTENT = bytes(range(251)) * (LENGTH // 251 + 1)


class Chunks:
    """One chunk; ranges that hold a `bad` offset fail when they are longer than a part."""

    def __init__(self, bad=-1, *, always=False):
        self.bad = bad
        self.always = always
        self.asked = []

    async def read(self, chunk_id, offset, length):
        assert chunk_id == CHUNK
        assert offset + length <= LENGTH
        self.asked.append((offset, length))
        await trio.sleep(0.01)
        if offset <= self.bad < offset + length and (self.always or length > LARGE):
            raise Corrupt("a bad block")
        return CONTENT[offset : offset + length]


@contextlib.asynccontextmanager
async def cache_of(chunks, budget=64 << 20):
    async with trio.open_nursery() as nursery:
        yield ChunkCache(chunks, nursery, budget)
        nursery.cancel_scope.cancel()


async def content(cache, offset, length):
    return bytes(join(await cache.read(CHUNK, offset, length, LENGTH), length))


async def test_parts_that_are_read_ahead_come_together():
    chunks = Chunks()
    async with cache_of(chunks) as cache:
        cache.prefetch(CHUNK, 0, LENGTH, LENGTH)
        cache.prefetch(CHUNK, LARGE, LARGE, LENGTH)  # already being fetched
        assert await content(cache, 0, LENGTH) == CONTENT[:LENGTH]
        assert chunks.asked == [(0, LENGTH)]
        assert cache.statistics()["parts"] == MAX_FETCH_PARTS
        assert cache.statistics()["used"] == LENGTH
        assert cache.statistics()["fetching"] == 0


async def test_local_units_are_kept_only_if_they_are_soon_read_again():
    async with cache_of(Chunks()) as cache:
        block = memoryview(bytes(SMALL))
        for start in [*range(0, 3 * LARGE, SMALL)] * 2:
            cache.add_if_reread(CHUNK, start, block)
        assert cache.used == 0
        cache.add_if_reread(CHUNK, 2 * LARGE, block)
        assert cache.used == SMALL


async def test_cached_parts_are_not_fetched_again():
    chunks = Chunks()
    async with cache_of(chunks) as cache:
        await content(cache, LARGE, 10)
        cache.prefetch(CHUNK, 0, LENGTH, LENGTH)
        assert await content(cache, 5, LENGTH - 5) == CONTENT[5:LENGTH]
        assert sorted(chunks.asked) == [
            (0, LARGE),
            (LARGE, SMALL),
            (LARGE + SMALL, LENGTH - LARGE - SMALL),
        ]


async def test_overlapping_readers_fetch_each_block_once():
    async def check(offset, length, delay):
        await trio.sleep(delay)
        assert await content(cache, offset, length) == CONTENT[offset : offset + length]

    chunks, random = Chunks(), Random(1)
    async with cache_of(chunks) as cache, trio.open_nursery() as nursery:
        for _ in range(60):
            offset = random.randrange(LENGTH)
            length = min(random.choice((1, SMALL, 300_000)), LENGTH - offset)
            nursery.start_soon(check, offset, length, random.random() / 10)
        nursery.start_soon(check, 0, LENGTH, 0.05)
    assert sum(length for _, length in chunks.asked) == LENGTH


async def test_pinned_parts_are_evicted_last():
    chunks = Chunks()
    async with cache_of(chunks, 3 * LARGE) as cache:
        cache.pin(cache.prefetch(CHUNK, 0, LARGE, LENGTH))
        await trio.sleep(1)
        await content(cache, LARGE, LENGTH - LARGE)
        await content(cache, 0, LARGE)
        assert len(chunks.asked) == 2
        cache.shrink(0)
        assert not cache.used


async def test_one_bad_part_does_not_fail_the_others():
    chunks = Chunks(bad=LARGE + 5)
    async with cache_of(chunks) as cache:
        cache.prefetch(CHUNK, 0, LENGTH, LENGTH)
        assert await content(cache, 0, LENGTH) == CONTENT[:LENGTH]
        assert len(chunks.asked) == 1 + MAX_FETCH_PARTS
    chunks = Chunks(bad=LARGE + 5, always=True)
    async with cache_of(chunks) as cache:
        cache.prefetch(CHUNK, 0, LENGTH, LENGTH)
        assert await content(cache, 0, LARGE) == CONTENT[:LARGE]
        assert await content(cache, 2 * LARGE, 100) == CONTENT[2 * LARGE : 2 * LARGE + 100]
        with pytest.raises(Corrupt):
            await content(cache, LARGE, 1)


async def test_the_cache_stays_within_its_budget():
    async with cache_of(Chunks(), 2 * LARGE) as cache:
        cache.prefetch(CHUNK, 0, LENGTH, LENGTH)
        await trio.sleep(1)
        assert cache.statistics()["used"] <= 2 * LARGE
        assert await content(cache, 0, LENGTH) == CONTENT[:LENGTH]
