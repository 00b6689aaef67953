"""Predecessor searches, which find the last item before a key without scanning up to it.

An extent can start far before the range that it overlaps, and a scan would read everything in
between. For one range, `last_before` descends the tree instead. For many nearby ranges,
`KeyRangeIndex` collects the keys from the leaves once and searches them.

A view is a tree plus an overlay of later changes, so each search looks in both. Names with `own`
refer to the overlay. Its items replace those of the tree, and its value None marks a deletion.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

from dfs.volume.items import GROUP_SIZE
from dfs.volume.overlay import ITEM_VALUE, Item
from dfs.volume.trees import tree
from dfs.volume.trees.node import GetNode
from dfs.volume.view import View

MAX_SKIPPED = 16  # deleted tree items that `last_before` skips before it falls back to a scan
NEARBY_KEYS = 64  # keys after one range that are searched first for the next
SAMPLE = 1024  # items that `KeyRangeIndex.sample` looks at, at most


def last_before(view: View, low: bytes, key: bytes) -> Item | None:
    """Return the last item in [low, key), or None. May raise `Missing`.

    Both keys must have a suffix and belong to one group.
    """
    overlay = view._overlay
    changed = overlay.items
    keys = overlay.indexed(low[:GROUP_SIZE])
    at = bisect_left(keys, key) - 1
    while at >= 0 and keys[at] >= low and changed[keys[at]][ITEM_VALUE] is None:
        at -= 1
    own: Item | None = None
    if at >= 0 and keys[at] >= low:
        value = changed[keys[at]][ITEM_VALUE]
        assert value is not None  # noqa: S101 - the loop above saw to it
        own = (keys[at], value)
        low = keys[at]
    bound = key
    for _ in range(MAX_SKIPPED):
        found = before(view.nodes.get, view.root, bound)
        if found is None:
            return own
        found_key, _ = found
        if found_key <= low:
            # The result is the overlay's item, or else a tree item exactly at `low`.
            if own is None and found_key == low and _unchanged(view, low):
                return found
            return own
        if _unchanged(view, found_key):
            return found
        bound = found_key
    last = None
    for last in view.scan(low, bound):  # noqa: B007 - the last one is wanted
        pass
    return last


def _unchanged(view: View, key: bytes) -> bool:
    """Whether the overlay neither changes nor deletes the tree's item with this key."""
    overlay = view._overlay
    return key not in overlay.items and not overlay.hides(key)


def before(get_node: GetNode, root: bytes, key: bytes) -> Item | None:
    """The last item of a tree with a key less than `key`; may raise `Missing`."""
    left = b""  # the nearest subtree whose items all come before
    while root:
        node = get_node(root)
        at = bisect_left(node.keys, key)
        if node.level == 0:
            if at:
                return node.keys[at - 1], node.values[at - 1]
            break
        at = min(at, len(node.keys) - 1)
        if at:
            left = node.values[at - 1]
        root = node.values[at]
    while left:
        node = get_node(left)
        if node.level == 0:
            return node.keys[-1], node.values[-1]
        left = node.values[-1]
    return None


class KeyRangeIndex:
    """An index of a view's items in [start, end) of one group, for many sparse lookups.

    The constructor may raise `Missing`. The index is invalid once the view changes.
    """

    __slots__ = ("_keys", "_overlay", "_own", "_values")

    def __init__(
        self, view: View, start: bytes, end: bytes, excerpt: Sequence[Item] | None = None
    ) -> None:
        """`excerpt` has sorted items of the view's tree, which is then not read."""
        self._overlay = view._overlay
        self._own = self._overlay.keys(start, end)
        self._keys: list[bytes] = []
        self._values: list[bytes] = []
        if excerpt is not None:
            self._keys = [k for k, _ in excerpt]
            self._values = [v for _, v in excerpt]
            return
        for keys, values in tree.leaves(view.nodes.get, view.root, start, end):
            self._keys += keys
            self._values += values

    def near(self, ranges: Iterable[tuple[bytes, bytes]]) -> list[Item]:
        """Return the items in ascending [low, high) ranges and their predecessors, each once."""
        overlay = self._overlay
        changed = self._overlay.items
        deleted_ranges = overlay.ranges
        keys = self._keys
        own = self._own
        values = self._values
        found: list[Item] = []
        # Tree and overlay items before these indexes are already found or irrelevant.
        done = own_done = 0
        for low, high in ranges:
            first, stop = _between(keys, low, high, done)
            own_first, own_stop = _between(own, low, high, own_done)
            inside: list[Item] = []
            for i in range(first, stop):
                key = keys[i]
                if key not in changed and not (deleted_ranges and overlay.hides(key)):
                    inside.append((key, values[i]))
            for i in range(own_first, own_stop):
                value = changed[own[i]][ITEM_VALUE]
                if value is not None:
                    inside.append((own[i], value))
            predecessor: Item | None = None
            for i in range(first - 1, done - 1, -1):
                key = keys[i]
                if key not in changed and not (deleted_ranges and overlay.hides(key)):
                    predecessor = key, values[i]
                    break
            for i in range(own_first - 1, own_done - 1, -1):
                if predecessor is not None and own[i] < predecessor[0]:
                    break
                value = changed[own[i]][ITEM_VALUE]
                if value is not None:
                    predecessor = own[i], value
                    break
            if predecessor is not None:
                found.append(predecessor)
            inside.sort()
            found += inside
            done = stop
            own_done = own_stop
        return found

    def parts(self, edge: Callable[[bytes], bytes]) -> dict[bytes, int]:
        """Map the end of each non-empty part of the range to its approximate number of items.

        `edge(key)` returns the end of the key's part. Changed or deleted items may be overcounted.
        """
        found: dict[bytes, int] = {}
        for keys in (self._keys, self._own):
            i = 0
            count = len(keys)
            while i < count:
                end = edge(keys[i])
                j = bisect_left(keys, end, i + 1)
                found[end] = found.get(end, 0) + j - i
                i = j
        return found

    def sample(self) -> tuple[list[Item], int]:
        """Return evenly spaced items, and the number of items that each represents."""
        overlay = self._overlay
        changed = self._overlay.items
        keys = self._keys
        own = self._own
        values = self._values
        step = 1 + (len(keys) + len(own)) // (SAMPLE + 1)
        found = [(own[i], changed[own[i]][ITEM_VALUE]) for i in range(0, len(own), step)]
        items = [(key, value) for key, value in found if value is not None]
        for i in range(0, len(keys), step):
            key = keys[i]
            if key not in changed and not overlay.hides(key):
                items.append((key, values[i]))
        return items, step


def _between(keys: Sequence[bytes], low: bytes, high: bytes, start: int) -> tuple[int, int]:
    """Return the indexes [i, j) of the keys in [low, high), searching forward from `start`."""
    count = len(keys)
    near = min(start + NEARBY_KEYS, count)
    if near < count and keys[near] < low:
        first = bisect_left(keys, low, near)
    else:
        first = bisect_left(keys, low, start, near)
    stop = first
    while stop < count and keys[stop] < high:
        stop += 1
    return first, stop
