"""Which patterns of reads start the read-ahead of a handle, and how many bytes it costs."""

import contextlib
from random import Random

import pytest
import trio

from dfs.client.data.readahead import IDLE, LINK_MEMORY, MIN_BUDGET, NEAR_READS, ReadPattern
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.volume import extents
from dfs.volume.items import MAX_EXTENT
from tests.unit.client.support import filesystem, new_leader

PAGE = 4096
KIB = 1 << 10
MIB = 1 << 20
# What Linux requests when a program reads 1 MiB in pieces of 64 KiB.
KERNEL_RANGE = [size * KIB for size in (64, 128, 256, 512, 768, 768)]


def sequential(offsets, length=PAGE):
    """For each read, whether the handle takes it for a part of a sequence."""
    pattern = ReadPattern()
    verdicts = []
    for offset in offsets:
        pattern.record(offset, length)
        verdicts.append(pattern.sequential_reads > 0)
    return verdicts


def test_random_reads_that_happen_to_be_close_start_no_read_ahead():
    random = Random(1)
    assert not any(sequential(random.randrange(0, 128 * MIB, PAGE) for _ in range(1000)))


def test_adjacent_reads_start_it_at_once_and_a_jump_ends_it():
    assert sequential([0, PAGE, 50 * MIB, 50 * MIB + PAGE]) == [True, True, False, True]


def test_large_reads_may_arrive_out_of_order():
    assert all(sequential([MIB, 0, 2 * MIB, 4 * MIB, 3 * MIB], MIB))


def test_a_scan_that_skips_pages_starts_it_after_a_few_reads():
    verdicts = sequential(range(50 * MIB, 52 * MIB, 10 * PAGE))
    assert all(verdicts[NEAR_READS:])


@contextlib.asynccontextmanager
async def large_file(size, **options):
    """Yield a file system, a file of distinct chunks, and the lengths of the fetches."""
    zeros, fetched = memoryview(bytes(MAX_EXTENT)), []

    async def read(_chunk_id, _offset, length):
        fetched.append(length)
        await trio.sleep(0.001)
        return zeros[:length]

    def fill(txn):
        for at in range(0, size, MAX_EXTENT):
            extent = extents.in_chunk(at, MAX_EXTENT, b"%032d" % at, 0, MAX_EXTENT)
            txn.extend([extent.put(attr.ino)])

    async with filesystem(new_leader(), **options) as fs:
        attr = await fs.mknod(1, b"f", 0o644)
        await fs.setattr(attr.ino, size=size)
        await fs.session.transact(fill, oldest=fs.session.cluster.clock.elapsed_ns())
        fs.chunk_store.read = read
        yield fs, attr.ino, fetched
        await trio.sleep(0.1)


async def read_in_order(fs, handle, at, lengths):
    for length in lengths:
        assert len(await fs.read(handle, at, length)) == length
        at += length


@pytest.mark.parametrize("stride", [4 * MIB, 5 * MIB - 64 * KIB, 11 * MIB + PAGE])
@pytest.mark.parametrize("lengths", [KERNEL_RANGE, [64 * KIB] * 16, [MIB]])
async def test_scattered_ranges_fetch_at_most_three_times_their_bytes(stride, lengths):
    async with large_file(128 * MIB) as (fs, ino, fetched):
        handle = await fs.open(ino)
        for n in range(8):
            await read_in_order(fs, handle, n * stride, lengths)
    assert sum(fetched) <= 3 * 8 * MIB


@pytest.mark.parametrize("cache", [8 * MIB, 64 * MIB])
async def test_sixteen_streams_share_one_budget_and_fetch_their_bytes_once(cache):
    async with large_file(512 * MIB, cache_bytes=cache) as (fs, ino, fetched):
        handles = [await fs.open(ino) for _ in range(16)]
        pinned = []
        for at in range(0, 32 * MIB, MIB):
            for n, handle in enumerate(handles):
                await fs.read(handle, n * 32 * MIB + at, MIB)
                pinned.append(fs.files.cache.pinned)
    assert cache / 4 < max(pinned) <= cache * 3 / 4
    assert sum(fetched) <= 1.15 * 512 * MIB


@pytest.mark.parametrize("ending", ["close", "jump", "pause"])
async def test_a_stream_that_ends_returns_its_share(ending):
    async with large_file(64 * MIB) as (fs, ino, _):
        handle = await fs.open(ino)
        await read_in_order(fs, handle, 0, [MIB] * 8)
        assert fs.files.cache.pinned
        if ending == "close":
            await fs.release(handle)
        elif ending == "jump":
            await fs.read(handle, 50 * MIB, PAGE)
        else:
            await trio.sleep(IDLE + 1)
            await fs.read(await fs.open(ino), 50 * MIB, PAGE)
        assert not fs.files.cache.pinned


async def test_an_announced_range_is_read_ahead_at_once_and_only_to_its_end():
    async with large_file(64 * MIB) as (fs, ino, fetched):
        handle = await fs.open(ino)
        fs.handles.file(handle).announce_reads(8 * MIB, 16 * MIB)
        await fs.read(handle, 8 * MIB, MIB)
        assert sum(fetched) > MIB
        await read_in_order(fs, handle, 9 * MIB, [MIB] * 7)
    assert sum(fetched) == 8 * MIB


@pytest.mark.parametrize(("size", "expected"), [(MIB, MIB), (64 * MIB, 64 * KIB)])
async def test_the_first_page_fetches_a_small_file_whole_but_one_block_of_a_large_one(
    size, expected
):
    async with large_file(64 * MIB) as (fs, ino, fetched):
        await fs.setattr(ino, size=size)
        await fs.read(await fs.open(ino), 0, PAGE)
    assert fetched == [expected]


async def test_a_slow_link_limits_the_budget_only_while_reads_use_it():
    async with large_file(4 * MIB) as (fs, _, _):
        lane = scheduler_of(fs.session.cluster.rpc, fs.session.cluster.clock).down
        with await lane.admit(MIB) as transfer:
            await trio.sleep(1)
            lane.moved_at = trio.current_time()
            transfer.succeed()
        assert fs.files.reader.read_ahead.budget(16 * MIB) == MIN_BUDGET
        await trio.sleep(LINK_MEMORY + 1)
        assert fs.files.reader.read_ahead.budget(16 * MIB) == 16 * MIB


async def test_a_read_that_exceeds_the_cache_fetches_its_bytes_once():
    async with large_file(32 * MIB, cache_bytes=4 * MIB) as (fs, ino, fetched):
        await read_in_order(fs, await fs.open(ino), 0, [32 * MIB])
    assert sum(fetched) == 32 * MIB
