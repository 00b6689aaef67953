"""A part with paged chunks has a version of its own, so that no older release calls it damaged."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO, is_paged
from dfs.client.backup import sending
from dfs.client.backup.format import START
from dfs.client.backup.scanning import chunks_in, frames_in
from dfs.client.snapshots import create_snapshot
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.backup.streams import registry, send, take


async def add_file(world, name, writes):
    """Only a second write is in place, and gets a paged chunk."""
    async with world.filesystem(world.connect("writer"), "v") as fs:
        _, handle = await fs.create(ROOT_INO, name.encode(), 0o600)
        for number in range(writes):
            await fs.write(handle, 0, Random(f"{name}{number}").randbytes(1 << 20))
            await fs.fsync(handle)
        await fs.release(handle)
    async with registry(world) as volumes:
        await create_snapshot(volumes, "v", name)


def versions_of(sink):
    found = []
    for part in map(bytes, sink.parts):
        _, version = START.unpack_from(part)
        assert any(is_paged(chunk.chunk_id) for chunk in chunks_in(part)) == (version == 3)
        assert None not in frames_in(bytes(START.size) + part[START.size :])
        found.append(version)
    return found


@pytest.mark.full
async def test_the_version_rises_with_the_first_paged_chunk(monkeypatch):
    async with make_whole_cluster(Random(1)) as world:
        async with registry(world) as volumes:
            await volumes.create("v")
        for name, writes in ("plain", 1), ("paged", 2), ("later", 2):
            await add_file(world, name, writes)
        assert versions_of(await send(world, "v", at="plain")) == [1]
        assert versions_of(await send(world, "v", since="plain")) == [3]
        monkeypatch.setattr(sending, "ITEMS", 2)
        assert versions_of(mixed := await send(world, "v")) == [1, 3]
        assert (await take(world, "copy", mixed.all())).chunks == 3
