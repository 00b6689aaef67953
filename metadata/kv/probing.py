"""Finds a replica within reach, for a request that its node could also serve alone.

Gossip on a node that is cut off can take a minute to give up on all peers, and a forwarded request
would spend its whole time on the first silent replica.
"""

from collections.abc import Iterable

import trio

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Rpc
from dfs.errors import Busy, DeadlineExceeded, DfsError, Unreachable
from dfs.rpc import calls
from dfs.wire.methods import reg_rpc

PROBE_TIMEOUT = 0.5  # seconds at most


async def first_serving(
    rpc: Rpc, cluster: ClusterMap, me: int, nodes: Iterable[int], timeout: float
) -> int | None:
    """Send an empty batch to all nodes at once, and return the first that serves it, if any."""
    found: list[int] = []
    empty = reg_rpc.RegBatchRequest(from_node=me, requests=())

    async def probe(node: int) -> None:
        try:
            await calls.call(
                rpc, cluster.address(METADATA, node), reg_rpc.BATCH, empty, timeout=timeout
            )
        except DfsError as e:
            if isinstance(e, Unreachable | DeadlineExceeded | Busy):
                return
        found.append(node)  # Any other error is for the forwarded request to report.
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(probe, node)
    return found[0] if found else None
