"""A paged comparison of two trees that needs memory for only one path in each.

The trees are walked side by side in key order, and subtrees with equal IDs are skipped. Equal
content has equal node boundaries, so the walks realign soon after a difference.

A *side* is the stack of nodes and items that the walk has yet to visit in one tree, and its *head*
is the top, which has the lowest keys. Equal heads are skipped. Otherwise the head on the higher
level is replaced by its children, until both heads are items that can be compared.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from dfs.volume.trees.node import GetNode, Missing
from dfs.volume.trees.tree import PREFETCH_CHILDREN, Difference

ITEM = -1  # the level of what a leaf holds


class _Next(NamedTuple):
    """A node or an item that the walk has yet to visit."""

    level: int
    key: bytes  # the last one in it
    value: bytes  # of an item; the id of a node


_Side = list[_Next]  # the nearest last


def changes(
    get_node: GetNode,
    old: bytes,
    new: bytes,
    after: bytes = b"",
    limit: int = 256,
    get_new: GetNode | None = None,
) -> list[Difference]:
    """The first `limit` differences with a key above `after`; a shorter list is the last.

    `Missing` also names up to `PREFETCH_CHILDREN` nodes that will be needed next. `get_new` reads
    the new tree, if its nodes come from elsewhere.
    """
    getters = get_node, get_new or get_node
    sides = (_root(getters[0], old), _root(getters[1], new))
    found: list[Difference] = []
    while len(found) < limit and (heads := [side[-1] for side in sides if side]):
        if len(heads) == 2 and heads[0] == heads[1]:
            sides[0].pop()
            sides[1].pop()
        elif (level := max(head.level for head in heads)) > ITEM:
            _open(getters, sides, level, after)
        else:
            key = min(head.key for head in heads)
            was, is_now = (s.pop().value if s and s[-1].key == key else None for s in sides)
            found.append((key, was, is_now))
    return found


def _root(get_node: GetNode, root: bytes) -> _Side:
    if not root:
        return []
    node = get_node(root)
    return [_Next(node.level, node.keys[-1], root)]


def _open(
    getters: tuple[GetNode, GetNode], sides: tuple[_Side, _Side], level: int, after: bytes
) -> None:
    """Replace each side's next node with its children, if that node is on this level."""
    opened = []
    absent: list[bytes] = []
    for get_node, side, other in zip(getters, sides, sides[::-1], strict=True):
        if side and side[-1].level == level:
            try:
                opened.append((side, get_node(side[-1].value)))
            except Missing:
                absent += _ahead(get_node, side, other)
    if absent:
        raise Missing(*dict.fromkeys(absent))
    for side, node in opened:
        side.pop()
        first = bisect_right(node.keys, after)
        below = zip(node.keys[first:], node.values[first:], strict=True)
        side += reversed([_Next(node.level - 1, key, value) for key, value in below])


def _ahead(get_node: GetNode, side: _Side, other: _Side) -> Iterator[bytes]:
    """The uncached nodes that come next on one side, without later ones that both sides share."""
    known = {head.value for head in other[-2 * PREFETCH_CHILDREN :]} - {side[-1].value}
    for head in side[: -PREFETCH_CHILDREN - 1 : -1]:
        if head.level != side[-1].level:
            return
        if head.value not in known:
            try:
                get_node(head.value)
            except Missing as e:
                yield from e.hashes
