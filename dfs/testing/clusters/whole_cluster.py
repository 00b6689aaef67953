"""A whole cluster in one process: metadata nodes, chunkservers and file system clients.

The production code runs on simulated disks, network and clock.  A *machine* is a metadata node and
a chunkserver that have separate disks and lose power together.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from functools import cache
from random import Random
from typing import TYPE_CHECKING, Any

import trio

from dfs.base.hashing import crc32
from dfs.base.ids import SYSTEM_VOLUME, Scheme
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import create_volume, open_volume_by_name
from dfs.client.session.session import Session
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.env import Env
from dfs.metadata.leader.checkpoints.checkpoint import inline_builder
from dfs.metadata.node import MetadataNode
from dfs.rpc.blobs import BlobClient
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map, inline
from dfs.testing.clusters.fixed_map import FixedMapKeeper
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimEndpoint, SimNetwork
from dfs.testing.simulator.processes import SimProcesses
from dfs.volume import entries

if TYPE_CHECKING:
    from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder

SEGMENT_SIZE = 1 << 20  # bytes; small, so that segments are sealed while a scenario runs
RING = 512 << 10  # also small, so that the intent rings wrap


whole_map = cache(cluster_map)


class WholeClusterMachine:
    """A metadata node and a chunkserver, with their disks and their running processes."""

    def __init__(self, world: WholeCluster, number: int) -> None:
        self.world = world
        self.number = number
        self.disks = {role: SimDisk(Random(world.random.random())) for role in (METADATA, CHUNK)}
        self.up = False
        self.services: dict[str, Any] = {}  # role -> its running daemon
        self._scopes: list[trio.CancelScope] = []
        self._endpoints: list[SimEndpoint] = []

    def names(self) -> tuple[str, str]:
        """Endpoint names, for partitions of the network."""
        return f"m{self.number}", f"c{self.number}"

    async def start(self) -> None:
        world = self.world
        self.up = True
        self._scopes = []
        self._endpoints = []
        for role, name in zip((METADATA, CHUNK), self.names(), strict=True):
            endpoint = world.network.endpoint(name)
            self._endpoints.append(endpoint)
            random = Random(world.random.random())
            env = Env(world.clock, self.disks[role], endpoint, SimProcesses(random), random)
            service: Any
            if role == METADATA:
                blobs = BlobClient(endpoint, world.get_map, world.clock)
                folder = world.wrap_folder(inline_builder(blobs))
                service = MetadataNode(env, self.number, world.get_map, builder=folder, ring=RING)
            else:
                options = ChunkStoreOptions(
                    segment_size=SEGMENT_SIZE, reserve=0, hint_every=1 << 16
                )
                keeper = FixedMapKeeper(world.get_map)
                service = world.chunk_node(env, self.number, keeper, options=options, gossip=False)
            self.services[role] = service
            scope = trio.CancelScope()
            self._scopes.append(scope)
            await world.nursery.start(_run, service, world.map.address(role, self.number), scope)

    def crash(self) -> None:
        if not self.up:
            return
        self.up = False
        for endpoint in self._endpoints:
            endpoint.close()
        for disk in self.disks.values():
            disk.crash()
        for scope in self._scopes:
            scope.cancel()


async def _run(
    service: Any,
    address: str,
    scope: trio.CancelScope,
    *,
    task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
) -> None:
    with scope:
        await service.run(address, task_status=task_status)


class WholeCluster:
    """The machines, the clients and the network.  `make_whole_cluster` creates it."""

    def __init__(
        self,
        random: Random,
        network: SimNetwork,
        nursery: trio.Nursery,
        machines: int = 3,
        own_map: ClusterMap | None = None,
    ) -> None:
        self.random = random
        self.network = network
        self.nursery = nursery
        self.clock = SimClock()
        self.map = own_map or whole_map(machines)
        self.chunk_node: type[ChunkNode] = ChunkNode
        self.chunk_client: Callable[..., ChunkClient] = ChunkClient
        self.wrap_folder: Callable[[TreeBuilder], TreeBuilder] = lambda folder: folder
        self.damaged = 0  # number of the machine whose files were damaged, 0 = none
        self.machines = [WholeClusterMachine(self, i) for i in range(1, machines + 1)]

    def get_map(self) -> ClusterMap:
        return self.map

    async def start(self) -> None:
        """Start all machines and give the cluster its system volume."""
        for machine in self.machines:
            await machine.start()
        params = {"salt": b"system volume ..", "n": 3, "w": 2}
        replicas = tuple(sorted(self.map.volume_replicas(SYSTEM_VOLUME)))
        genesis = entries.encode(entries.GENESIS, 1, params, 1, replicas)
        operator = self.network.endpoint("operator")
        for replica in replicas:
            address = self.map.address(METADATA, replica)
            await operator.call(address, "jrnl.genesis", (SYSTEM_VOLUME, genesis), timeout=30)

    def nodes(self, role: str) -> list[Any]:
        return [machine.services[role] for machine in self.machines if machine.up]

    def connect(self, name: str) -> Cluster:
        """Connect a client; a second connection with the same name replaces the first.

        The name determines which machine the client considers local.
        """
        endpoint = self.network.endpoint(name)
        blobs = BlobClient(endpoint, self.get_map, self.clock)
        random = Random(self.random.random())
        machine = crc32(name.encode()) % len(self.machines) + 1

        def is_here(node: ClusterNode) -> bool:
            return node.number == machine

        return Cluster(endpoint, self.get_map, blobs, self.clock, random, is_here=is_here)

    async def create_volume(self, name: str) -> None:
        await create_volume(self.connect("operator"), name)

    def make_chunk_client(self, session: Session) -> ChunkClient:
        """A client that writes chunks of the class with which the volume was created."""
        return self.chunk_client(
            session.cluster.rpc,
            session.cluster.get_map,
            self.clock,
            salt=session.params["salt"],
            copies=lambda: session.params.get("copies", 0),
            random=session.cluster.random,
            offload=inline,
        )

    @contextlib.asynccontextmanager
    async def filesystem(
        self, cluster: Cluster, volume: str, *, mode: str = "rw", **options: Any
    ) -> AsyncIterator[FileSystem]:
        """Open a `FileSystem` on a volume, without FUSE; see `open_filesystem` for `options`."""
        info = await open_volume_by_name(cluster, volume)
        async with open_filesystem(
            cluster, info.volume_id, self.make_chunk_client, mode=mode, warm=True, **options
        ) as fs:
            yield fs


def assume_fast_link(session: Session) -> None:
    """End the slow start of `CommitPace`, in which only a few kilobytes may be pending."""
    pace = session._pending.pace
    pace.sent_at = session.cluster.clock.monotonic()
    pace.note_commit(1 << 30, pace.sent_at)


@contextlib.asynccontextmanager
async def make_whole_cluster(
    random: Random,
    *,
    machines: int = 3,
    schemes: Sequence[Scheme] = (),
    network_class: type[SimNetwork] = SimNetwork,
    **network_options: Any,
) -> AsyncIterator[WholeCluster]:
    """Start a cluster that runs until the block ends."""
    async with (
        network_class(random, SimClock(), **network_options) as network,
        trio.open_nursery() as nursery,
    ):
        world = WholeCluster(random, network, nursery, machines)
        for scheme in schemes:
            world.map = world.map.with_scheme(scheme)
        await world.start()
        yield world
        nursery.cancel_scope.cancel()
