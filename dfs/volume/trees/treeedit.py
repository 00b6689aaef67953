"""Builds prolly trees from scratch, or from an old tree and edits; both give the same result.

Each item alone decides whether it ends a node (`dfs.volume.trees.node`), so an edit affects its
level only up to the next surviving boundary. Each level splits those few nodes again, and passes an
edit to the level above for every node that was removed or added.

Level 0 holds the items, and a higher level holds the last key and the ID (`name`) of each child. A
*boundary* is an item that ends its node, and `cuts` lists the indexes just after boundaries.
`target` is the intended size of a node in bytes. The root of the empty tree is `b""`.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

from dfs.volume.trees.node import (
    TARGET,
    GetNode,
    Missing,
    TreeNode,
    cutter,
    decode,
    encode,
    node_id,
)

Edit = tuple[bytes, bytes | None]  # (key, value or None to remove it)
Cut = Callable[[bytes, int], bool]  # (key, length of the value) -> whether it is a boundary
Nodes = dict[bytes, bytes]  # id -> encoded node


def build(
    items: Iterable[tuple[bytes, bytes]], salt: bytes, target: int = TARGET
) -> tuple[bytes, Nodes]:
    """(root, nodes) of the tree that holds `items`, whose keys must ascend strictly."""
    nodes: Nodes = {}
    root, _ = _grow(list(items), 0, salt, target, nodes)
    return root, nodes


class TreeWriter:
    """Builds the same tree as `build` from a stream of items, holding one node of each level."""

    def __init__(
        self, salt: bytes, emit: Callable[[bytes, bytes], None], target: int = TARGET
    ) -> None:
        """`emit` gets the ID and the bytes of each node."""
        self._salt = salt
        self._emit = emit
        self._target = target
        self._levels: list[tuple[Cut, list[bytes], list[bytes]]] = []

    def extend(self, items: Iterable[tuple[bytes, bytes]], level: int = 0) -> None:
        """Add the next items, whose keys must ascend strictly."""
        for key, value in items:
            if level == len(self._levels):
                self._levels.append((cutter(self._salt, level, self._target), [], []))
            cut, keys, values = self._levels[level]
            if keys and cut(keys[-1], len(values[-1])):  # Only a second node needs a level above.
                self.extend([self._close(level)], level + 1)
            keys.append(key)
            values.append(value)

    def finish(self) -> bytes:
        """Emit the remaining nodes, and return the root."""
        level = 0
        while level + 1 < len(self._levels):
            self.extend([self._close(level)], level + 1)
            level += 1
        return self._close(level)[1] if self._levels else b""

    def _close(self, level: int) -> tuple[bytes, bytes]:
        """Emit the unfinished node of a level, and return its last key and its ID."""
        _, keys, values = self._levels[level]
        last = keys[-1]
        data = encode(level, keys, values)
        self._emit(name := node_id(data), data)
        keys.clear()
        values.clear()
        return last, name


def _grow(
    items: Sequence[tuple[bytes, bytes]], level: int, salt: bytes, target: int, nodes: Nodes
) -> tuple[bytes, int]:
    """Build the levels from `level` up; (root, its level)."""
    if not items:
        return b"", 0
    while True:
        cut = cutter(salt, level, target)
        keys = [key for key, _ in items]
        values = [value for _, value in items]
        cuts = [i for i, (key, value) in enumerate(items, 1) if cut(key, len(value))]
        if not cuts or cuts[-1] != len(keys):
            cuts.append(len(keys))
        items = [
            (last, _store(level, part, part_values, nodes))
            for last, part, part_values in _parts(keys, values, cuts)
        ]
        if len(items) == 1:
            return items[0][1], level
        level += 1


def _parts(
    keys: list[bytes], values: list[bytes], cuts: list[int]
) -> Iterable[tuple[bytes, list[bytes], list[bytes]]]:
    """Yield the last key, the keys and the values of each node that the cuts produce."""
    start = 0
    for end in cuts:
        yield keys[end - 1], keys[start:end], values[start:end]
        start = end


def _store(level: int, keys: list[bytes], values: list[bytes], nodes: Nodes) -> bytes:
    data = encode(level, keys, values)
    name = node_id(data)
    nodes[name] = data
    return name


def apply(
    get_node: GetNode,
    root: bytes,
    edits: Sequence[Edit],
    salt: bytes,
    target: int = TARGET,
) -> tuple[bytes, Nodes]:
    """(root, new nodes) of the tree `root` after edits, whose keys must ascend strictly.

    Every node reachable from the new root is among the new nodes or reachable from the old root.
    Raises `Missing` with all the nodes of one level that are known to be needed.
    """
    if not root:
        return build([(key, value) for key, value in edits if value is not None], salt, target)
    nodes: Nodes = {}
    top = get_node(root)
    absent = missing(get_node, root, [key for key, _ in edits])
    if absent:
        raise Missing(*absent)
    level = 0
    while True:
        cut = cutter(salt, level, target)
        changes = _edit_level(_Cursor(get_node, root, top, level), edits, cut, nodes)
        if not changes:
            return root, {}
        edits = sorted(changes.items())
        if level == top.level:
            break
        level += 1
    # All nodes of the root's level are new, except perhaps the old root with siblings before it.
    row = [(key, name) for key, name in edits if name is not None]
    if top.keys[-1] not in changes:
        row.append((top.keys[-1], root))
        row.sort()
    if len(row) == 1:
        return _shrink(get_node, row[0][1], nodes), nodes
    return _grow(row, level + 1, salt, target, nodes)[0], nodes


def missing(get_node: GetNode, root: bytes, keys: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return the uncached nodes on the paths to ascending `keys`. Fetching may reveal more."""
    absent: list[bytes] = []
    # Each (node ID, low, high) says that the paths to `keys[low:high]` lead through that node.
    frontier = [(root, 0, len(keys))] if root and keys else []
    while frontier:
        below = []
        for child, low, high in frontier:
            try:
                node = get_node(child)
            except Missing as e:
                absent += e.hashes
                continue
            if node.level:
                last = len(node.keys) - 1
                i = bisect_left(node.keys, keys[low])
                while low < high:
                    if i >= last:  # also keys past the end: the last child is where they would go
                        below.append((node.values[last], low, high))
                        break
                    split = bisect_left(keys, node.keys[i] + b"\0", low, high)
                    below.append((node.values[i], low, split))
                    low = split
                    if low < high:
                        i = bisect_left(node.keys, keys[low], i + 1)
        frontier = below
    return tuple(absent)


def prune(
    get_node: GetNode, root: bytes, ranges: Sequence[tuple[bytes, bytes]]
) -> tuple[bytes, Nodes]:
    """(root, new nodes) after dropping the subtrees inside ascending, disjoint [start, end) ranges.

    Only inner nodes at the edges of a range are read, and only a few of its leaves remain. Every
    node keeps its last child, which is its only boundary, and the root also keeps its first. The
    result is therefore the canonical tree of the remaining items. Raises `Missing`.
    """
    nodes: Nodes = {}
    absent: list[bytes] = []

    def visit(name: bytes, low: bytes | None, own: Sequence[tuple[bytes, bytes]]) -> bytes:
        """Return the new ID of a subtree whose keys are all above `low`."""
        try:
            node = get_node(name)
        except Missing as e:
            absent.extend(e.hashes)
            return name
        if not node.level:
            return name
        keys = node.keys
        last = len(node.keys) - 1
        children = dict(enumerate(node.values))
        edges: dict[int, list[tuple[bytes, bytes]]] = {}
        for start, end in own:
            first = bisect_left(keys, start)
            stop = min(bisect_left(keys, end), last)
            for i in range(first, stop + 1):
                if i < stop and (i > first or (low is not None and low >= start)):
                    del children[i]
                elif node.level > 1:
                    edges.setdefault(i, []).append((start, end))
        for i, crossing in edges.items():
            children[i] = visit(children[i], keys[i - 1] if i else low, crossing)
        if (values := [*children.values()]) == [*node.values]:
            return name
        return _store(node.level, [keys[i] for i in children], values, nodes)

    pruned = visit(root, None, ranges) if root and ranges else root
    if absent:
        raise Missing(*absent)
    return pruned, nodes


class _Cursor:
    """A position among the nodes of one tree level, which only moves forward."""

    __slots__ = ("get_node", "level", "name", "node", "path")

    def __init__(self, get_node: GetNode, root: bytes, top: TreeNode, level: int) -> None:
        self.get_node = get_node
        self.level = level
        self.path: list[tuple[TreeNode, int]] = []  # ancestors, with the index of the child taken
        self.node = top
        self.name = root
        if top.level > level:
            self._descend(top, 0)

    def _descend(self, node: TreeNode, index: int) -> None:
        path = self.path
        while True:
            path.append((node, index))
            self.name = node.values[index]
            node = self.get_node(self.name)
            if node.level == self.level:
                self.node = node
                return
            index = 0

    def last(self) -> bool:
        """Whether this is the last node of the level."""
        return all(index == len(node.keys) - 1 for node, index in self.path)

    def seek(self, key: bytes) -> None:
        """Go to the first node whose last key is >= key, or else to the last node."""
        path = self.path
        if not path or self.node.keys[-1] >= key:
            return
        while len(path) > 1 and path[-1][0].keys[-1] < key:
            path.pop()
        node, index = path.pop()
        while True:
            keys = node.keys
            index = min(bisect_left(keys, key, index), len(keys) - 1)
            path.append((node, index))
            self.name = node.values[index]
            node = self.get_node(self.name)
            if node.level == self.level:
                self.node = node
                return
            index = 0

    def step(self) -> None:
        """Go to the next node; there must be one."""
        before = self.path[:], self.name
        path = self.path
        node, index = path.pop()
        while index == len(node.keys) - 1:
            node, index = path.pop()
        try:
            self._descend(node, index + 1)
        except Missing:
            self.path, self.name = before
            raise


def _edit_level(
    cursor: _Cursor, edits: Sequence[Edit], cut: Cut, nodes: Nodes
) -> dict[bytes, bytes | None]:
    """Edit one level; returns the edits of the level above and adds new nodes to `nodes`."""
    changes: dict[bytes, bytes | None] = {}
    absent: list[bytes] = []
    level = cursor.level
    done = 0
    total = len(edits)
    while done < total:
        cursor.seek(edits[done][0])
        done, old, keys, values, cuts = _recut(cursor, edits, done, cut, absent)
        # The consumed nodes count as removed, unless a new node ends with the same key.
        changes.update(dict.fromkeys(old))
        if keys and (not cuts or cuts[-1] != len(keys)):
            cuts.append(len(keys))
        for last, part, part_values in _parts(keys, values, cuts):
            data = encode(level, part, part_values)
            name = node_id(data)
            if old.get(last) == name:
                del changes[last]
            else:
                changes[last] = name
                nodes[name] = data
    if absent:
        raise Missing(*absent)
    return changes


def _recut(
    cursor: _Cursor, edits: Sequence[Edit], done: int, cut: Cut, absent: list[bytes]
) -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes], list[int]]:
    """Merge edits from number `done` into the nodes from the cursor to the next boundary.

    Returns (number of the first edit beyond, last keys and ids of the nodes consumed, the merged
    keys, their values, the indexes after boundaries).  A missing next node goes to `absent`: the
    result is then useless, but the caller can go on to find what else is missing.
    """
    total = len(edits)
    old: dict[bytes, bytes] = {}
    keys: list[bytes] = []
    values: list[bytes] = []
    cuts: list[int] = []
    while True:
        node_keys = cursor.node.keys
        node_values = cursor.node.values
        size = len(node_keys)
        last = node_keys[-1]
        final = cursor.last()
        old[last] = cursor.name
        taken = 0  # items of this node that are already copied, replaced or removed
        while done < total and (final or edits[done][0] <= last):
            key, value = edits[done]
            place = bisect_left(node_keys, key, taken)
            if place > taken:
                keys += node_keys[taken:place]
                values += node_values[taken:place]
                taken = place
                if place == size and cut(last, len(node_values[-1])):
                    cuts.append(len(keys))
            if place < size and node_keys[place] == key:
                taken = place + 1
            if value is not None:
                keys.append(key)
                values.append(value)
                if cut(key, len(value)):
                    cuts.append(len(keys))
            done += 1
        if taken < size:
            keys += node_keys[taken:]
            values += node_values[taken:]
            # Every node but the last of its level ends with a boundary.
            if not final or cut(last, len(node_values[-1])):
                cuts.append(len(keys))
        # If the merged items do not end with a boundary, they join the next node.
        if final or len(keys) == (cuts[-1] if cuts else 0):
            return done, old, keys, values, cuts
        try:
            cursor.step()
        except Missing as e:
            absent += e.hashes
            return done, old, keys, values, cuts


def _shrink(get_node: GetNode, root: bytes, nodes: Nodes) -> bytes:
    """Return the true root, which is on the lowest level that has a single node."""
    while True:
        data = nodes.get(root)
        node = decode(data) if data is not None else get_node(root)
        if node.level == 0 or len(node.keys) > 1:
            return root
        nodes.pop(root, None)
        root = node.values[0]
