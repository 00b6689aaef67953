"""`dfs where` reports the servers that really have the data of a file."""

import contextlib
from random import Random

import pytest
import trio

from dfs.base.ids import Scheme, fragment_id
from dfs.client.locations import locate_file
from dfs.client.registry import create_volume
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.unit.client.history.support import Past
from tests.unit.client.lost_chunks import delete

MIB = 1 << 20
DATA = Random(1).randbytes(MIB)


@contextlib.asynccontextmanager
async def volume(**params):
    async with make_whole_cluster(Random(1), machines=4, schemes=[Scheme(2, 1)]) as world:
        p = Past(world)
        await create_volume(p.cluster, "v", params)
        async with p.open() as v:
            yield p, v


async def where(v, path):
    await trio.sleep(1)
    return await locate_file(v.fs.session, (await v.stat(path)).ino)


def number_of(copy):
    return int(copy.node.removeprefix("n"))


async def test_ranges_cover_the_file_with_chunks_holes_and_inline_data(monkeypatch):
    monkeypatch.setattr("dfs.client.locations.PAGE", 1)
    async with volume() as (_, v):
        async with v.open("file", "wb") as file:
            await file.write(DATA)
        async with v.open("file", "r+b") as file:
            await file.seek(16 * MIB)
            await file.write(b"end")
        await v.fs.setattr((await v.stat("file")).ino, size=17 * MIB)
        found = await where(v, "file")
        assert [(part.offset, part.length, part.kind) for part in found.ranges] == [
            (0, MIB, "replicated"),
            (MIB, 15 * MIB, "hole"),
            (16 * MIB, 3, "inline"),
            (16 * MIB + 3, MIB - 3, "hole"),
        ]
        assert (found.state, len(found.ranges[0].copies)) == ("healthy", 3)
        with pytest.raises(FsError, match="Is a directory"):
            await where(v, "/")


@pytest.mark.full
async def test_a_stand_in_is_shown_beside_the_unreachable_servers():
    async with volume() as (p, v):
        await v.write_bytes("first", DATA)
        (part,) = (await where(v, "first")).ranges
        for copy in part.copies[:2]:
            p.world.network.endpoint(f"c{number_of(copy)}").close()
        await v.write_bytes("second", DATA)
        found = await where(v, "second")
        assert found.state == "degraded"
        assert found.unreachable == tuple(copy.node for copy in part.copies[:2])
        assert sorted((copy.role, copy.state) for copy in found.ranges[0].copies) == [
            ("assigned", "present"),
            ("assigned", "unreachable"),
            ("assigned", "unreachable"),
            ("stand-in", "present"),
        ]


@pytest.mark.full
async def test_a_stripe_is_lost_only_if_all_servers_answer_and_too_few_have_a_fragment():
    async with volume(erasure="2+1") as (p, v):
        await v.write_bytes("file", DATA)
        (part,) = (await where(v, "file")).ranges
        assert (part.scheme, [copy.fragment for copy in part.copies]) == ("2+1", [0, 1, 2])
        for copy, state in zip(part.copies, ("degraded", "lost"), strict=False):
            fragment = fragment_id(bytes.fromhex(part.chunk), copy.fragment)
            await delete(p.cluster, fragment, number_of(copy))
            found = await where(v, "file")
            assert (found.state, found.ranges[0].copies[copy.fragment].state) == (state, "missing")
        p.world.network.endpoint(f"c{number_of(part.copies[0])}").close()
        assert (await where(v, "file")).state == "unavailable"
