"""Chunk weights that follow the sizes of the disks, so that all disks fill at the same rate."""

from collections.abc import Mapping, Sequence
from statistics import median_low

from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import CHUNK, ClusterMap, ClusterNode
from dfs.cluster.placement import achievable
from dfs.cluster.tables import candidates

DIFFERENT = 1.1  # the ratio from which two sizes or weights count as different
WORTH_MOVING = 1.15  # how much more a cluster must hold with other weights to count as uneven
FEWEST_PARTITIONS = 6  # that a disk's share of the weight stands for, for each copy

DiskSizes = Mapping[int, int]  # bytes, by the number of the chunkserver


def differs(one: float, other: float) -> bool:
    """Whether two sizes or weights differ by more than those of similar disks."""
    return max(one, other) > DIFFERENT * min(one, other)


def weight_by_size(nodes: Sequence[ClusterNode], sizes: DiskSizes, size: int) -> float | None:
    """The weight of a disk of `size` bytes beside the disks in `sizes`; None if there is none."""
    per_byte = [x.chunk_weight / sizes[x.number] for x in nodes if _is_weighed(x, sizes)]
    if not (per_byte and size):
        return None
    return _placeable(median_low(per_byte) * size, [node.chunk_weight for node in nodes])


def even_weights(m: ClusterMap, sizes: DiskSizes) -> dict[int, float]:
    """The weights to change, by number, if the fullest disk limits the cluster needlessly.

    Unequal weights of equal disks are the operator's choice, and are left alone.
    """
    servers = [node for node in m.nodes if node.weight(CHUNK)]
    if not servers or not all(_is_weighed(node, sizes) for node in servers):
        return {}
    own = [sizes[node.number] for node in servers]
    # The typical weight per byte of disk.
    unit = median_low(node.chunk_weight / sizes[node.number] for node in servers)
    exact = [unit * size for size in own]
    ideal = {x.number: _placeable(weight, exact) for x, weight in zip(servers, exact, strict=True)}
    changed = {
        x.number: ideal[x.number] for x in servers if differs(ideal[x.number], x.chunk_weight)
    }
    if not changed or not differs(min(own), max(own)):
        return {}

    def fastest_filling(weights: Mapping[int, float]) -> float:
        """The highest share of the data per byte of disk, if these weights are changed."""
        shares = achievable(candidates(servers, CHUNK, tuple(weights.items())), m.copies(CHUNK))
        return max(share / size for share, size in zip(shares, own, strict=True))

    return changed if fastest_filling({}) > WORTH_MOVING * fastest_filling(changed) else {}


def _placeable(weight: float, all_weights: Sequence[float]) -> float:
    """Round a weight, and raise that of a tiny disk: without a partition it would count as out."""
    least = min(FEWEST_PARTITIONS * sum(all_weights) / PARTITIONS, max(all_weights) / 10)
    return float(f"{max(weight, least):.3g}")


def _is_weighed(node: ClusterNode, sizes: DiskSizes) -> bool:
    return bool(node.weight(CHUNK) and sizes.get(node.number))
