"""Reads in the event loop use only what the page cache has, or gets within a moment."""

import errno
import os
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from math import inf

import pytest
import trio
import trio.testing

from dfs.chunks import format as chunks
from dfs.chunkserver.store import polled_reads
from dfs.disk.real import RealDisk
from dfs.system import linux
from tests.unit.chunkserver.store_kit import SMALL, Kit, environment

pytestmark = pytest.mark.realtime


class PageCache:
    """Gives its `outcomes`, which are error numbers or None for a short read, and then the data."""

    def __init__(self):
        self.outcomes = []
        self.now = 0.0
        self.delay = 0.0  # seconds that each call blocks

    def preadv(self, fd, buffers, offset, flags):
        assert flags == linux.RWF_NOWAIT
        self.now += self.delay
        if not self.outcomes:
            return os.preadv(fd, buffers, offset)
        if (code := self.outcomes.pop()) is None:
            return 1
        raise OSError(code, os.strerror(code))


@pytest.fixture
def cache(monkeypatch):
    cache = PageCache()
    monkeypatch.setattr(linux, "preadv", cache.preadv)
    monkeypatch.setattr(polled_reads, "perf_counter", lambda: cache.now)
    return cache


@asynccontextmanager
async def stored(disk):
    """Yield a function that says whether a chunk is read without a thread."""
    kit = Kit(environment(disk), replace(SMALL, full=99.9, backfill=99.8))
    store = await kit.open()
    chunk_id = await kit.put()

    def is_read():
        if (found := store.read_range_nowait(chunk_id, 7, 10)) is None:
            return False
        _, buffers = found
        assert chunks.decode_range(b"".join(buffers), chunk_id, 7, 10) == kit.data[chunk_id][7:17]
        return True

    yield is_read
    await store.close()
    disk.close()


async def test_a_fast_disk_is_polled_and_errors_are_left_to_a_thread(tmp_path, cache, monkeypatch):
    monkeypatch.setattr(polled_reads, "POLL_SECONDS", inf)
    async with stored(RealDisk(tmp_path)) as is_read:
        cache.outcomes = [None, errno.EAGAIN, errno.EAGAIN]
        assert is_read()
        for code in errno.EIO, errno.EOPNOTSUPP:
            cache.outcomes = [code]
            assert not is_read()
            assert is_read() == (code == errno.EIO)


async def test_a_disk_whose_reads_block_gets_little_of_the_loops_time(tmp_path, cache):
    async with stored(RealDisk(tmp_path)) as is_read:
        cache.delay = 0.02
        for _ in range(200):
            is_read()
            cache.now += 0.01
        assert cache.now < 2.3
        cache.delay = 0.0
        cache.now += 1
        assert is_read()


async def test_a_slow_disk_is_rarely_polled_despite_cache_hits(tmp_path, cache, monkeypatch):
    monkeypatch.setattr(polled_reads, "POLL_SECONDS", -1)
    async with stored(RealDisk(tmp_path)) as is_read:
        polled = 0
        for _ in range(300):
            cache.outcomes = [errno.EAGAIN] * 2
            assert not is_read()
            polled += not cache.outcomes
            cache.outcomes = []
            assert is_read()
        assert 5 < polled < 15


@pytest.mark.usefixtures("cache")
async def test_the_loop_leaves_a_disk_alone_while_a_thread_waits_for_it(tmp_path):
    returns = threading.Event()
    async with stored(disk := RealDisk(tmp_path)) as is_read:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disk.run, returns.wait, 60)
            await trio.testing.wait_all_tasks_blocked()
            assert not is_read()
            returns.set()
        assert is_read()
