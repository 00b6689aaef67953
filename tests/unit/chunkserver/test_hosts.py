"""Machines with several chunkservers: acknowledged data survives the loss of any one machine.

The machine h1 has the servers 1 to 3, h2 has 4 to 6, and h3 has 7 to 9. A *stand-in* is a server
that takes a chunk in place of a replica that is down.
"""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from dfs.cluster.map import CHUNK
from dfs.errors import NoQuorum
from dfs.testing.clusters.chunk_cluster import ChunkCluster, SimClock
from dfs.testing.simulator.network import SimNetwork
from tests.unit.chunkserver.changing_cluster import kept_cluster

pytestmark = pytest.mark.full


@asynccontextmanager
async def machines(hosts, seed=0):
    """That many machines with three disks each, and a client."""
    rng, clock = random.Random(seed), SimClock()
    async with SimNetwork(rng, clock) as network, trio.open_nursery() as nursery:
        cluster = ChunkCluster(rng, network, clock, nursery, 3 * hosts, per_host=3)
        await cluster.start_all()
        client = cluster.client()
        await nursery.start(client.run)
        yield cluster, client
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_an_acknowledged_chunk_is_on_two_machines(seed, durable):
    async with machines(3, seed) as (cluster, client):
        for number in (1, 2, 3, *cluster.random.sample((4, 5, 6), 2)):
            cluster.crash(number)  # one machine, and two of the three disks of another
        for _ in range(20):
            chunk_id = await client.put(cluster.random.randbytes(2000), durable=durable)
            await client.sync()
            holders = (n for n, node in cluster.nodes.items() if node.store.has(chunk_id))
            assert {cluster.map.node(n).host for n in holders} == {"h2", "h3"}


async def test_a_sync_is_not_proven_by_two_disks_of_one_machine():
    async with machines(3) as (cluster, client):
        for number in (1, 2, 3):
            cluster.crash(number)
        for _ in range(20):
            chunk_id = await client.put(cluster.random.randbytes(2000))
            await trio.sleep(1)
            if sum(bool(cluster.nodes[n].store.has(chunk_id)) for n in (7, 8, 9)) == 2:
                break
            await client.sync()
        else:
            pytest.fail("no stand-in was on the third machine")
        for number in (4, 5, 6):
            cluster.crash(number)
        with pytest.raises(NoQuorum, match="on fewer than 2 hosts"):
            await client.sync()


async def test_a_cluster_of_two_machines_writes_while_one_is_down():
    async with machines(2) as (cluster, client):
        for number in (1, 2, 3):
            cluster.crash(number)
        chunk_id = await client.put(b"data", durable=True)
        assert bytes(await client.read(chunk_id, 0, 4)) == b"data"


async def test_a_server_whose_disk_failed_is_seen_as_gone_and_still_serves_reads():
    async with kept_cluster(4, gossip=True) as (cluster, client):
        chunk_id = await client.put(b"old data", durable=True)
        await trio.sleep(10)
        seen_by_2 = cluster.nodes[2].presence.gossip
        assert seen_by_2.status(1, CHUNK) == "alive"
        cluster.disks[1].fail_next("write", count=10_000)
        await client.put(b"new data", durable=True)
        await trio.sleep(20)
        assert seen_by_2.status(1, CHUNK) == "dead"
        for number in (2, 3, 4):
            cluster.crash(number)
        assert bytes(await client.read(chunk_id, 0, 8)) == b"old data"
