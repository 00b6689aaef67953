"""Decides which blobs are stored as patches, and which of their items a base may have."""

from operator import itemgetter

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.errors import Corrupt
from dfs.metadata.patches.format import SERIES_SIZE
from dfs.volume.items import EXTENT, IN_CHUNK, INODE, decode_extent
from dfs.volume.trees.node import TARGET, TreeNode, decode, encode

MIN_BYTES = 1024  # of a node and of a base; smaller ones would not repay their additional rows
MAX_BYTES = 32 * TARGET  # of a node; it bounds the time for which one blob blocks the event loop
EXTENT_SHARE = 2 / 3  # of a node's keys; a file that was written in one piece stays below it
_kind_of = itemgetter(8)  # of the item with this key


def patchable_node(blob: bytes) -> TreeNode | None:
    """Decode a blob if it is a leaf that mostly has extents, or a node above such leaves."""
    if not MIN_BYTES <= len(blob) <= MAX_BYTES:
        return None
    try:
        node = decode(blob)
        if {*map(type, node.keys), *map(type, node.values)} != {bytes}:
            return None
        kinds = bytes(map(_kind_of, node.keys))
    except Corrupt, IndexError:  # A blob need not be a node of a volume's tree.
        return None
    return node if kinds.count(EXTENT) >= EXTENT_SHARE * len(kinds) else None


def series_of(node: TreeNode) -> bytes:
    """Return the series of a node. A collision with unrelated nodes costs only space."""
    return digest(pack((node.level, node.keys[-1])))[:SERIES_SIZE]


def base_of(node: TreeNode) -> bytes | None:
    """Return a base for this node and its next versions, or None if it would be too small.

    A base outlives its node, so it has no names, attributes or inline data, which must disappear
    when a file is purged. Each patch carries those itself.
    """
    pairs = zip(node.keys, node.values, strict=True)
    kept = {key: value for key, value in pairs if _may_outlive(node.level, key, value)}
    base = encode(node.level, [*kept], [*kept.values()])
    return base if len(base) >= MIN_BYTES else None


def _may_outlive(level: int, key: bytes, value: bytes) -> bool:
    kind = _kind_of(key)
    if level or kind != EXTENT:
        return kind in (INODE, EXTENT)
    try:
        return decode_extent(value)[IN_CHUNK] == 1
    except Corrupt:
        return False
