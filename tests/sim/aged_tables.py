"""Files with small writes, for the tests of background rewriting."""

from functools import partial
from random import Random

import trio

from dfs.client.data.contents import scan_extents
from dfs.client.data.rewriting import draining
from dfs.client.data.rewriting.moving import ExtentMover
from dfs.client.fsck import fsck
from dfs.volume import ageing
from dfs.volume.ageing import SMALL_FILE

PAGE = 4096
LIMIT = 8 * PAGE


class Tables:
    """Files that are opened for each write, and what they must contain."""

    async def create(self, client, count, size, seed=1):
        self.random, self.contents = Random(seed), {}
        for n in range(count):
            data = self.random.randbytes(size)
            await client.write_bytes(f"table{n}", data)
            self.contents[(await client.stat(f"table{n}")).ino] = bytearray(data)
        return self

    async def write(self, fs, ino, pieces, *, sync=False):
        handle = await fs.open(ino, writable=True)
        for at, length in pieces:
            self.contents[ino][at : at + length] = data = self.random.randbytes(length)
            await fs.write(handle, at, data)
        if sync:
            await fs.fsync(handle)
        await fs.release(handle)

    async def scatter(self, fs, writes):
        random = self.random
        for _ in range(writes):
            ino = random.choice([*self.contents])
            size = len(self.contents[ino])
            at = random.choice([size, random.randrange(size), random.randrange(0, size, PAGE)])
            length = random.choice([10, 700, PAGE, PAGE])
            await self.write(fs, ino, [(at, length)], sync=random.random() < 0.3)
            await trio.sleep(random.choice([0, 0.002, 0.05]))

    async def age(self, fs):
        for ino, content in self.contents.items():
            pages = [(at, 8 * PAGE) for at in range(0, len(content), 32 * PAGE)]
            slivers = [(at + n * PAGE, 9) for at, _ in pages for n in (12, 20)]
            await self.write(fs, ino, pages + slivers, sync=True)

    async def extents(self, fs):
        return await fs.session.read(
            lambda txn: [e for ino in self.contents for e in scan_extents(txn, ino, 0, 1 << 30)]
        )

    async def inline(self, fs):
        return sum(len(e.data or b"") for e in await self.extents(fs))

    async def stray(self, fs):
        """The inline bytes, without the last ones of each file that may be a tail."""
        size = await self.inline(fs)
        for ino, content in self.contents.items():
            found = await fs.session.read(partial(scan_extents, ino=ino, start=0, end=1 << 30))
            while found and found[-1].data and found[-1].offset >= len(content) - SMALL_FILE:
                size -= found.pop().length
        return size

    async def check(self, cluster):
        """Compare the contents through a new client, and return the extents."""
        assert not (await fsck(cluster.operator, "v")).problems
        async with cluster.client("reader", mode="ro") as reader:
            for n, content in enumerate(self.contents.values()):
                is_intact = await reader.read_bytes(f"table{n}") == content
                assert is_intact
            return await self.extents(reader.fs)


async def leave_stray_bytes(monkeypatch, cluster):
    monkeypatch.setattr(ageing, "MAX_STRAY", LIMIT)
    monkeypatch.setattr(draining, "LEFT_BEHIND", 1 << 40)
    async with cluster.client("earlier") as client:
        tables = await Tables().create(client, 1, PAGE)
        for n in range(1, 12):
            await tables.write(client.fs, *tables.contents, [(n * PAGE, PAGE)])
    return tables


async def rewrite(fs, ino, end=1 << 30):
    """Join the extents that begin before `end`."""
    files = fs.files
    mover = ExtentMover(fs.session, fs.chunk_store, files.reader, files.contents, files.table)
    ranges = [ageing.FilePlace(ino, 0, 0).key_range]
    assert (await mover.move(ranges, lambda e: e.offset < end, takes_leases=True)).copied


async def patched_table(client):
    tables = await Tables().create(client, 1, 40 * PAGE)
    (ino,) = tables.contents
    await tables.write(client.fs, ino, [(n * PAGE, 9) for n in range(1, 6)], sync=True)
    return tables, ino
