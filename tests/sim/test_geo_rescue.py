"""Links go on after a block of a chunk has decayed."""

from random import Random

import pytest
import trio

from dfs.admin.storage.rescuing import rescue_all
from dfs.chunks.format import BLOCK, ChunkHeader
from dfs.client.fsck import fsck
from dfs.cluster.map import CHUNK
from dfs.errors import NoQuorum
from dfs.geo import control
from dfs.testing.geo.site_cluster import chunk_client, make_sites
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.linked_sites import chunks_of, linked, sent, write

pytestmark = pytest.mark.full
DATA, NEW = Random(1).randbytes(6 * BLOCK), Random(2).randbytes(BLOCK)
PATCHED = DATA[:BLOCK] + NEW + DATA[2 * BLOCK :]


async def decay(site, block=1):
    """Damage one block of the chunk with `DATA`, and rescue the others."""
    (machine,) = site.world.machines
    store = machine.services["chunk"].store
    for part, entry in store.index.after(b"", 99):
        _, (copy,) = await store.read(part)
        if (header := ChunkHeader.parse(copy)).length == len(DATA):
            offset = entry.offset + header.size + header.offsets[block] + 1000
            machine.disks[CHUNK].flip(f"segments/{entry.segment:08d}.seg", offset)
    cluster = site.connect()
    await fsck(cluster, "v")
    await rescue_all(cluster, lambda params: chunk_client(cluster, params))


async def overwrite_block(site, path):
    async with site.mount() as volume, volume.open(path, "r+b") as file:
        await file.seek(BLOCK)
        await file.write(NEW)
    await trio.sleep(4)


async def test_sites_exchange_rescued_files_whose_chunks_were_lost_before_they_were_sent():
    async with linked() as (a, b):
        b.cut_off()
        for site, path in (a, "at a"), (b, "at b"):
            await write(site, **{path: DATA})
            await overwrite_block(site, path)
            await decay(site)
        b.cut_off(cut=False)
        await sent(a)
        await sent(b)
        assert await a.files() == await b.files() == {"at a": PATCHED, "at b": PATCHED}


async def test_an_absent_site_does_not_keep_a_rescued_file_from_the_others(monkeypatch):
    monkeypatch.setattr("dfs.geo.replicator.PATIENCE", 20)
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        for site in b, c:
            await a.add(site, SITE)
        await sent(a)
        for site in b, c:
            site.cut_off()
        await write(a, file=DATA)
        await overwrite_block(a, "file")
        await decay(a)
        b.cut_off(cut=False)
        await a.operate(control.wait_until_sent, SITE, 1, 120)
        assert await b.files() == {"file": PATCHED}
        c.cut_off(cut=False)
        await sent(a)
        assert await a.files() == await c.files() == {"file": PATCHED}


async def test_a_rescue_does_not_revive_a_file_that_a_peer_has_deleted(monkeypatch):
    async with linked() as (a, b):
        await write(a, file=DATA)
        await overwrite_block(a, "file")
        await sent(a)
        lost = (await chunks_of(b, "file"))[0]
        b.cut_off()
        async with b.mount() as volume:
            await volume.remove("file")
        await write(b, other=Random(3).randbytes(BLOCK))
        await decay(a)
        await trio.sleep(10)
        await b.world.nodes(CHUNK)[0].store.drop([lost])
        with monkeypatch.context() as slow:
            slow.setattr("dfs.geo.fetch.TreeFetcher.fetch", interrupted_fetch)
            b.cut_off(cut=False)
            await trio.sleep(45)
        await sent(b)
        await sent(a)
        assert [*await a.files()] == [*await b.files()] == ["other"]


async def interrupted_fetch(*_args):
    raise NoQuorum("the test's outage")


@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_two_clusters_repair_different_blocks_of_a_chunk_for_each_other(role):
    async with linked(role) as (a, b):
        await write(a, file=DATA)
        await sent(a, role)
        b.cut_off()
        await decay(a, block=1)
        await decay(b, block=3)
        await write(a, later=b"later")
        await trio.sleep(10)
        b.cut_off(cut=False)
        await trio.sleep(10)
        await sent(a, role)
        assert await a.files() == await b.files() == {"file": DATA, "later": b"later"}
