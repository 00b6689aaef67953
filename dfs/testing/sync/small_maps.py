"""Small cluster maps, and `SyncNode`s on them, for tests of the background protocols."""

from functools import cache

from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.metadata.digests import REGISTERS, partition_of_row
from dfs.testing.sync.model_nodes import SyncNode, key_row

NOW = 1_700_000_000_000_000
DAY = 24 * 3600_000_000
OLD = NOW - 3 * DAY


def member(number: int, weight: float = 1.0) -> ClusterNode:
    """A node in a zone of its own."""
    return ClusterNode(
        number,
        bytes([number]) * 16,
        f"n{number}",
        f"z{number}",
        "",
        f"h{number}",
        f"tcp://n{number}:1",
        f"tcp://c{number}:1",
        weight,
    )


@cache
def first_map(size: int = 3) -> ClusterMap:
    return ClusterMap.create(bytes(16), [member(i) for i in range(1, size + 1)])


@cache
def transition() -> tuple[ClusterMap, ClusterMap, ClusterMap, ClusterMap]:
    """Return the four maps of a transition from three nodes to four."""
    before = ClusterMap.create(bytes(16), [member(i, float(i < 4)) for i in range(1, 5)])
    moving = before.begin([member(i) for i in range(1, 5)])
    reading = moving.advance()
    return before, moving, reading, reading.advance()


def make(
    size: int = 3, cluster: ClusterMap | None = None
) -> tuple[dict[int, SyncNode], list[ClusterMap]]:
    """Return nodes, and a list whose only item is the map that they all use."""
    holder = [cluster or first_map(size)]
    nodes = {i: SyncNode(i, lambda: holder[0]) for i in range(1, size + 1)}
    return nodes, holder


def moved_row(moving: ClusterMap, after: ClusterMap) -> bytes:
    """A row of a partition that node 1 gives to node 4."""
    for i in range(100_000):
        row = key_row(b"%d" % i)
        p = partition_of_row(REGISTERS, row)
        if 1 in moving.old_replicas(METADATA, p) and 1 not in after.replicas(METADATA, p):
            return row
    raise AssertionError("no partition moves from 1 to 4")
