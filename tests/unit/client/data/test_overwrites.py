"""Random overwrites of a large file: what they write, and what reading costs afterwards."""

from random import Random

import pytest
import trio

from dfs.client.data import cache, stray_extents
from dfs.client.data.contents import scan_extents
from dfs.client.data.rewriting import compaction
from dfs.testing.client.fake_chunks import FakeChunks
from dfs.volume import extents
from dfs.volume.items import MAX_EXTENT
from tests.support.plugins.pinned import violates
from tests.unit.client.support import filesystem, new_leader, write_file

PAGE = 8192


class Image:
    """A file of whole windows, and the content that it should have."""

    async def create(self, fs, windows):
        self.fs, self.random = fs, Random(1)
        self.content = bytearray(self.random.randbytes(windows * MAX_EXTENT))
        self.ino = await write_file(fs, 1, b"image", bytes(self.content))
        return self

    async def overwrite(self, syncs, writes, pause, page=PAGE):
        handle = await self.fs.open(self.ino, writable=True)
        for _ in range(syncs):
            for _ in range(writes):
                at = self.random.randrange(0, len(self.content), page)
                self.content[at : at + page] = data = self.random.randbytes(page)
                await self.fs.write(handle, at, data)
            await self.fs.fsync(handle)
            await trio.sleep(pause)
        await self.fs.release(handle)

    async def extents(self):
        return await self.fs.session.read(lambda t: scan_extents(t, self.ino, 0, len(self.content)))

    async def check(self, fs, length=None):
        handle, step = await fs.open(self.ino), 128 << 10
        for at in range(0, length or len(self.content), step):
            intact = bytes(await fs.read(handle, at, step)) == self.content[at : at + step]
            assert intact, at
        await fs.release(handle)


@pytest.mark.full
async def test_a_window_is_rewritten_only_after_many_overwrites():
    leader = new_leader()
    async with filesystem(leader) as fs:
        image = await Image().create(fs, 1)
        await image.overwrite(syncs=30, writes=25, pause=5)
        written = sum(map(len, leader.chunks.stored.values())) - len(image.content)
        assert written < 4 * 750 * PAGE
        assert fs.files.statistics()["compacted"] > 500
        assert len(await image.extents()) <= extents.MAX_PATCHED + compaction.RECHECK
        await image.check(fs)


@pytest.mark.full
async def test_an_eager_compaction_is_detected(monkeypatch):
    monkeypatch.setattr(extents, "MAX_PATCHED", 0)
    with violates("assert written < 4 * 750 * PAGE"):
        await test_a_window_is_rewritten_only_after_many_overwrites()


@pytest.mark.full
async def test_inline_overwrites_leave_the_metadata_without_a_rewrite_of_their_window(monkeypatch):
    monkeypatch.setattr(stray_extents, "LIMIT", 256 << 10)
    leader = new_leader()
    async with filesystem(leader) as fs:
        image = await Image().create(fs, 1)
        await image.overwrite(syncs=190, writes=1, pause=1, page=4096)
        inline = sum(len(e.data or b"") for e in await image.extents())
        assert inline <= stray_extents.LIMIT
        assert sum(map(len, leader.chunks.stored.values())) <= len(image.content) + 190 * 4096
        await image.check(fs)


async def test_a_rewrite_is_not_wasted_if_its_window_changes_meanwhile(monkeypatch):
    put = FakeChunks.put_prepared

    async def put_during_writes(self, chunk, **options):
        if chunk.length == MAX_EXTENT:
            await image.overwrite(syncs=1, writes=3, pause=0)
        return await put(self, chunk, **options)

    async with filesystem(new_leader()) as fs:
        image = await Image().create(fs, 1)
        monkeypatch.setattr(FakeChunks, "put_prepared", put_during_writes)
        await image.overwrite(syncs=2, writes=150, pause=10)
        assert len(await image.extents()) == 7
        await image.check(fs)


async def test_a_read_fetches_only_the_blocks_of_the_overwrites_that_it_meets():
    leader = new_leader()
    async with filesystem(leader) as fs:
        image = await Image().create(fs, 4)
        await image.overwrite(syncs=5, writes=100, pause=0)
    async with filesystem(leader, seed=1) as fs:
        await image.check(fs, 128 << 10)  # with 1 MiB of read-ahead
        await trio.sleep(1)
        fetched = fs.files.statistics()["cache"]["used"]
        assert fetched < 3 << 20
        await image.check(fs)


@pytest.mark.full
async def test_a_reader_that_fetches_megabytes_is_detected(monkeypatch):
    monkeypatch.setattr(cache, "read_unit", lambda _chunk_id: cache.LARGE)
    with violates("assert fetched < 3 << 20"):
        await test_a_read_fetches_only_the_blocks_of_the_overwrites_that_it_meets()
