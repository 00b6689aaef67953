"""Simulated metadata nodes that serve keyspaces, with a wall clock for each node and client."""

from dataclasses import replace
from random import Random
from typing import Any

import trio

from dfs.client.connect import Cluster
from dfs.client.keys.store import KeyStore
from dfs.cluster.map import ClusterMap
from dfs.env import Env
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import MapCluster, MapClusterHost
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.network import SimEndpoint, SimNetwork

NODE_SKEW = 0.4  # seconds by which a good node's clock is wrong at most


class OffsetClock(SimClock):
    """A wall clock that is wrong by `offset` seconds. Changing the offset makes it jump."""

    def __init__(self, offset: float) -> None:
        self.offset = offset

    def time_ns(self) -> int:
        return super().time_ns() + int(self.offset * 1e9)


class KeyspaceHost(MapClusterHost):
    """A machine whose clock outlasts its crashes."""

    def __init__(self, cluster: MapCluster, *args: Any) -> None:
        super().__init__(cluster, *args)
        self.clock = OffsetClock(cluster.random.uniform(-NODE_SKEW, NODE_SKEW))

    def make_env(self) -> tuple[Env, SimEndpoint]:
        env, endpoint = super().make_env()
        return replace(env, clock=self.clock), endpoint


class KeyspaceCluster(MapCluster):
    """A `MapCluster` of `KeyspaceHost`."""

    machine_class: type[MapClusterHost] = KeyspaceHost

    def __init__(
        self,
        seed: int,
        network: SimNetwork,
        nursery: trio.Nursery,
        nodes: int,
        initial: ClusterMap | None = None,
    ) -> None:
        super().__init__(seed, network, nursery, nodes=nodes, initial=initial)
        self.clock = network.clock

    @property
    def hosts(self) -> list[KeyspaceHost]:
        return [host for host in self.machines.values() if isinstance(host, KeyspaceHost)]

    def connect(self, name: str, clock: OffsetClock | None = None) -> KeyStore:
        """A new client, which begins with the newest map."""
        rpc = self.network.endpoint(name)
        random = Random(self.random.random())
        keeper = MapKeeper(self.newest, rpc=rpc, clock=self.clock, random=random)
        blobs = BlobClient(rpc, keeper, self.clock)
        return KeyStore(Cluster(rpc, keeper, blobs, clock or self.clock, random), self.nursery)
