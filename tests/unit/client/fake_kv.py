"""Fake nodes that answer the key-value client."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import trio

from dfs.base.hashing import digest, partition_of
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.cluster.map import METADATA, ClusterMap
from dfs.rpc.blobs import BlobClient
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map
from dfs.testing.simulator.network import SimNetwork

Answer = Callable[[int, str, tuple[Any, ...]], Any]


class World:
    """Coordinators that answer with `answer(node, method, args)`, and a client."""

    def __init__(self, network: SimNetwork, answer: Answer, nodes: int = 3) -> None:
        self.network = network
        self.answer = answer
        self.asked: list[tuple[int, str, tuple[Any, ...], int]] = []
        self.map = cluster_map(nodes)
        clock = SimClock()
        rpc = network.endpoint("client")
        get_map: Callable[[], ClusterMap] = lambda: self.map  # noqa: E731 - needs the type
        cluster = Cluster(rpc, get_map, BlobClient(rpc, get_map, clock), clock, Random(1))
        self.kv = KV(cluster, timeout=8.0)

    async def serve(self, number: int, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        def handler(method: str) -> Any:
            def handle(ctx: Any, args: tuple[Any, ...], _data: memoryview) -> Any:
                self.asked.append((number, method, args, ctx.epoch))
                return self.answer(number, method, args), b""

            return handle

        endpoint = self.network.endpoint(f"n{number}")
        handlers = {m: handler(m) for m in ("kv.get", "kv.put", "kv.scan")}
        address = self.map.address(METADATA, number)
        await endpoint.serve(address, handlers, started=task_status.started)

    def homes(self, key: bytes) -> tuple[int, ...]:
        return self.map.replicas(METADATA, partition_of(digest(b"\0" + key)))


@asynccontextmanager
async def world(answer: Answer, serving: tuple[int, ...] = (1, 2, 3)) -> AsyncIterator[World]:
    clock = SimClock()
    async with SimNetwork(Random(1), clock) as network, trio.open_nursery() as nursery:
        made = World(network, answer, max((3, *serving)))
        for number in serving:
            if number in {node.number for node in made.map.nodes}:
                await nursery.start(made.serve, number)
        yield made
        nursery.cancel_scope.cancel()
