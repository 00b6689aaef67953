"""Programs that override methods of the chunk client with the signatures of release 0.5."""

from functools import partial
from random import Random

import pytest

from dfs.base.ids import Scheme
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.reader import ChunkReader
from dfs.client.opening import open_volume
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster

pytestmark = pytest.mark.full
SCHEME = Scheme(2, 1)


class ReleasedReader(ChunkReader):
    async def read(self, chunk_id, offset, length):
        return await super().read(chunk_id, offset, length)

    async def fetch(self, chunk_id, first, count, verified, *, everywhere=False):
        return await super().fetch(chunk_id, first, count, verified, everywhere=everywhere)


class ReleasedClient(ChunkClient):
    reader_class = ReleasedReader
    barriers = 0

    async def sync(self):
        self.barriers += 1
        await super().sync()


CHUNKS = partial(ReleasedClient, offload=inline, machine=b"")


@pytest.mark.parametrize("hard", [False, True])
async def test_a_commit_calls_a_sync_without_arguments(hard):
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with open_volume(world.connect("c"), "v", chunks=CHUNKS, hard=hard) as volume:
            await volume.write_bytes("f", Random(1).randbytes(5 << 20))
            assert volume.chunks.barriers
            assert volume.chunks.statistics()["unsynced"] == 0


@pytest.mark.parametrize("redundancy", [0, SCHEME.redundancy()], ids=["replicas", "stripes"])
async def test_a_reader_without_detours_reads(redundancy):
    async with make_whole_cluster(Random(1), schemes=[SCHEME]) as world:
        cluster = world.connect("c")
        client = CHUNKS(
            *(cluster.rpc, cluster.get_map, cluster.clock),
            salt=bytes(16),
            copies=lambda: redundancy,
            random=cluster.random,
        )
        data = Random(1).randbytes(1 << 20)
        chunk_id = await client.put(data)
        assert client.statistics()["erasure_fallbacks"] == 0
        assert await client.read(chunk_id, 0, len(data)) == data
        assert len(await client.read_encoded(chunk_id)) > len(data)
