"""Damage costs only the damaged page: corrupt copies keep serving, and the repair combines them."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import MIN_STRIPE, Scheme, whole_id
from dfs.chunks.format import BLOCK, PAGE, ChunkHeader
from dfs.chunkserver.store.quarantine import SECTOR, read_around_errors
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.replica_check import wait_repaired
from dfs.client.opening import open_volume
from dfs.client.registry import create_volume
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, NotFound, StoreFailed
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.clusters.decay import rot
from tests.unit.chunkserver.running_servers import chunk_cluster, connected

DATA = Random(1).randbytes(4 * BLOCK)
both_formats = pytest.mark.parametrize("paged", [True, False])


async def stored(client, *, paged):
    chunk = await client.prepare(DATA, paged=paged)
    await client.put_prepared(chunk, durable=True)
    await trio.sleep(1)
    return chunk.chunk_id


async def damage(cluster, number, chunk_id, block):
    """Flip a bit in the first page of a block."""
    store = cluster.nodes[number].store
    _, (copy,) = await store.read(chunk_id)
    header = ChunkHeader.parse(copy)
    at = store.index.get(chunk_id).offset + header.size + header.offsets[block] + 1000
    cluster.disks[number].flip("segments/00000001.seg", at)


async def unreadable(read, unit, data=DATA):
    """Return the offsets of the units that fail. All others must be right."""
    failed = []
    for offset in range(0, len(data), unit):
        try:
            assert await read(offset, unit) == data[offset : offset + unit]
        except DfsError:
            failed.append(offset)
    return failed


def opened(world):
    chunks = partial(ChunkClient, offload=inline, machine=b"")
    return open_volume(world.connect("user"), "v", chunks=chunks)


@both_formats
async def test_replicas_that_are_damaged_in_different_places_repair_each_other(paged):
    async with chunk_cluster(3) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=paged)
        for number in cluster.nodes:
            await damage(cluster, number, chunk_id, block=number)
        assert await client.read(chunk_id, 0, len(DATA)) == DATA
        await trio.sleep(10)
        for node in cluster.nodes.values():
            await node.store.check(chunk_id)
            assert (node.status()["lost"], node.status()["quarantined"]) == (0, 0)


async def test_quarantined_copies_serve_reads_and_are_combined_after_a_restart():
    async with chunk_cluster(3) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=True)
        for number, node in cluster.nodes.items():
            node.repair.pause()
            await damage(cluster, number, chunk_id, block=number)
            assert await node.repair.verify(chunk_id) == "quarantined"
        assert await client.read(chunk_id, 0, len(DATA)) == DATA
        assert not any(node.store.has(chunk_id) for node in cluster.nodes.values())
        for number in [*cluster.nodes]:
            cluster.crash(number)
        await cluster.start_all()
        await trio.sleep(30)
        for node in cluster.nodes.values():
            await node.store.check(chunk_id)


@both_formats
async def test_the_only_copy_loses_one_unit_and_is_reported_as_lost(paged):
    async with chunk_cluster(1, n=1, w=1) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=paged)
        await damage(cluster, 1, chunk_id, block=2)
        await cluster.nodes[1].scrub.run_once()
        await trio.sleep(10)
        assert cluster.nodes[1].status()["lost"] == 1
        unit = PAGE if paged else BLOCK
        assert await unreadable(partial(client.read, chunk_id), unit) == [2 * BLOCK]

        await cluster.nodes[1].store.delete([chunk_id], 1 << 63)
        with pytest.raises(NotFound):
            await client.read(chunk_id, 0, PAGE)


async def test_a_full_disk_keeps_a_corrupt_copy_until_the_quarantine_has_room():
    async with chunk_cluster(3) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=False)
        node = cluster.nodes[1]
        await damage(cluster, 1, chunk_id, block=0)
        cluster.disks[1].full = True
        await node.repair.verify(chunk_id)
        await trio.sleep(10)
        assert node.store.has(chunk_id)
        assert chunk_id in node.repair.queue
        cluster.disks[1].heal()
        await trio.sleep(60)
        await node.store.check(chunk_id)
        assert cluster.disks[1].listdir("quarantine") == []


def test_an_unreadable_sector_costs_only_itself():
    bad = range(10 * SECTOR, 11 * SECTOR)

    class File:
        def pread(self, length, offset):
            if offset < bad.stop and bad.start < offset + length:
                raise StoreFailed("Input/output error")
            return DATA[offset : offset + length]

    expected = DATA[: bad.start] + bytes(SECTOR) + DATA[bad.stop :]
    assert read_around_errors(File(), 200_000, 100) == expected[100:200_100]


@pytest.mark.full
async def test_a_sequential_reader_loses_only_the_block_that_is_damaged_everywhere():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        data = Random(2).randbytes(32 * BLOCK)
        async with opened(world) as volume:
            await volume.write_bytes("/file", data)
        await trio.sleep(1)
        assert rot(world.machines, data[20 * BLOCK :]) == 3
        async with opened(world) as volume, volume.open("/file") as file:

            async def read(offset, length):
                await file.seek(offset)
                return await file.read(length)

            assert await unreadable(read, BLOCK, data) == [20 * BLOCK]


@pytest.mark.full
async def test_a_check_waits_for_a_stripe_whose_fragments_are_all_damaged():
    async with make_whole_cluster(Random(1), schemes=[Scheme(2, 1)]) as world:
        await create_volume(world.connect("operator"), "v", {"erasure": "2+1"})
        data = Random(2).randbytes(MIN_STRIPE)
        async with opened(world) as volume:
            await volume.write_bytes("/file", data)
        await trio.sleep(1)
        for number, machine in enumerate(world.machines, 1):
            ((part, entry),) = machine.services["chunk"].store.index.after(b"", 9)
            name = f"segments/{entry.segment:08d}.seg"
            machine.disks[CHUNK].flip(name, entry.offset + number * BLOCK)
        (checked,) = (await wait_repaired(world.connect("checker"), [whole_id(part)])).values()
        assert checked.good == 3
        async with opened(world) as volume:
            assert await volume.read_bytes("/file") == data
