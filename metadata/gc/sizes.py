"""Measures a tree as the sum of its nodes.

Each node's size is cached in the database while the node is live, so measuring a tree costs only
its difference from trees that were measured before.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from dfs.base.codec import unpack
from dfs.base.ids import expansion_of, redundancy_of
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume.items import EXTENT, F_KIND, F_SIZE, GROUP_SIZE, INODE, REG
from dfs.volume.trees.node import TreeNode, decode

BATCH_NODES = 256  # nodes in memory, for each level
MAX_SIZE = 1 << 62  # users put any number into an inode

Fetch = Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]]


class Size(NamedTuple):
    """The contents of a node or tree. All fields but `inodes` are bytes."""

    files: int = 0  # as the sizes of regular files say
    inodes: int = 0
    stored: int = 0  # as their extents say, with all replicas or parity
    items: int = 0  # of the tree itself


async def measure(counts: RefCounts, fetch: Fetch, root: bytes, copies: int) -> Size:
    """Measure the tree `root`. Raises `Corrupt` and the errors of `fetch`.

    `copies` is the cluster's default replication factor.
    """
    return await _sum(counts, fetch, (root,), copies) if root else Size()


async def _sum(counts: RefCounts, fetch: Fetch, names: Sequence[bytes], copies: int) -> Size:
    known = counts.sizes_of(names)
    found = [Size(*size) for size in known.values()]
    absent = [name for name in names if name not in known]
    for start in range(0, len(absent), BATCH_NODES):
        page = absent[start : start + BATCH_NODES]
        blobs = await fetch(page)
        new: dict[bytes, Size] = {}
        for name in page:
            node = decode(blobs.pop(name))
            if node.level:
                new[name] = await _sum(counts, fetch, node.values, copies)
            else:
                new[name] = _leaf(node, copies)
        counts.put_sizes_of(new)
        found += new.values()
    return _total(found)


def _total(sizes: Iterable[Size]) -> Size:
    return Size(*(min(sum(column), MAX_SIZE) for column in zip(Size(), *sizes, strict=True)))


def _leaf(node: TreeNode, copies: int) -> Size:
    files = inodes = stored = size = 0
    for key, value in zip(node.keys, node.values, strict=True):
        size += len(key) + len(value)
        if key[8] == INODE and len(key) == GROUP_SIZE:
            inode = unpack(value)
            inodes += 1
            if inode[F_KIND] == REG:
                files += max(0, inode[F_SIZE])
        elif key[8] == EXTENT:
            length, kind, chunk_id, *_ = unpack(value)[1:]
            stored += int(length * ((kind and expansion_of(redundancy_of(chunk_id))) or copies))
    return Size(min(files, MAX_SIZE), inodes, stored, size)
