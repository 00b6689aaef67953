"""A few chunkservers in one process, on simulated disks and a simulated network."""

from collections.abc import Callable
from random import Random

import trio

from dfs.base.clock import Clock
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.chunks.client import ChunkClient
from dfs.cluster.map import ClusterMap, ClusterNode, ReplicationParams
from dfs.env import Env
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.fixed_map import FixedMapKeeper
from dfs.testing.simulator.disk import UNLIMITED, SimDisk
from dfs.testing.simulator.host import ended_by_disk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses

SALT = b"sixteen byte id!"


class SimClock:
    """The virtual clock, with a wall clock that follows it."""

    def monotonic(self) -> float:
        return trio.current_time()

    def elapsed_ns(self) -> int:
        """Virtual nanoseconds; a simulated machine is never suspended."""
        return 1 + int(trio.current_time() * 1e9)

    def time_ns(self) -> int:
        return 1_600_000_000_000_000_000 + int(trio.current_time() * 1e9)


async def inline[*Ts, T](fn: Callable[[*Ts], T], *args: *Ts) -> T:
    """Run `fn` directly, as an `offload` without threads."""
    return fn(*args)


def cluster_map(
    count: int, *, n: int = 3, w: int = 2, per_host: int = 1, cluster_id: bytes = b"c" * 16
) -> ClusterMap:
    """A map of `count` nodes, `per_host` of them on each host, each host in a zone of its own."""
    nodes = tuple(
        ClusterNode(
            number=i,
            node_id=bytes([i]) * 16,
            name=f"n{i}",
            zone=f"z{(i - 1) // per_host + 1}",
            rack="r",
            host=f"h{(i - 1) // per_host + 1}",
            metadata_addr=f"tcp://10.0.0.{i}:7401",
            chunk_addr=f"tcp://10.0.0.{i}:7402",
            metadata_weight=1.0,
            chunk_weight=1.0,
        )
        for i in range(1, count + 1)
    )
    return ClusterMap.create(
        cluster_id, nodes, params=ReplicationParams(n=n, w=w, r=n + 1 - w, pw=w)
    )


class ChunkCluster:
    """Chunkservers that a test can start, crash and restart, all in one `nursery`."""

    def __init__(
        self,
        random: Random,
        network: SimNetwork,
        clock: Clock,
        nursery: trio.Nursery,
        count: int,
        *,
        options: ChunkStoreOptions | None = None,
        capacity: int = UNLIMITED,
        node_class: type[ChunkNode] = ChunkNode,
        gossip: bool = False,
        n: int = 3,
        w: int = 2,
        per_host: int = 1,
    ) -> None:
        self.random = random
        self.network = network
        self.clock = clock
        self.nursery = nursery
        self.map = cluster_map(count, n=n, w=w, per_host=per_host)
        self.disks = {i: SimDisk(random, capacity=capacity) for i in range(1, count + 1)}
        self.nodes: dict[int, ChunkNode] = {}
        self.node_class = node_class
        self.gossip = gossip
        self.options = options or ChunkStoreOptions(
            segment_size=1 << 20, reserve=0, hint_every=1 << 16, least_dead=1 << 16
        )
        self._scopes: dict[int, trio.CancelScope] = {}

    def map_source(self, number: int, env: Env) -> MapKeeper:
        """Return the map keeper of a node; subclasses may replace it."""
        return FixedMapKeeper(lambda: self.map)

    async def start(self, number: int) -> ChunkNode:
        """Start or restart a node on its disk, and return when it serves."""
        env = Env(
            clock=self.clock,
            disk=self.disks[number],
            rpc=self.network.endpoint(f"n{number}"),
            processes=SimProcesses(self.random),
            random=self.random,
        )
        keeper = self.map_source(number, env)
        node = self.node_class(env, number, keeper, options=self.options, gossip=self.gossip)
        await self.nursery.start(self._run, node, number)
        self.nodes[number] = node
        return node

    async def _run(
        self, node: ChunkNode, number: int, *, task_status: trio.TaskStatus[str]
    ) -> None:
        with trio.CancelScope() as scope:
            self._scopes[number] = scope
            try:
                await node.run(f"tcp://10.0.0.{number}:7402", task_status=task_status)
            except BaseExceptionGroup as group:
                if number not in self.nodes or not ended_by_disk(group):
                    raise
                self.kill(number)  # the process exits so that its supervisor restarts it

    async def start_all(self) -> None:
        for number in self.disks:
            await self.start(number)

    def crash(self, number: int) -> None:
        self._end(number, self.disks[number].crash)

    def kill(self, number: int) -> None:
        """Kill the process; the machine keeps its page cache."""
        self._end(number, self.disks[number].kill)

    def _end(self, number: int, forget: Callable[[], None]) -> None:
        if self.nodes.pop(number, None) is None:
            return
        forget()
        self.network.endpoint(f"n{number}").close()
        self._scopes.pop(number).cancel()

    async def stop(self, number: int) -> None:
        self.nodes.pop(number)
        self._scopes.pop(number).cancel()
        await trio.sleep(1)

    def client(
        self,
        name: str = "client",
        *,
        client_class: type[ChunkClient] = ChunkClient,
        copies: int = 0,
    ) -> ChunkClient:
        """Return a client with its own endpoint and the replication factor `copies`."""
        return client_class(
            self.network.endpoint(name),
            lambda: self.map,
            self.clock,
            salt=SALT,
            copies=lambda: copies,
            random=self.random,
            offload=inline,
            machine=b"",
        )
