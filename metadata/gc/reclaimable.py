"""COMPAT(0.4): estimates the space that only the history references. The ledger has replaced this.

The estimate is a lower bound. It subtracts the sizes of a family's newest trees, snapshots
and minimum of history, although they share much data. With many of these, the estimate is zero.
"""

from collections.abc import Mapping

from dfs.client.connect import Cluster
from dfs.errors import DfsError
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume import items
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache

TIMEOUT = 10.0  # seconds


async def reclaimable(cluster: Cluster, counts: RefCounts, stays: Mapping[bytes, bytes]) -> int:
    """Return the reclaimable uncompressed bytes; `stays` maps permanent roots to families."""
    left = counts.families()
    for root, family in stays.items():
        if left.get(family, 0) <= 0:
            continue
        try:
            left[family] -= await _size(cluster, root)
        except DfsError:  # the cycle has already reported unreadable trees
            left[family] = 0
    return sum(max(0, size) for size in left.values())


async def _size(cluster: Cluster, root: bytes) -> int:
    nodes = NodeCache()
    while True:
        try:
            value = tree.get(nodes.get, root, items.USAGE_KEY)
        except Missing as e:
            nodes.add(await cluster.blobs.get_many(e.hashes, timeout=TIMEOUT))
        else:
            return 0 if value is None else items.decode_usage(value)[0]
