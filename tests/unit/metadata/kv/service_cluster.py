"""The key-value service on simulated nodes."""

from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

import trio

from dfs.cluster.formats import NEWEST, founding_entry
from dfs.cluster.map import METADATA
from dfs.env import Env
from dfs.metadata.digests import PartitionDigests
from dfs.metadata.kv.replica import partition_of_row, row_of
from dfs.metadata.kv.service import KvService
from dfs.metadata.store.engine import Store
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses
from tests.support.clusters.smallkv import make_map


class World:
    def __init__(self, network, cluster_map):
        self.network = network
        self.map = cluster_map
        self.keepers, self.kvs, self.stores, self.scopes = {}, {}, {}, {}
        self.disks = {}
        self.client = network.endpoint("client")

    async def call(self, node, method, *args, timeout=10.0):
        address = self.map.address(METADATA, node)
        result, _ = await self.client.call(
            address, method, args, timeout=timeout, epoch=self.map.epoch
        )
        return result

    def replicas(self, key):
        return self.map.read_replicas(METADATA, partition_of_row(row_of(0, key)))

    async def start(self, nursery, number, cluster_map, **given):
        env = Env(
            SimClock(),
            self.disks.setdefault(number, SimDisk(Random(number))),
            self.network.endpoint(f"n{number}"),
            SimProcesses(Random(1)),
            Random(number),
        )
        keeper = self.keepers[number] = MapKeeper(
            cluster_map, rpc=env.rpc, clock=env.clock, random=env.random
        )
        self.stores[number] = store = await Store.open(env)
        digests = PartitionDigests(store)
        digests.load()
        kv = self.kvs[number] = KvService(env, number, keeper, store, digests=digests, **given)

        async def life(*, task_status):
            with trio.CancelScope() as self.scopes[number]:
                async with trio.open_nursery() as inner:
                    inner.start_soon(store.run)
                    await inner.start(kv.run)
                    handlers = {
                        **kv.handlers(),
                        "map.get": lambda c, a, d: ((keeper().encode(),), b""),
                    }
                    await env.rpc.serve(
                        cluster_map.address(METADATA, number), handlers, started=task_status.started
                    )

        await nursery.start(life)

    def crash(self, number):
        self.scopes[number].cancel()
        self.network.endpoint(f"n{number}")


@asynccontextmanager
async def running(count=3, *, level=NEWEST, **given):
    """`level` is the format with which the cluster was created."""
    async with SimNetwork(Random(7), SimClock()) as network, trio.open_nursery() as nursery:
        world = World(network, replace(make_map(count), banned=(founding_entry(level),)))
        world.nursery = nursery
        for node in world.map.nodes:
            await world.start(nursery, node.number, world.map, **given)
        yield world
        nursery.cancel_scope.cancel()
