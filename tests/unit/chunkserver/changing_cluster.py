"""Simulated chunkservers whose cluster map a test can change."""

import random
from contextlib import asynccontextmanager
from dataclasses import replace

import trio

from dfs.base.hashing import partition_of
from dfs.client.chunks.client import ChunkClient
from dfs.cluster.changes import mark_out
from dfs.cluster.changes.joint_quorum import ChunkProgress, blockers_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import SALT, ChunkCluster, SimClock, inline
from dfs.testing.simulator.network import SimNetwork


class KeptCluster(ChunkCluster):
    """Nodes with map keepers; `publish` gives a new map to some of them."""

    def __init__(self, *args, spare=1, **options):
        super().__init__(*args, **options)
        self.everybody = self.map.nodes
        nodes = tuple(replace(n, chunk_weight=0.0) for n in self.map.nodes[-spare:])
        self.map = ClusterMap.create(
            self.map.cluster_id, (*self.map.nodes[:-spare], *nodes), params=self.map.params
        )
        self.keepers = {}

    def keeper(self, name, rpc):
        return MapKeeper(self.map, rpc=rpc, clock=self.clock, random=self.random, own=name)

    def map_source(self, number, env):
        return self.keepers.setdefault(number, self.keeper(f"tcp://10.0.0.{number}:7402", env.rpc))

    def publish(self, new, numbers=None):
        self.map = new
        for number, keeper in self.keepers.items():
            if numbers is None or number in numbers:
                keeper.offer(new)

    def client(self, name="client", *, copies=0):
        rpc = self.network.endpoint(name)
        rpc.keeper = MapKeeper(self.map)
        return ChunkClient(
            *(rpc, rpc.keeper, self.clock),
            salt=SALT,
            copies=lambda: copies,
            random=self.random,
            offload=inline,
        )

    def weights(self, **weights):
        """The next map, with these weights of the nodes n1, n2, ..."""
        return self.map.begin(
            replace(n, chunk_weight=weights.get(n.name, n.chunk_weight)) for n in self.map.nodes
        )

    def lacking(self, away=()):
        reports = {
            i: ChunkProgress.from_fields(node.catch_up.complete()) for i, node in self.nodes.items()
        }
        return list(blockers_of(self.map, CHUNK, reports, away=away).reasons)

    def misplaced(self, ids):
        """The chunks that are not stored on exactly their replicas."""
        return [
            i
            for i in ids
            if {n for n, node in self.nodes.items() if node.store.has(i)}
            != set(self.map.replicas(CHUNK, partition_of(i)))
        ]


@asynccontextmanager
async def kept_cluster(count=5, **options):
    rng = random.Random(7)
    clock = SimClock()
    async with SimNetwork(rng, clock) as network, trio.open_nursery() as nursery:
        cluster = KeptCluster(rng, network, clock, nursery, count, **options)
        await cluster.start_all()
        client = cluster.client()
        await nursery.start(client.run)
        yield cluster, client
        nursery.cancel_scope.cancel()


async def put_some(cluster, client, count=60):
    ids = {}
    for _ in range(count):
        data = cluster.random.randbytes(2000)
        ids[await client.put(data, durable=True)] = data
    await trio.sleep(1)
    return ids


def with_out(cluster, *numbers):
    """The next map, in which the chunkservers of these numbers are out."""
    return ClusterMap.decode(mark_out.with_out(cluster.map.encode(), (), numbers))
