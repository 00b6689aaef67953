"""Journal hosts on a simulated network."""

import contextlib
import random
from types import SimpleNamespace

import trio

from dfs.env import Env
from dfs.errors import (
    StoreFailed,
)
from dfs.metadata.journal.host import JournalHost
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.journal.simulation import genesis
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses

V = b"v" * 16
REPLICAS = (0, 1, 2)
FIRST = genesis(REPLICAS)


class Map:
    epoch = 1

    def __init__(self, count):
        self.nodes = [
            SimpleNamespace(number=i, metadata_addr=f"tcp://n{i}:1") for i in range(count)
        ]
        self.replica_nodes = REPLICAS

    def volume_replicas(self, volume):
        return self.replica_nodes


class Cluster:
    def __init__(self, nursery, network, count):
        self.nursery = nursery
        self.network = network
        self.map = Map(count)
        self.disks = [SimDisk(random.Random(i)) for i in range(count)]
        self.hosts = [None] * count
        self.ends = [None] * count
        self.scopes = [None] * count
        self.died = {}

    async def start(self, i, **options):
        self.ends[i] = end = self.network.endpoint(f"n{i}")
        rnd = random.Random(i)
        env = Env(SimClock(), self.disks[i], end, SimProcesses(rnd), rnd)
        self.hosts[i] = host = JournalHost(env, i, lambda: self.map, **options)
        await self.nursery.start(self._run, i, host, end)

    async def _run(self, i, host, end, *, task_status):
        with trio.CancelScope() as self.scopes[i]:
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(host.run)
                    handlers = host.handlers()
                    await end.serve(
                        f"tcp://n{i}:1", handlers, started=lambda _: task_status.started()
                    )
            except* StoreFailed as e:
                self.died[i] = e.exceptions[0]
                end.close()

    def stop(self, i):
        self.ends[i].close()
        self.disks[i].crash()
        self.scopes[i].cancel()

    def journal(self, i):
        return self.hosts[i].get(V)


@contextlib.asynccontextmanager
async def cluster(count=3, *, create=True, **options):
    async with (
        SimNetwork(random.Random(1), SimClock()) as network,
        trio.open_nursery() as nursery,
    ):
        made = Cluster(nursery, network, count)
        for i in range(count):
            await made.start(i, **options)
        if create:
            await made.hosts[0].create(V, FIRST, timeout=5)
            await trio.sleep(0.1)
        yield made
        nursery.cancel_scope.cancel()
