"""A few simulated chunkservers, and a client of them."""

import random
from contextlib import asynccontextmanager

import trio

from dfs.testing.clusters.chunk_cluster import ChunkCluster, SimClock
from dfs.testing.simulator.network import SimNetwork


@asynccontextmanager
async def chunk_cluster(count=4, **options):
    rng = random.Random(1)
    clock = SimClock()
    async with SimNetwork(rng, clock) as network, trio.open_nursery() as nursery:
        cluster = ChunkCluster(rng, network, clock, nursery, count, **options)
        await cluster.start_all()
        yield cluster
        nursery.cancel_scope.cancel()


async def connected(cluster):
    client = cluster.client()
    await cluster.nursery.start(client.run)
    return client
