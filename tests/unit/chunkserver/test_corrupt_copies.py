"""Damage costs only the damaged page: corrupt copies keep serving, and the repair combines them."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import MIN_STRIPE, Scheme, fragment_id, whole_id
from dfs.chunks.format import BLOCK, PAGE, ChunkHeader
from dfs.chunkserver.replication import salvage
from dfs.chunkserver.store.quarantine import SECTOR, read_around_errors
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.replica_check import wait_repaired
from dfs.client.opening import open_volume
from dfs.client.registry import create_volume
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, DiskFull, NotFound, StoreFailed, UnknownMethod
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.disk import SimDisk
from tests.support.clusters.decay import rot
from tests.unit.chunkserver.changing_cluster import kept_cluster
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


@pytest.mark.parametrize("is_last", [True, False])
async def test_a_copy_that_decayed_before_a_crash_keeps_its_intact_pages(is_last):
    async with chunk_cluster(1, n=1, w=1, options=ChunkStoreOptions(reserve=0)) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=True)
        if not is_last:
            await client.put(b"later", durable=True)
        await damage(cluster, 1, chunk_id, block=2)
        for _ in range(2):
            cluster.crash(1)
            node = await cluster.start(1)
            await trio.sleep(10)
            assert (node.status()["lost"], node.status()["errors"]) == (0, ())
        assert await unreadable(partial(client.read, chunk_id), PAGE) == [2 * BLOCK]
        await trio.sleep(1)
        assert node.status()["lost"] == 1


async def finish_change(cluster, blockers, leaving):
    """End a transition as soon as possible, and take the emptied servers away at once."""
    with trio.fail_after(120):
        while blockers():  # noqa: ASYNC110  # It polls, like the driver of a transition.
            await trio.sleep(2)
    cluster.publish(cluster.map.finish_chunks())
    for number in leaving:
        cluster.crash(number)


@pytest.mark.full
@pytest.mark.parametrize("state", ["unnoticed", "quarantined", "full disk", "slow"])
async def test_a_replaced_server_hands_its_corrupt_copy_over(state):
    async with kept_cluster(2, n=1, w=1) as (cluster, client):
        chunk_id = await stored(client, paged=True)
        await damage(cluster, 1, chunk_id, block=2)
        old, new = cluster.nodes[1], cluster.nodes[2]
        if state == "full disk":
            old.store.quarantine.add = partial(refuse, old.store.quarantine)
        if state != "unnoticed":
            await old.repair.verify(chunk_id)
            await trio.sleep(100)
        if state == "slow":
            old.repair.pause()
        cluster.publish(cluster.weights(n1=0.0, n2=1.0))
        if state == "slow":
            await trio.sleep(60)
            assert (old.status()["to_move"], old.status()["single"]) == (1, 1)
            assert cluster.lacking()
            old.repair.resume()
        await finish_change(cluster, cluster.lacking, [1])
        assert cluster.disks[1].listdir("quarantine") == []
        assert await unreadable(partial(client.read, chunk_id), PAGE) == [2 * BLOCK]
        await cluster.start(1)
        await trio.sleep(60)
        assert new.status()["lost"] == 1


def refuse(quarantine, chunk_id, *_, torn):
    quarantine.enlist(chunk_id, torn=torn)
    raise DiskFull("no room")


@pytest.mark.full
async def test_a_server_that_cannot_adopt_delays_a_change_for_an_hour(monkeypatch):
    monkeypatch.setattr(salvage, "LOST_AFTER", 100.0)
    async with kept_cluster(2, n=1, w=1) as (cluster, client):
        chunk_id = await stored(client, paged=True)
        await damage(cluster, 1, chunk_id, block=2)

        async def unknown(*_, **__):
            raise UnknownMethod("chunk.adopt")

        cluster.nodes[2].store.adopt_corrupt = unknown
        cluster.publish(cluster.weights(n1=0.0, n2=1.0))
        await trio.sleep(60)
        assert cluster.lacking()
        assert "cannot be handed over (n2: " in str(cluster.nodes[1].status()["errors"])
        await finish_change(cluster, cluster.lacking, [])
        assert await unreadable(partial(client.read, chunk_id), PAGE) == [2 * BLOCK]


async def test_each_replica_gets_the_intact_pages_of_the_others():
    async with chunk_cluster(3) as cluster:
        client = await connected(cluster)
        chunk_id = await stored(client, paged=True)
        for number in cluster.nodes:
            await damage(cluster, number, chunk_id, block=0)
            await damage(cluster, number, chunk_id, block=number)
        cluster.crash(3)
        cluster.disks[3] = SimDisk(cluster.random)
        await cluster.start(3)
        await trio.sleep(30)
        cluster.crash(1)
        cluster.crash(2)
        assert await unreadable(partial(client.read, chunk_id), PAGE) == [0]


@pytest.mark.full
@pytest.mark.parametrize("is_known", [True, False])
async def test_a_replaced_server_hands_over_the_corrupt_fragment_of_a_lost_stripe(is_known):
    async with stripe_cluster(Scheme(2, 1), 4) as cluster:
        stripe_id = await cluster.plant([0], size=4 * BLOCK)
        fragment = fragment_id(stripe_id, 0)
        home = cluster.home(fragment)
        client = await connected(cluster)
        data = bytes(await client.read(stripe_id, 0, 2 * BLOCK))
        await damage(cluster, home, fragment, block=1)
        repair = cluster.nodes[home].repair
        if is_known:
            await repair.verify(fragment)
            await trio.sleep(10)
        repair.pause()
        cluster.reweigh(home, 0.0)
        await trio.sleep(20)
        assert cluster.blockers()
        repair.resume()
        await finish_change(cluster, cluster.blockers, [home])
        assert await unreadable(partial(client.read, stripe_id), BLOCK, data) == [BLOCK]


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
