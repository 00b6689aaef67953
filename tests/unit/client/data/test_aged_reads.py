"""What reading a file costs after a quarter of its pages were overwritten at random."""

import contextlib
from random import Random

import pytest
import trio

from dfs.chunks.format import PAGE
from dfs.client.chunks.store import prepare_chunk
from dfs.client.data import reader
from dfs.volume import extents
from dfs.volume.items import MAX_EXTENT
from tests.unit.client.support import filesystem, new_leader

MIB = 1 << 20
SIZE = 16 * MIB
GROUP = 20  # pages in each chunk of overwrites


class Meter:
    """Records the bytes of each request to a chunk store, and the number of decoded extents."""

    def __init__(self, store, monkeypatch):
        self.requests = []
        self.decoded = 0
        self._read = store.read
        self._decode = extents.decode
        store.read = self.read
        store.read_many = self.read_many
        monkeypatch.setattr(extents, "decode", self.decode)

    async def read(self, chunk_id, offset, length):
        self.requests.append(length)
        return await self._read(chunk_id, offset, length)

    async def read_many(self, ranges, deliver):
        self.requests.append(sum(length for _, _, length in ranges))
        for wanted in ranges:
            deliver(wanted, await self._read(*wanted))

    def decode(self, items):
        found = self._decode(items)
        self.decoded += len(found)
        return found


@contextlib.asynccontextmanager
async def aged_file(monkeypatch):
    """Yield a file system, a handle, the file's content, the number of its extents and a meter."""

    async def store(offsets, length):
        datas = [random.randbytes(251) * (length // 251) + bytes(length % 251) for _ in offsets]
        chunk = await prepare_chunk(fs.chunk_store, datas, paged=True)
        await fs.chunk_store.put_prepared(chunk, durable=True)
        for number, (at, data) in enumerate(zip(offsets, datas, strict=True)):
            content[at : at + length] = data
            yield extents.in_chunk(at, length, chunk.chunk_id, number * length, chunk.length)

    random, content = Random(1), bytearray(SIZE)
    async with filesystem(new_leader()) as fs:
        ino = (await fs.mknod(1, b"f", 0o644)).ino
        await fs.setattr(ino, size=SIZE)
        base = [e for at in range(0, SIZE, MAX_EXTENT) async for e in store([at], MAX_EXTENT)]
        pages = random.sample(range(0, SIZE, PAGE), SIZE // PAGE // 4)
        groups = [pages[i : i + GROUP] for i in range(0, len(pages), GROUP)]
        patches = [e for group in groups async for e in store(group, PAGE)]
        effects = extents.plan_write(ino, base, patches)
        now = fs.session.cluster.clock.elapsed_ns()
        await fs.session.transact(lambda txn: txn.extend(effects), oldest=now)
        yield fs, await fs.open(ino), content, len(effects), Meter(fs.chunk_store, monkeypatch)


@pytest.mark.parametrize("length", [MIB, pytest.param(100_000, marks=pytest.mark.full)])
async def test_a_scan_takes_few_requests_and_decodes_each_extent_once(monkeypatch, length):
    async with aged_file(monkeypatch) as (fs, handle, content, count, meter):
        for at in range(0, SIZE, length):
            assert bytes(await fs.read(handle, at, length)) == content[at : at + length]
        assert len(meter.requests) < count / 15
        assert sum(meter.requests) <= 1.25 * SIZE
        assert meter.decoded < 1.1 * count


async def test_short_runs_at_random_places_cost_their_pages_and_few_extents(monkeypatch):
    monkeypatch.setattr(reader, "MAX_CACHED", 100)  # as if the file were ten times as large
    async with aged_file(monkeypatch) as (fs, handle, content, _, meter):
        for start in (9 * MIB, 3 * MIB, 14 * MIB, 6 * MIB):
            for at in range(start, start + 2 * PAGE, PAGE // 2):
                assert bytes(await fs.read(handle, at, 100)) == content[at : at + 100]
        assert meter.requests == [PAGE] * 8
        assert meter.decoded < 4 * 50


@pytest.mark.full
async def test_concurrent_and_cancelled_readers_get_the_right_bytes(monkeypatch):
    async def read(random):
        own = await fs.open(fs.handles.file(handle).file.ino)
        at = 0
        for _ in range(60):
            at = random.choice((at, at, at, random.randrange(SIZE), max(0, at - MIB)))
            length = random.choice((1, PAGE, 50_000, MIB))
            with trio.move_on_after(random.choice((0.0005, 100, 100))):
                assert bytes(await fs.read(own, at, length)) == content[at : at + length]
            at += length

    async with aged_file(monkeypatch) as (fs, handle, content, _, _):
        fs.files.cache.budget = 4 * MIB
        async with trio.open_nursery() as nursery:
            for seed in (1, 1, 2, 3):
                nursery.start_soon(read, Random(seed))
        await trio.sleep(10)
        assert fs.files.cache.statistics()["fetching"] == 0
        assert fs.files.cache.used <= 4 * MIB
