"""Metadata nodes on simulated disks and a simulated network, for tests of volume leaders."""

from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any, cast

import trio

from dfs.base.clock import Clock, SystemClock
from dfs.base.codec import pack
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode, ReplicationParams
from dfs.errors import DfsError
from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder, inline_builder
from dfs.metadata.node import MetadataNode
from dfs.rpc.blobs import BlobClient
from dfs.testing.simulator.host import SimHost, ended_by_disk
from dfs.testing.simulator.network import SimNetwork
from dfs.volume import entries

CLUSTER_ID = b"homes of volumes"
SALT = b"salt of volumes."
Hook = Callable[["SimMetadataNode"], None]


@cache
def _map_of(nodes: int, params: ReplicationParams | None = None) -> ClusterMap:
    """Return the map of nodes 1, 2, ...; it is cached because placement is slow."""
    return ClusterMap.create(
        CLUSTER_ID,
        [
            ClusterNode(
                number=number,
                node_id=number.to_bytes(16, "big"),
                name=f"node{number}",
                zone=f"z{number}",
                rack="r",
                host=f"node{number}",
                metadata_addr=f"tcp://node{number}:1",
                chunk_addr=f"tcp://chunks{number}:1",
            )
            for number in range(1, nodes + 1)
        ],
        params=params,
    )


class SimMetadataNode(SimHost):
    """One metadata node of a `MetadataCluster`."""

    def __init__(self, cluster: MetadataCluster, number: int) -> None:
        super().__init__(cluster, number)
        self.cluster = cluster
        self.served: MetadataNode | None = None  # the last node that finished starting
        self.failures: list[Exception] = []  # disk failures that ended the process

    async def start(self) -> None:
        """Start from the disk's contents, and retry once if a sync fails during the start."""
        try:
            await self._start()
        except Exception as e:
            if not ended_by_disk(e):
                raise
            self.kill()
            self.disk.heal()
            await self._start()

    async def _start(self) -> None:
        cluster = self.cluster
        env, endpoint = self.make_env()
        folder = cluster.folder or inline_builder(BlobClient(endpoint, cluster.map, cluster.clock))
        self.node = MetadataNode(env, self.number, cluster.map, builder=folder)
        await cluster.nursery.start(self._run, self.node, self._scope)
        self.served = self.node
        if cluster.hook is not None:
            cluster.hook(self)

    async def _run(
        self,
        node: MetadataNode,
        scope: trio.CancelScope,
        *,
        task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        with scope:
            try:
                await node.run(self.address, task_status=task_status)
            except Exception as e:
                if self.served is not node or not ended_by_disk(e):
                    raise
                self.failures.append(e)
                self.kill()  # the process exits so that its supervisor restarts it


class MetadataCluster:
    """A few metadata nodes.  With three, each is a replica of every partition."""

    def __init__(
        self,
        seed: int,
        network: SimNetwork,
        nursery: trio.Nursery,
        *,
        nodes: int = 3,
        params: ReplicationParams | None = None,
        hook: Hook | None = None,
        folder: TreeBuilder | None = None,
    ) -> None:
        """`hook` is called with every node that starts."""
        self.random = Random(seed)
        self.network = network
        self.nursery = nursery
        self.clock: Clock = SystemClock()
        self.hook = hook
        self.folder = folder
        self.nodes = {number: SimMetadataNode(self, number) for number in range(1, nodes + 1)}
        self._map = _map_of(nodes, params)

    def map(self) -> ClusterMap:
        return self._map

    async def start(self) -> None:
        for node in self.nodes.values():
            await node.start()

    def genesis(self, volume: bytes) -> bytes:
        params = {"salt": SALT, "name": "test"}
        return entries.encode(entries.GENESIS, 1, params, 1, self._map.volume_replicas(volume))

    async def create(self, volume: bytes) -> None:
        """Create a volume on a majority of its replicas."""
        for node in self.nodes.values():
            if node.node is not None:
                await node.node.journals.create(volume, self.genesis(volume), timeout=5)
                return

    def owners(self, volume: bytes) -> list[int]:
        """Return the nodes that believe that they lead the volume."""
        found = []
        for node in self.nodes.values():
            journal = node.node.journals.get(volume) if node.node is not None else None
            if journal is not None and journal.is_leader:
                found.append(node.number)
        return found


class RawVolumeClient:
    """A minimal client of `vol.*`: one endpoint, and the replicas in a given order."""

    def __init__(self, cluster: MetadataCluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.endpoint = cluster.network.endpoint(name)

    async def call(
        self, number: int, method: str, *args: Any, timeout: float = 2.0
    ) -> tuple[Any, ...]:
        address = self.cluster.map().address(METADATA, number)
        result, _ = await self.endpoint.call(address, method, args, timeout=timeout)
        return cast("tuple[Any, ...]", result)

    async def ask(self, method: str, volume: bytes, *args: Any, within: float = 30.0) -> Any:
        """Try the replicas in turn until one returns a result or a permanent error."""
        clock = self.cluster.clock
        replicas = self.cluster.map().volume_replicas(volume)
        deadline = clock.monotonic() + within
        turn = 0
        while True:
            try:
                return await self.call(replicas[turn % len(replicas)], method, volume, *args)
            except DfsError as e:
                if type(e).__name__ not in TRANSIENT or clock.monotonic() > deadline:
                    raise
            turn += 1
            await trio.sleep(0.05)


TRANSIENT = ("Unreachable", "DeadlineExceeded", "Busy", "NoQuorum", "NotHome", "StaleEpoch")


def nonce(*parts: Any) -> bytes:
    """16 bytes that are different for different parts."""
    return pack(parts).ljust(16, b"\0")[:16]
