"""Pure functions that read and compare the prolly trees of volumes.

A tree is identified by its root's ID, and the empty tree is `b""`. The root is on the lowest level
that has a single node. Equal content always has the same root.

Every function takes `get_node(id)`, which raises `Missing` for an uncached node. The function then
raises `Missing` with all absent nodes that it knows of. It has no side effects, so the caller can
fetch the nodes and call it again.

A prolly tree is a search tree whose node boundaries follow from hashes of the keys (`node.py`).
Leaves are on level 0 and hold the items. In a higher node, `keys[i]` is the last key below child i,
and `values[i]` is that child's ID.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from dfs.errors import Corrupt
from dfs.volume.fsck.shape import ShapeCheck
from dfs.volume.trees.node import (
    TARGET,
    GetNode,
    Missing,
    TreeNode,
    decode,
    encode,
    node_id,
)
from dfs.volume.trees.treeedit import apply, build, missing

__all__ = [
    "EMPTY",
    "Missing",
    "TreeNode",
    "apply",
    "build",
    "check",
    "decode",
    "encode",
    "get",
    "leaves",
    "left_behind",
    "missing",
    "node_id",
    "reachable",
    "scan",
]

EMPTY = b""
FOLLOWING = 16  # leaves, at least, that a get asks for at once in a sequence of them
FURTHEST = 128  # the same, at most
ABOVE = 4  # the same for nodes of the levels above
PREFETCH_CHILDREN = 64  # children of one node that a scan asks for at once
Difference = tuple[bytes, bytes | None, bytes | None]  # (key, old value, new value)


def get(get_node: GetNode, root: bytes, key: bytes) -> bytes | None:
    """The value of a key, or None.

    If a missing node's left neighbours are cached, `Missing` also names the following nodes. Files
    are usually accessed in creation order, which is key order, so this acts as read-ahead.
    """
    parent: TreeNode | None = None
    grandparent: TreeNode | None = None
    index = parent_index = 0
    while root:
        try:
            node = get_node(root)
        except Missing as e:
            left = (
                grandparent.values[parent_index - 1]
                if grandparent is not None and parent_index
                else b""
            )
            raise Missing(*e.hashes, *_following(get_node, parent, index, left=left)) from None
        keys = node.keys
        i = bisect_left(keys, key)
        if i == len(keys):
            return None
        if node.level == 0:
            return node.values[i] if keys[i] == key else None
        grandparent = parent
        parent_index = index
        parent = node
        index = i
        root = node.values[i]
    return None


def _following(
    get_node: GetNode, above: TreeNode | None, at: int, before: int = 1, left: bytes = b""
) -> Iterator[bytes]:
    """Yield the siblings to prefetch with the missing child `at` of the node `above`.

    At least `before` preceding siblings must be cached. The children of `left`, the left neighbour
    of `above`, count as preceding.
    """
    if above is None:
        return
    values = above.values
    run = _run(get_node, values, at)
    if run == at < FURTHEST and left:
        try:
            before_it = get_node(left).values
            run += _run(get_node, before_it, len(before_it))
        except Missing:
            pass
    if run < before:
        return
    count = min(max(FOLLOWING, 2 * run), FURTHEST) if above.level == 1 else ABOVE
    yield from _absent(get_node, values[at + 1 : at + count], count)


def _run(get_node: GetNode, ids: Sequence[bytes], end: int) -> int:
    """Count the consecutive cached nodes just before index `end`, up to `FURTHEST`."""
    for run in range(min(end, FURTHEST)):
        try:
            get_node(ids[end - 1 - run])
        except Missing:
            return run
    return min(end, FURTHEST)


def scan(
    get_node: GetNode,
    root: bytes,
    start: bytes = b"",
    end: bytes | None = None,
    ahead: int = PREFETCH_CHILDREN,
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the items with start <= key < end in key order. An `end` of None means no limit.

    `Missing` names the uncached node and the uncached ones among its next `ahead` siblings in the
    range. For a leaf it also names some beyond the range, as in `get`.
    """
    for keys, values in leaves(get_node, root, start, end, ahead):
        yield from zip(keys, values, strict=True)


def leaves(
    get_node: GetNode,
    root: bytes,
    start: bytes = b"",
    end: bytes | None = None,
    ahead: int = PREFETCH_CHILDREN,
) -> Iterator[tuple[Sequence[bytes], Sequence[bytes]]]:
    """Like `scan`, but yield the keys and values of one leaf at a time."""
    if not root:
        return
    # For each level: the unvisited children, their parent, and its first child in the range.
    pending: list[tuple[Iterator[bytes], TreeNode | None, int]] = [(iter((root,)), None, 0)]
    while pending:
        children, above, first = pending[-1]
        child = next(children, None)
        if child is None:
            pending.pop()
            continue
        try:
            node = get_node(child)
        except Missing as e:
            more = [*_absent(get_node, children, ahead - 1)]
            if above is not None:
                at = above.values.index(child, first)
                more += _following(get_node, above, at, at - first + 1)
            raise Missing(*dict.fromkeys((*e.hashes, *more))) from None
        keys = node.keys
        low = bisect_left(keys, start)
        high = len(keys) if end is None else bisect_left(keys, end, low)
        if node.level == 0:
            yield keys[low:high], node.values[low:high]
        else:  # the child whose last key is the first one past the range may begin inside it
            pending.append((iter(node.values[low : high + 1]), node, low))


def _absent(get_node: GetNode, ids: Iterable[bytes], limit: int) -> Iterator[bytes]:
    """Yield the uncached nodes among the first `limit` IDs."""
    for _, child in zip(range(limit), ids, strict=False):
        try:
            get_node(child)
        except Missing as e:
            yield from e.hashes


def left_behind(get_node: GetNode, old: bytes, new: bytes) -> list[bytes]:
    """Return the IDs of the nodes only in the old tree, without reading leaves or shared nodes.

    The subtree of an uncached old node is skipped. An uncached new node raises `Missing`.
    """
    if not old or old == new:
        return []
    try:
        old_level = get_node(old).level
    except Missing:
        return [old]
    new_level = get_node(new).level if new else -1
    found: list[bytes] = []
    old_ids: list[bytes] = []
    new_ids: list[bytes] = []
    for level in range(max(old_level, new_level), -1, -1):
        if level == old_level:
            old_ids = [old]
        if level == new_level:
            new_ids = [new]
        common = set(old_ids).intersection(new_ids)
        old_ids = [name for name in old_ids if name not in common]
        new_ids = [name for name in new_ids if name not in common]
        found += old_ids
        if not level or (level <= old_level and not old_ids):
            break
        absent: list[bytes] = []
        old_ids = [child for node in _load(get_node, old_ids, []) for child in node.values]
        new_ids = [child for node in _load(get_node, new_ids, absent) for child in node.values]
        if absent:
            raise Missing(*absent)
    return found


def _load(get_node: GetNode, ids: Iterable[bytes], absent: list[bytes]) -> list[TreeNode]:
    """Return the cached nodes, and add the IDs of the others to `absent`."""
    loaded = []
    for child in ids:
        try:
            loaded.append(get_node(child))
        except Missing as e:
            absent += e.hashes
    return loaded


def reachable(get_node: GetNode, root: bytes, seen: set[bytes]) -> Iterator[tuple[bytes, TreeNode]]:
    """Every node below `root` that is not in `seen`, parents first; adds their ids to `seen`.

    One `seen` for many roots makes walking many snapshots cost their differences.
    """
    pending = [root] if root else []
    while pending:
        current = pending.pop()
        if current in seen:
            continue
        node = get_node(current)
        seen.add(current)
        yield current, node
        if node.level:
            pending.extend(reversed(node.values))


def check(get_node: GetNode, root: bytes, salt: bytes, target: int = TARGET) -> int:
    """Verify that a tree is the canonical one of its content; returns the number of items.

    Raises `Corrupt` naming the first defect.
    """
    row = [root] if root else []
    absent: list[bytes] = []
    while row:  # Each `Missing` names a whole level, so the caller needs few round trips.
        row = [c for node in _load(get_node, row, absent) if node.level for c in node.values]
        if absent:
            raise Missing(*absent)
    shape = ShapeCheck(salt, target)
    count = 0
    pending = [root] if root else []
    while pending:
        node = get_node(name := pending.pop())
        shape.visit(name, node)
        if shape.defect:
            raise Corrupt(shape.defect)
        if node.level:
            pending += reversed(node.values)
        else:
            count += len(node.keys)
    return count
