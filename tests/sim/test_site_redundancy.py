"""The changes of another site do not undo a site's replication factor or scheme."""

from random import Random

import pytest

from dfs.base.ids import MIN_STRIPE, Scheme, redundancy_of
from dfs.client.data.replication import set_copies
from dfs.client.data.rewriting.recopy import recopy
from dfs.cluster.map import CHUNK
from dfs.geo.merge.editor import merge_namespace
from dfs.testing.geo import site_cluster
from dfs.testing.geo.site_cluster import chunk_client, make_sites
from dfs.volume import extents
from dfs.wire.geo_report import SITE
from tests.sim.linked_sites import chunks_of, linked, sent

pytestmark = pytest.mark.full
DATA, MORE = Random(1).randbytes(100_000), Random(2).randbytes(100_000)


async def convert(site, copies):
    async with site.mount() as volume:
        session = volume.fs.session
        await set_copies(session, copies)
        chunks = chunk_client(session.cluster, session.params)
        await recopy(session, merge_namespace(session.params["salt"]), chunks)


async def append_with_one_copy(site, data):
    site.kill_worker()
    async with site.mount() as volume, volume.open("f", "ab") as file:
        await file.write(data)
    await convert(site, 1)  # Simulated mounts ignore the setting.
    site.start_worker()
    await sent(site)


@pytest.mark.parametrize(("copies", "offset"), [(0, 0), (2, 0), (0, 1)])
async def test_a_remote_append_keeps_the_copies_even_if_the_old_chunk_is_lost(copies, offset):
    async with linked(machines=3) as (a, b):
        await append_with_one_copy(a, DATA)
        (old,) = await chunks_of(a, "f")
        await convert(a, copies)
        if offset:  # As after a compaction, no chunk of the volume equals the old one.
            await store_in_another_chunk(a, offset)
        for node in a.world.nodes(CHUNK):
            await node.store.drop([old])
        await append_with_one_copy(b, MORE)
        assert await a.files() == {"f": DATA + MORE}
        assert [*map(redundancy_of, await chunks_of(a, "f"))] == [copies, copies]
        assert [*map(redundancy_of, await chunks_of(b, "f"))] == [1, 1]


async def test_a_remote_append_keeps_the_scheme_of_a_converted_file(monkeypatch):
    scheme, plain_map = Scheme(2, 1), site_cluster._map_of
    maps = {"a": plain_map("a", 3).with_scheme(scheme), "b": plain_map("b", 1)}
    monkeypatch.setattr(site_cluster, "_map_of", lambda name, _: maps[name])
    first, second = (Random(n).randbytes(MIN_STRIPE) for n in range(2))
    async with linked(machines=3) as (a, b):
        await append_with_one_copy(a, first)
        await convert(a, scheme.redundancy())
        await append_with_one_copy(b, second)
        assert await a.files() == {"f": first + second}
        assert [*map(redundancy_of, await chunks_of(a, "f"))] == [scheme.redundancy()] * 2


@pytest.mark.parametrize("copies", [0, 2])
async def test_a_new_site_gets_a_converted_file_whose_old_chunk_is_lost(copies):
    async with make_sites(Random(1), {"a": 3, "b": 1, "c": 1}) as (a, b, c):
        await a.add(b, SITE)
        await append_with_one_copy(a, DATA)
        (old,) = await chunks_of(a, "f")
        await convert(a, copies)
        async with a.mount() as volume:
            await volume.mkdir("d")
            await volume.rename("f", "d/f")
        for node in a.world.nodes(CHUNK):
            await node.store.drop([old])
        await a.add(c, SITE)
        await sent(a, SITE, 20)
        assert await c.files() == {"d/f": DATA}


@pytest.mark.parametrize(("offset", "old_is_lost"), [(0, False), (0, True), (1, True)])
async def test_a_lost_chunk_that_only_this_site_had_is_replaced(offset, old_is_lost):
    async with linked(machines=3) as (a, b):
        await append_with_one_copy(a, DATA)
        (old,) = await chunks_of(a, "f")
        await convert(a, 2)
        if offset:
            await store_in_another_chunk(a, offset)
        (own,) = await chunks_of(a, "f")
        await sent(a)
        for node in a.world.nodes(CHUNK):
            await node.store.drop([own, old] if old_is_lost else [own])
        await a.power_cut(0)
        await sent(b, timeout=40)
        assert await a.files() == await b.files() == {"f": DATA}
        assert offset or await chunks_of(a, "f") == [own]
        assert await chunks_of(b, "f") == [old]


async def store_in_another_chunk(site, offset):
    async with site.mount() as volume:
        session, ino = volume.fs.session, (await volume.stat("f")).ino
        chunks = chunk_client(session.cluster, session.params)
        chunk = await chunks.prepare(bytes(offset) + DATA)
        await chunks.put_prepared(chunk, durable=True)
        extent = extents.in_chunk(0, len(DATA), chunk.chunk_id, offset, offset + len(DATA))
        await session.transact(lambda txn: txn.extend([extent.put(ino)]))
