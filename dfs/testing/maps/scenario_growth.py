"""A cluster grows to three copies under load and power failures, then loses its first machine.

The seed selects how: an operator raises the replication factor from one or from two, or the cluster
was created to grow and new daemons join by themselves. Clients write commits, blobs, KV entries and
chunks throughout. One client keeps the first map until the growth has ended.

The first machine is lost as soon as the last transition has ended. Every acknowledged write must
then be readable, new writes must succeed, and the remaining voters must be able to change the map.
"""

import contextlib
from collections.abc import Callable
from dataclasses import astuple, replace
from functools import cache
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import CLUSTER_SPACE
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.chunks.client import ChunkClient
from dfs.cluster import map as cluster_map
from dfs.cluster.changes.edits import NewNode, Undrain, admit_node, apply_edits
from dfs.cluster.changes.joint_quorum import TransitionRules
from dfs.cluster.map import ROLES, ClusterMap, ClusterNode
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.errors import DfsError
from dfs.metadata.sync import rejoin
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import (
    CLUSTER_ID,
    SALT,
    MapCluster,
    MapClusterHost,
    member,
)
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps.scenario_maps import VOLUMES, LoadClient, MapsRun
from dfs.testing.simulator.host import SimHost
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged

NAME = "growth"
WAIT_TIMEOUT = 300.0  # seconds for anything that is awaited
OUTAGE = 30.0  # seconds; long enough for gossip to declare a daemon dead

MUTANTS = {
    "unfenced": "requests and progress reports from before the change still count",
    "one_voter": "the first node stays the only voter",
    "single_holder": "chunks count as moved while their only holder is down",
    "missed_step": "a replica that missed a step of the transition waits for the lost machine",
}
_RULES: dict[str, list[tuple[object, str, object]]] = {
    "unfenced": [(ClusterMap, "last_change", lambda *_: 1)],
    "one_voter": [(cluster_map, "next_voters", lambda _members, voters, *_: voters)],
    "single_holder": [(TransitionRules, "holders", lambda *_: 1)],
    "missed_step": [
        (rejoin, "replica_since", lambda m, _partition: m.epoch),
        (rejoin.PullFirst, "is_intact", lambda *_: False),
    ],
}


def whole_machine(number: int) -> ClusterNode:
    return replace(member(number), chunk_addr=f"tcp://chunks{number}:1")


@cache
def _first_map(nodes: int, grow: bool) -> ClusterMap:
    return ClusterMap.create(CLUSTER_ID, map(whole_machine, range(1, nodes + 1)), grow=grow)


class _ChunkserverHost(SimHost):
    """A chunkserver that stores its map and follows the changes."""

    def __init__(self, cluster: MapCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.name = f"chunks{number}"
        self.address = whole_machine(number).chunk_addr
        self._nursery = cluster.nursery
        self._saved = [cluster.newest.encode()]

    async def start(self) -> None:
        env, endpoint = self.make_env()
        keeper = MapKeeper(
            ClusterMap.decode(self._saved[-1]),
            save=self._saved.append,
            rpc=endpoint,
            clock=env.clock,
            random=env.random,
            own=self.address,
        )
        options = ChunkStoreOptions(segment_size=1 << 20, reserve=0)
        node = ChunkNode(env, self.number, keeper, options=options)

        async def run(task_status: trio.TaskStatus[str]) -> None:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(keeper.poll)
                    await node.run(self.address, task_status=task_status)

        await self._nursery.start(run)


class DataClient(LoadClient):
    """Also writes chunks and KV entries."""

    pace = 1.0

    def __init__(self, run: MapsRun, number: int, copies: int = 0) -> None:
        super().__init__(run, number)
        self.chunks = ChunkClient(
            self.endpoint,
            self.keeper,
            self.cluster.clock,
            salt=SALT,
            copies=lambda: copies,
            random=self.random,
            offload=inline,
        )
        self.synced: dict[bytes, bytes] = {}  # chunk ID -> content
        self.keys: list[bytes] = []

    async def kv(self, method: str, *args: Any) -> Any:
        address = self.random.choice(list(self.cluster.machines.values())).address
        return (await self.endpoint.call(address, method, (*args, {}), timeout=5))[0]

    async def write_chunk(self, pause: float = 0.0) -> None:
        data = self.random.randbytes(100)
        chunk_id = await self.chunks.put(data)
        await trio.sleep(pause)  # the map may change between the put and its barrier
        await self.chunks.sync()
        self.synced[chunk_id] = data

    async def write_data(self) -> None:
        while not self.stop:
            key = self.random.randbytes(8)
            with contextlib.suppress(DfsError):  # only acknowledged writes count
                await self.kv("kv.put", 0, key, key, None)
                self.keys.append(key)
            with contextlib.suppress(DfsError):
                await self.write_chunk(self.random.random())
            await trio.sleep(self.random.uniform(0, self.pace))

    async def check_data(self) -> None:
        for key in list(self.keys):
            values, *_ = await self.kv("kv.get", 0, key)
            if set(values) != {key}:
                raise Violation(f"an acknowledged KV entry is lost: {key.hex()}")
        for chunk_id, data in list(self.synced.items()):
            try:
                found = await self.chunks.read(chunk_id, 0, len(data))
            except DfsError as e:
                raise Violation(f"a synced chunk is lost: {e}") from e
            if bytes(found) != data:
                raise Violation(f"chunk {chunk_id.hex()} has other content")
        try:
            await self.blobs.get_many(list(self.stored), timeout=20)
        except DfsError as e:
            raise Violation(f"an acknowledged blob is lost: {e}") from e


class GrowthRun(MapsRun):
    """One schedule."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, None)
        self.nodes, self.automatic = ((1, False), (1, True), (2, False))[seed % 3]
        self.source_fails = seed % 4 == 0  # before it has handed over any chunk
        self.servers: dict[int, _ChunkserverHost] = {}

    async def main(self) -> None:
        """Grow the cluster and lose its first machine; raise `Violation`."""
        self.network = network = SimNetwork(
            Random(self.random.random()), SystemClock(), duplicate=0.01, reorder=0.02
        )
        async with network, trio.open_nursery() as nursery:
            await self.found(nursery)
            stale, *writers = clients = [DataClient(self, n) for n in range(len(VOLUMES))]
            self.clients = [*clients]
            await stale.kv("kv.put", CLUSTER_SPACE, KEY, ClusterSettings(60.0).encode(), None)
            async with trio.open_nursery() as load:
                for client in writers:
                    load.start_soon(client.run)
                    load.start_soon(client.write_data)
                await self.progress(writers)
                network.drop = self.random.choice([0.0, 0.01])
                await self.grow()
                network.drop = 0.0
                await stale.write_chunk()
                self.cluster.machines.pop(1).crash()
                self.servers.pop(1).crash()
                load.start_soon(stale.run)
                load.start_soon(stale.write_data)
                await self.progress(clients)
                for client in clients:
                    client.stop = True
            for client in clients:
                await client.check_data()
                self.check_journal(client.volume)
            await self.propose(lambda m: m.with_operators([b"another operator"]))
            nursery.cancel_scope.cancel()

    def first_map(self) -> ClusterMap:
        return _first_map(self.nodes, self.automatic)

    async def found(self, nursery: trio.Nursery) -> None:
        """Start the first machines and create the volumes."""
        self.cluster = cluster = MapCluster(
            self.random.randrange(1 << 30),
            self.network,
            nursery,
            nodes=self.nodes,
            initial=self.first_map(),
        )
        await cluster.start()
        for number in cluster.machines:
            await self.add_chunkserver(number)
        self.operator = self.network.endpoint("operator")
        for volume in VOLUMES:
            await cluster.create(volume, self.operator)
        cluster.on_map = self.check_phase

    async def add_chunkserver(self, number: int) -> None:
        self.servers[number] = _ChunkserverHost(self.cluster, number)
        await self.servers[number].start()

    async def grow(self) -> None:
        """Add machines until there are three, with power failures during each transition."""
        joining = range(self.nodes + 1, 4)
        for number in joining:
            await self.join(number)
            if self.automatic and (number == 3 or self.random.random() < 0.5):
                await self.disturb_until(number)
        if not self.automatic:
            edits = [Undrain(member(number).name) for number in joining]
            await self.propose(lambda m: apply_edits(m, edits))
            await self.disturb_until(3)

    async def join(self, number: int) -> None:
        """Start a machine as a member without data."""
        new = NewNode(*astuple(whole_machine(number))[1:])
        if not self.automatic:
            new = replace(new, metadata_weight=0.0, chunk_weight=0.0)
        await self.propose(lambda m: admit_node(m, new))
        await self.cluster.add_machine(number)
        await self.add_chunkserver(number)

    async def disturb_until(self, copies: int) -> None:
        """Cut the power of daemons during transitions, until both roles have that many copies."""
        cluster = self.cluster
        hosts: list[MapClusterHost | _ChunkserverHost]
        hosts = [*cluster.machines.values(), *self.servers.values()]

        def done() -> bool:
            m = cluster.newest
            return m.transition is None and min(map(m.copies, ROLES)) == copies

        for turn in range(self.random.randrange(1, 5)):
            await self.until(lambda: cluster.newest.transition or done(), "a transition")
            if done():
                break
            victims = self.random.sample(hosts, self.random.randint(1, 2))
            outage = self.random.choice([0.1, 2.0, OUTAGE])
            if turn == 0 and self.source_fails:
                victims = [self.servers[1]]
                outage = OUTAGE
            for host in victims:
                host.crash()
            with trio.move_on_after(outage):
                await self.until(done, "the end of the outage")
            for host in victims:
                await host.start()
            if not done():
                await trio.sleep(self.random.expovariate(2))
        await self.until(done, f"{copies} copies")

    async def propose(self, change: Callable[[ClusterMap], ClusterMap]) -> None:
        while True:
            await self.until(lambda: self.cluster.newest.transition is None, "a stable map")
            new = change(self.cluster.newest)
            await self.cluster.propose(self.operator, new)
            if self.cluster.maps.get(new.epoch) == new:
                return

    async def progress(self, clients: list[DataClient]) -> None:
        """Wait until each client has made one more write of each kind."""
        logs = [(log, len(log)) for c in clients for log in (c.acked, c.stored, c.keys, c.synced)]
        await self.until(lambda: all(len(log) > before for log, before in logs), "writes")

    async def until(self, condition: Callable[[], object], what: str) -> None:
        give_up = trio.current_time() + WAIT_TIMEOUT
        while not condition():
            if trio.current_time() > give_up:
                raise Violation(f"waited in vain for {what}: {self.why()}")
            await trio.sleep(0.02)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with contextlib.ExitStack() as patches:
        for rule in _RULES[mutant] if mutant else ():
            patches.enter_context(mock.patch.object(*rule))
        return run_judged(GrowthRun(seed).main, seed=seed, name=NAME, wanted=(Violation, DfsError))
