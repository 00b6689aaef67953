"""A chunk client behind a link, and faults for its simulated servers."""

from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from dfs.chunks import format as chunks
from dfs.chunkserver.service import ChunkNode
from dfs.client.chunks.client import ChunkClient
from dfs.cluster.map import CHUNK
from dfs.errors import NoQuorum
from dfs.rpc import calls
from dfs.testing.clusters.chunk_cluster import SALT, ChunkCluster, SimClock
from dfs.testing.simulator.network import SimNetwork
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkOfferRequest, ChunkPullRequest

SIZE = 300_000
FAST = 10_000_000  # bytes a second
with_mutant = pytest.mark.parametrize(
    "mutant", [False, pytest.param(True, marks=pytest.mark.mutant)]
)


class NodeWithoutCatchUp(ChunkNode):
    """Has only the copies that writes have brought."""

    async def recover(self):
        await super().recover()
        self.workers = ()


class Scene:
    """A client behind a link."""

    def __init__(self, cluster, rate, host, copies=0):
        self.cluster = cluster
        self.network = cluster.network
        self.link = cluster.network.add_link(rate, ["client"])
        self.client = cluster.client(client_class=partial(ChunkClient, host=host), copies=copies)
        self.ids = []
        self.bytes = 0

    async def put(self, size=SIZE, **options):
        self.bytes += size
        self.ids.append(await self.client.put(self.cluster.random.randbytes(size), **options))

    async def copy(self, count, size=SIZE):
        """Write and sync chunks, and return the seconds that this took."""
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(self.put, size)
        await self.client.sync()
        return trio.current_time() - began

    def times_sent(self):
        return self.link.up.carried / self.bytes

    def copies(self):
        return {sum(node.store.has(i) for node in self.cluster.nodes.values()) for i in self.ids}

    def break_node(self, number, fault):
        name = f"n{number}"
        if fault == "slow link":
            self.network.add_link(10_000, [name])
        elif fault == "hung disk":
            self.cluster.disks[number].hang()
        elif fault == "full disk":
            self.cluster.nodes[number].store.disk_watch._usage = lambda: (1 << 30, 0)
        elif fault == "silent":
            self.network.isolate(name)
        elif fault == "dead":
            self.cluster.crash(number)
        else:
            assert fault == "cut from peers"
            for other in sorted(self.cluster.disks.keys() - {number}):
                self.network.block(name, f"n{other}")

    def slow_syncs(self, seconds, numbers):
        for number in numbers:
            store = self.cluster.nodes[number].store

            async def sync(real=store.sync):
                await trio.sleep(seconds)
                await real()

            store.sync = sync

    async def time_outage_after_slow_syncs(self, size, working):
        """Return the seconds until a queue of puts has failed on a lane that expects slow disks."""
        self.slow_syncs(5, self.cluster.nodes)
        await self.put(size, durable=True)
        return await self._time_outage(size, working)

    async def time_outage_on_slow_link(self, size):
        """The same at 2 Mbit/s, while one server takes the bytes. The client must then recover."""
        await self.cluster.nursery.start(self.client.run)
        self.link.up.rate = 250_000
        await self.copy(1, size)
        seconds = await self._time_outage(size, working=1)
        self.network.heal()
        await self.copy(1)
        await trio.sleep(10)
        assert self.client.statistics()["in_flight"] == 0
        return seconds

    async def _time_outage(self, size, working):
        async def fail():
            with pytest.raises(NoQuorum):
                await self.put(size)

        for number in sorted(self.cluster.nodes)[working:]:
            self.break_node(number, "silent")
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(fail)
        return trio.current_time() - began

    async def call(self, number, method, request, data=b"", epoch=0):
        address = self.cluster.map.address(CHUNK, number)
        rpc = self.client.rpc
        reply, _ = await calls.call(rpc, address, method, request, data, timeout=9, epoch=epoch)
        return reply

    async def offer(self, chunk_id, data):
        """Offer bytes to server 1, and return the request that pulls them."""
        await self.call(1, chunk_rpc.OFFER, ChunkOfferRequest(chunk_id, 7, 3, b""), data)
        return ChunkPullRequest(
            chunk_id,
            ticket=7,
            source=1,
            size=len(data),
            durable=False,
            reserve=0,
            priority=2,
            link_timeout=0,
        )


@asynccontextmanager
async def scene(rate=FAST, *, nodes=3, host="", node_class=NodeWithoutCatchUp, **options):
    random, clock = Random(1), SimClock()
    async with SimNetwork(random, clock, **options) as network, trio.open_nursery() as nursery:
        cluster = ChunkCluster(random, network, clock, nursery, nodes, node_class=node_class)
        await cluster.start_all()
        yield Scene(cluster, rate, host)
        nursery.cancel_scope.cancel()


def encoded(data):
    chunk_id, buffers = chunks.encode(data, SALT)
    return chunk_id, b"".join(buffers)
