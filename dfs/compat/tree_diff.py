"""COMPAT(0.3): the released `dfs.volume.tree.diff`. The product uses `paged_diff`."""

from dfs.volume.trees.node import GetNode
from dfs.volume.trees.tree import Difference, Missing, _load


def diff(get_node: GetNode, old: bytes, new: bytes) -> list[Difference]:
    """Items that differ between two trees, in order of keys, reading only what differs.

    Goes down both trees level by level and drops the nodes that both have: equal subtrees have
    equal ids, and boundaries lie at the same keys wherever the content is the same.
    """
    if old == new:
        return []
    sides = [[root] if root else [] for root in (old, new)]
    while True:
        absent: list[bytes] = []
        nodes = [_load(get_node, side, absent) for side in sides]
        if absent:
            raise Missing(*absent)
        levels = [side[0].level if side else -1 for side in nodes]
        top = max(levels)
        if top <= 0:
            break
        for i in (0, 1):
            if levels[i] == top:
                sides[i] = [child for node in nodes[i] for child in node.values]
                levels[i] -= 1
        if levels[0] == levels[1]:
            common = set(sides[0]).intersection(sides[1])
            sides = [[child for child in side if child not in common] for side in sides]
    before, after = (
        dict(pair for node in side for pair in zip(node.keys, node.values, strict=True))
        for side in nodes
    )
    changed: list[Difference] = [
        (key, value, after.get(key)) for key, value in before.items() if after.get(key) != value
    ]
    changed += [(key, None, value) for key, value in after.items() if key not in before]
    changed.sort()
    return changed
