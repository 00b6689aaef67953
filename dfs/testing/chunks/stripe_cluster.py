"""Simulated chunkservers with an erasure coding scheme, a changing map and replaceable disks."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cache
from random import Random
from typing import Any
from unittest.mock import patch

import trio

from dfs.base.ids import Scheme, fragment_id, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments, reed_solomon
from dfs.chunkserver.service import ChunkNode
from dfs.cluster.changes.joint_quorum import ChunkProgress, blockers_of
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.env import Buffers, Env
from dfs.errors import Corrupt, NotFound
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import SALT, ChunkCluster, SimClock, cluster_map
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork


@cache
def _first_map(scheme: Scheme, count: int, per_host: int) -> ClusterMap:
    return cluster_map(count, per_host=per_host).with_scheme(scheme, force=True)


class StripeCluster(ChunkCluster):
    """A `ChunkCluster` whose servers learn at once of new maps and of servers that are down."""

    def __init__(self, *args: Any, scheme: Scheme, per_host: int) -> None:
        super().__init__(*args, per_host=per_host)
        self.scheme = scheme
        self.map = _first_map(scheme, len(self.disks), per_host)
        self.keepers: dict[int, MapKeeper] = {}
        self._rpc = self.network.endpoint("tester")
        running = self.nodes

        class InformedNode(ChunkNode):
            def _peer_status(self, number: int) -> str:
                return "alive" if number in running else "dead"

        self.node_class = InformedNode

    def map_source(self, number: int, env: Env) -> MapKeeper:
        self.keepers[number] = MapKeeper(self.map)
        return self.keepers[number]

    def publish(self, new: ClusterMap) -> None:
        self.map = new
        for number in self.nodes:
            self.keepers[number].offer(new)

    def reweigh(self, number: int, weight: float) -> None:
        """Begin a transition in which one server gets another weight."""
        nodes = (
            replace(n, chunk_weight=weight) if n.number == number else n for n in self.map.nodes
        )
        self.publish(self.map.begin(nodes, bend=False))

    def blockers(self) -> tuple[str, ...]:
        """Return the reasons why the transition cannot end."""
        reports = {
            i: ChunkProgress.from_fields(n.catch_up.complete()) for i, n in self.nodes.items()
        }
        return blockers_of(self.map, CHUNK, reports, away=self.disks.keys() - self.nodes).reasons

    async def replace_disks(self, numbers: Iterable[int]) -> None:
        """Restart servers on empty disks."""
        for number in numbers:
            self.crash(number)
            self.disks[number] = SimDisk(self.random)
        await self.start_missing()

    async def start_missing(self) -> None:
        for number in sorted(self.disks.keys() - self.nodes):
            await self.start(number)

    async def catch_up(self) -> None:
        """Wake catch-up and hand-over, as the gossip would, and give them time for a pass."""
        for node in self.nodes.values():
            node.catch_up.wake()
            node.hand_over.wake()
        await trio.sleep(30)

    async def call(self, number: int, method: str, *args: Any, data: Buffers = b"") -> Any:
        address = self.map.address(CHUNK, number)
        epoch = self.map.epoch
        return (await self._rpc.call(address, method, args, data, timeout=5, epoch=epoch))[0]

    async def plant(
        self, indexes: Iterable[int] | None = None, *, size: int = 3000, wrong_parity: bool = False
    ) -> bytes:
        """Store all or some fragments of a new stripe without a client, and return its ID."""
        _, encoded = chunks.encode(self.random.randbytes(size), SALT)
        parity = reed_solomon.parity

        def noise(*args: Any) -> list[bytes]:
            return [self.random.randbytes(len(block)) for block in parity(*args)]

        with patch.object(reed_solomon, "parity", noise if wrong_parity else parity):
            stripe_id, parts = fragments.split(encoded, self.scheme)
        for index in range(self.scheme.width) if indexes is None else indexes:
            chunk_id = fragment_id(stripe_id, index)
            await self.call(self.home(chunk_id), "chunk.put", chunk_id, True, 0, data=parts[index])
        return stripe_id

    def home(self, chunk_id: bytes) -> int:
        return replicas_of(self.map, chunk_id)[0]

    def flip(self, number: int, chunk_id: bytes) -> None:
        """Damage a stored fragment."""
        if entry := self.nodes[number].store.index.get(chunk_id):
            at = entry.offset + self.random.randrange(entry.stored)
            self.disks[number].flip(f"segments/{entry.segment:08d}.seg", at)

    async def holders(self, chunk_id: bytes) -> list[int]:
        """Return the running servers that have an intact copy of a fragment."""
        found = []
        for number, node in sorted(self.nodes.items()):
            try:
                await node.store.check(chunk_id)
            except Corrupt, NotFound:
                continue
            found.append(number)
        return found

    async def misplaced(self, stripe_ids: Iterable[bytes]) -> list[bytes]:
        """Return the fragments that are not intact on their server, or that are also elsewhere."""
        ids = [i for stripe_id in stripe_ids for i in stored_ids(stripe_id)]
        return [i for i in ids if await self.holders(i) != [self.home(i)]]

    def stamp(self, chunk_id: bytes) -> int:
        """Return the newest stamp of a fragment, or 0 if no server has it."""
        entries = (node.store.index.get(chunk_id) for node in self.nodes.values())
        return max((entry.stamp for entry in entries if entry), default=0)

    def served_bytes(self) -> int:
        return sum(node.chunk_handlers.served_bytes for node in self.nodes.values())

    def rebuilt(self) -> int:
        return sum(node.rebuilder.rebuilt for node in self.nodes.values())


@asynccontextmanager
async def stripe_cluster(
    scheme: Scheme, count: int, *, per_host: int = 1, seed: int = 0
) -> AsyncIterator[StripeCluster]:
    """Run `count` servers, also if they are too few for the scheme."""
    random = Random(seed)
    clock = SimClock()
    async with SimNetwork(random, clock) as network, trio.open_nursery() as nursery:
        cluster = StripeCluster(
            random, network, clock, nursery, count, scheme=scheme, per_host=per_host
        )
        await cluster.start_all()
        yield cluster
        nursery.cancel_scope.cancel()
