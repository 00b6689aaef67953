"""A stream has no chunk twice, and none that its receiver has from the base."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.backup import sending
from dfs.client.backup.format import Cut, PartEnd, StreamChunk
from dfs.client.backup.known_chunks import KnownChunks
from dfs.client.backup.target import token
from dfs.client.fsck import fsck
from dfs.client.snapshots import create_snapshot
from dfs.errors import DiskFull
from dfs.system import scratch
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.backup.streams import Parts, reading, registry, send, take

CONTENTS = [Random(number).randbytes(40_000) for number in range(7)]


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(scratch, "IN_MEMORY", 2)
    monkeypatch.setattr(sending, "ITEMS", 4)
    monkeypatch.setattr(sending, "BATCH_ITEMS", 6)


async def add_files(world, snapshot, contents):
    async with world.filesystem(world.connect("writer"), "v") as fs:
        for number, data in enumerate(contents):
            _, handle = await fs.create(ROOT_INO, f"{snapshot}{number}".encode(), 0o600)
            await fs.write(handle, 0, data)
            await fs.fsync(handle)
            await fs.release(handle)
    async with registry(world) as volumes:
        await create_snapshot(volumes, "v", snapshot)


async def count_chunks(sink):
    reader = reading(sink.all())
    await reader.head()
    count = 0
    while not (isinstance(frame := await reader.next(), PartEnd) and frame.last):
        count += isinstance(frame, StreamChunk)
    return count


async def test_full_resumed_and_incremental_streams_repeat_no_chunk(monkeypatch):
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("v")
        await add_files(world, "old", CONTENTS[:6] * 2)
        full = await send(world, "v", Parts(limit=70_000), at="snapshot:old")
        assert await count_chunks(full) == 6

        with pytest.raises(Cut):
            await take(other, "copy", full.parts[0])
        async with registry(other) as volumes:
            where = await token(volumes, "copy")
        rest = await send(world, "v", at="snapshot:old", resume=where)
        assert await count_chunks(rest) == 6 - len(full.parts[0]) // 40_000
        await take(other, "copy", rest.all())

        await add_files(world, "new", CONTENTS[3:])
        increment = await send(world, "v", at="snapshot:new", since="snapshot:old")
        assert await count_chunks(increment) == 1
        await take(other, "copy", increment.all())
        async with registry(other) as volumes:
            assert (await fsck(volumes.cluster, "copy")).ok

        monkeypatch.setattr(sending, "BASE_ALLOWANCE", -40_000)  # The first chunk buys no search.
        increment = await send(world, "v", at="snapshot:new", since="snapshot:old")
        assert await count_chunks(increment) == 2


def test_a_full_temporary_directory_only_makes_the_sender_forget(monkeypatch, caplog):
    def fail(*_):
        raise DiskFull("no space")

    known = KnownChunks()
    known.update([b"a", b"b"])
    assert b"a" in known
    monkeypatch.setattr(scratch.Scratch, "execute_many", fail)
    known.update([b"c", b"d"])
    known.update([b"e"])
    assert b"a" not in known
    assert b"e" in known
    assert "more than once" in caplog.text
