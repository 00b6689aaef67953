"""Proposes cluster maps in a simulated cluster that can be partitioned."""

import random

import trio

from dfs.base.clock import SystemClock
from dfs.base.hashing import digest, partition_of
from dfs.testing.clusters.changing_cluster import MapCluster
from dfs.testing.simulator.network import SimNetwork


async def run_cluster(body, nodes=3):
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n, nodes=nodes)
        await cluster.start()
        client = network.endpoint("client")
        await body(cluster, client)
        n.cancel_scope.cancel()


async def propose(client, machine, new, timeout=30):
    args = (new.epoch - 1, new.encode(), "why")
    (epoch,), _ = await client.call(machine.address, "map.propose", args, timeout=timeout)
    return epoch


def partition(volume):
    return partition_of(digest(volume))
