"""Good bytes repair bad ones, and a disk's corruptions are remembered."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import MIN_STRIPE, Scheme
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.opening import open_volume
from dfs.client.registry import create_volume
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from tests.support.clusters.decay import rot
from tests.unit.client.backup.streams import send, take

DATA = Random(1).randbytes(MIN_STRIPE)
full = pytest.mark.full


def opened(world, name="v", client=ChunkClient):
    return open_volume(
        world.connect("user"), name, chunks=partial(client, offload=inline, machine=b"")
    )


@pytest.mark.parametrize("client", [DedupChunkClient, pytest.param(ChunkClient, marks=full)])
@pytest.mark.parametrize("erasure", [None, pytest.param("2+1", marks=full)])
async def test_writing_known_data_replaces_its_corrupt_copies(client, erasure):
    async with make_whole_cluster(Random(1), schemes=[Scheme(2, 1)]) as world:
        await create_volume(world.connect("operator"), "v", {"erasure": erasure})
        async with opened(world) as volume:
            await volume.write_bytes("/old", DATA)
        await trio.sleep(1)
        assert rot(world.machines, DATA) + rot(world.machines, DATA[-2000:]) >= 2
        async with opened(world, client=client) as volume:
            await volume.write_bytes("/new", DATA)
        async with opened(world) as volume:
            assert await volume.read_bytes("/new") == await volume.read_bytes("/old") == DATA


@full
async def test_known_data_that_is_intact_is_not_sent():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with opened(world, client=DedupChunkClient) as volume:
            for name in ("/old", "/new"):
                await volume.write_bytes(name, DATA)
            assert volume.chunks.known_bytes == len(DATA)


@full
async def test_a_received_stream_replaces_corrupt_copies():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with opened(world) as volume:
            await volume.write_bytes("/file", DATA)
        stream = (await send(world, "v")).all()
        assert rot(world.machines, DATA) == 3
        await take(world, "copy", stream)
        async with opened(world, "copy") as volume:
            assert await volume.read_bytes("/file") == DATA


@full
async def test_a_late_report_of_corruption_does_not_remove_the_new_copy():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with opened(world) as volume:
            await volume.write_bytes("/file", DATA)
        server = world.nodes("chunk")[0]
        ((chunk_id, _),) = server.store.index.after(b"", 9)
        await server.repair.handle_corrupt(chunk_id, "found before a put replaced it")
        assert server.store.has(chunk_id)
        assert server.status()["corruptions"] == ()


@full
async def test_corruptions_in_two_scrubs_outlast_their_repair_and_a_restart():
    files = [Random(number).randbytes(70_000) for number in range(3)]
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with opened(world) as volume:
            for number, data in enumerate(files):
                await volume.write_bytes(f"/{number}", data)
        machine = world.machines[0]
        for decayed in (files[:2], files[2:]):
            await trio.sleep(5)
            assert all(rot([machine], data) for data in decayed)
            await machine.services["chunk"].scrub.run_once()
        await trio.sleep(5)
        machine.crash()
        await machine.start()
        status = machine.services["chunk"].status()
        assert ([replicas for *_, replicas in status["corruptions"]], status["corrupt"]) == (
            [2, 1],
            0,
        )
