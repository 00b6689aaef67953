"""Builds the tree of a checkpoint by applying effects to an older tree."""

from collections.abc import Iterable

from dfs.volume import effects
from dfs.volume.effects import Effect
from dfs.volume.overlay import Overlay, Range
from dfs.volume.trees import tree
from dfs.volume.trees.node import TARGET, GetNode, Missing, TreeNode, decode
from dfs.volume.trees.slices import split_final
from dfs.volume.trees.treeedit import Nodes, missing, prune


def build_checkpoint(
    get_node: GetNode, root: bytes, salt: bytes, wanted: Iterable[Effect], target: int = TARGET
) -> tuple[bytes, Nodes]:
    """Apply the effects to the tree `root` in order; return the new root and the new nodes.

    Raises `Missing` with the nodes that the effects need. Fetch them and call again. A deleted
    range needs only the nodes at its edges, however many items it has.
    """
    wanted = list(wanted)
    keys = {effect[1] for effect in wanted if effect[0] != effects.DELETE_RANGE}
    absent = missing(get_node, root, sorted(keys))
    if absent:
        raise Missing(*absent)
    overlay = Overlay(lambda key: tree.get(get_node, root, key))
    effects.apply(overlay, wanted)
    edits = {key: item[1] for key, item in overlay.items.items()}
    ranges = _joined(deleted for group in overlay.ranges.values() for deleted in group)
    root, pruned = prune(get_node, root, ranges)
    decoded = {name: decode(data) for name, data in pruned.items()}

    def get_pruned(name: bytes) -> TreeNode:
        return decoded.get(name) or get_node(name)

    absent_ranges: dict[bytes, None] = {}
    for start, end in ranges:
        try:
            for key, _value in tree.scan(get_pruned, root, start, end):
                edits.setdefault(key, None)
        except Missing as e:
            absent_ranges.update(dict.fromkeys(e.hashes))
    if absent_ranges:
        raise Missing(*absent_ranges)
    root, nodes = tree.apply(get_pruned, root, sorted(edits.items()), salt, target)
    if pruned:  # The edits have replaced most of these nodes, which must not be stored.
        nodes, _ = split_final(pruned | nodes, root, b"")
    return root, nodes


def _joined(ranges: Iterable[Range]) -> list[tuple[bytes, bytes]]:
    """Sort disjoint ranges and join the adjacent ones, such as the steps of one large hole."""
    joined: list[tuple[bytes, bytes]] = []
    for start, end, _ in sorted(ranges):
        joined.append((joined.pop()[0] if joined and joined[-1][1] == start else start, end))
    return joined
