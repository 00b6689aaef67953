"""Waits for the format switch that a new cluster makes by itself."""

from collections.abc import Sequence
from random import Random

import trio

from dfs.chunkserver.format_lock import ChunkFormatLock
from dfs.cluster.map import ClusterMap
from dfs.metadata.node import MetadataNode
from dfs.rpc import calls
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.wire.methods import reg_rpc

TIMEOUT = 600.0  # seconds; the network may already lose messages
POLL_INTERVAL = 0.05  # seconds


async def wait_until_founded(
    network: SimNetwork, cluster_map: ClusterMap, nodes: Sequence[MetadataNode]
) -> None:
    """Return when all nodes use the format of a new cluster, or raise `trio.TooSlowError`.

    The switch needs every chunkserver. Of those that do not run, only the format lock runs
    meanwhile.
    """
    switches = [node.kv.format for node in nodes]
    with trio.fail_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            for member in cluster_map.nodes:
                if member.chunk_addr and not network.is_served(member.chunk_addr):
                    nursery.start_soon(_serve_format_lock, network, member.chunk_addr)
            while any(switch.in_use < switch.founding_format for switch in switches):  # noqa: ASYNC110 - the switch has no event
                await trio.sleep(POLL_INTERVAL)
            await trio.sleep(POLL_INTERVAL)  # The last node syncs its record of the format.
            nursery.cancel_scope.cancel()


async def _serve_format_lock(network: SimNetwork, address: str) -> None:
    lock = ChunkFormatLock(SimDisk(Random(0)))
    handlers = dict([calls.serve(reg_rpc.FORMAT, lock.on_survey)])
    endpoint = network.endpoint(f"format lock at {address}")
    try:
        await endpoint.serve(address, handlers, started=lambda _: None)
    finally:
        endpoint.close()
