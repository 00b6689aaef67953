"""Paged chunks between the chunk client and simulated chunkservers."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.base.ids import MIN_STRIPE, Scheme, as_paged, is_paged, scheme_of
from dfs.chunks.format import BLOCK, PAGE
from dfs.chunkserver.store.open_segments import segment_name
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.store import prepare_chunk
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.cluster.chunk_replicas import replicas_of
from dfs.errors import InvalidArgument
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from tests.unit.chunks.fragment_samples import SEALER

SCHEME = Scheme(k=4, m=2)
DATA = bytes(BLOCK) + Random(1).randbytes(MIN_STRIPE)


@asynccontextmanager
async def written(size):
    async with stripe_cluster(SCHEME, 6, per_host=2) as cluster:
        client = cluster.client(copies=SCHEME.redundancy())
        client.encrypt(SEALER)
        prepared = await prepare_chunk(client, DATA[:size], paged=True)
        await client.put_prepared(prepared, durable=True)
        await trio.sleep(0.1)
        assert is_paged(prepared.chunk_id)
        yield cluster, client, prepared.chunk_id


def served(cluster):
    return sum(node.chunk_handlers.served_bytes for node in cluster.nodes.values())


@pytest.mark.parametrize("size", [MIN_STRIPE - 1, MIN_STRIPE], ids=["replicas", "stripe"])
async def test_a_page_costs_a_page_and_survives_the_loss_of_two_servers(size):
    async with written(size) as (cluster, client, chunk_id):
        assert bool(scheme_of(chunk_id)) == (size == MIN_STRIPE)
        at = 5 * BLOCK + 3 * 4096
        before = served(cluster)
        assert await client.read(chunk_id, at, 4096) == DATA[at : at + 4096]
        assert PAGE < served(cluster) - before < PAGE + 1024
        with pytest.raises(InvalidArgument):
            await client.read(chunk_id, size - 1, 2)
        for number in replicas_of(cluster.map, chunk_id)[:2]:
            cluster.crash(number)
        assert await client.read(chunk_id, at, 4096) == DATA[at : at + 4096]
        assert await client.read(chunk_id, 1, size - 1) == DATA[1:size]


async def test_a_damaged_page_is_read_from_another_replica_and_repaired():
    async with written(2 * BLOCK) as (cluster, client, chunk_id):
        intact, *damaged = replicas_of(cluster.map, chunk_id)
        for number in damaged:
            entry = cluster.nodes[number].store.index.get(chunk_id)
            cluster.disks[number].flip(segment_name(entry.segment), entry.offset + entry.stored - 1)
        scheduler_of(client.rpc, cluster.clock).speeds.note(intact, PAGE, 1.0)  # It is asked last.
        assert await client.read(chunk_id, 2 * BLOCK - 9, 9) == DATA[2 * BLOCK - 9 : 2 * BLOCK]
        assert client.statistics()["corrupt"] == 2
        await trio.sleep(10)
        assert await cluster.holders(chunk_id) == sorted([intact, *damaged])


async def test_a_client_that_would_encode_a_chunk_differently_renews_it():
    async with written(BLOCK) as (cluster, _, chunk_id):
        stores = [cluster.nodes[number].store for number in replicas_of(cluster.map, chunk_id)]
        for store in stores[1:]:
            await store.drop([chunk_id])
        await renew_chunks(cluster.client("keyless"), cluster.clock, {chunk_id: BLOCK})
        assert sum(store.has(chunk_id) for store in stores) >= 2


@pytest.mark.parametrize("sealer", [None, SEALER])
def test_the_disk_cache_keeps_a_single_page(sealer):
    form = CacheFormat(bytes(16), sealer)
    chunk_id = as_paged(bytes(32))
    position, record = form.encode(chunk_id, 9 * PAGE, DATA[-PAGE:])
    assert form.span(9 * PAGE + 1, 10, chunk_id) == (position, len(record))
    assert form.decode(chunk_id, 9 * PAGE + 1, 10, record) == DATA[-PAGE:][1:11]
    assert form.decode(chunk_id, 9 * PAGE, PAGE + 1, record) is None
