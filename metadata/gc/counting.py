"""Reference counting of tree nodes and chunks, which reads only what has changed.

A node's count is the number of live nodes and roots that reference it. Adding a root increments its
count, and every node that becomes live increments its children. Removing a root does the reverse. A
tree thus costs only its difference from the counted trees, and a clone costs one row.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence

from dfs.errors import Corrupt, DfsError, NoQuorum, NotFound
from dfs.metadata.gc.refcounts import AT_REPLICAS, CHUNK, NODE, Garbage, RefCounts, Reference
from dfs.volume.items import EXTENT, decode_extent
from dfs.volume.node import TreeNode, decode

AT_ONCE = 256  # nodes in memory, besides the names of their children

Fetch = Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]]


class Unreadable(DfsError):
    """A tree node cannot be read, so the tree's references are unknown."""


class RootCounter:
    """Keeps `counts` consistent with a changing set of roots."""

    def __init__(self, counts: RefCounts, fetch: Fetch) -> None:
        """`fetch` gets encoded nodes; it raises `NotFound` or `NoQuorum` if it cannot."""
        self._counts = counts
        self._fetch = fetch
        self.read = 0  # nodes
        self.read_bytes = 0

    async def add_root(self, root: bytes, family: bytes) -> None:
        """Count a root and the nodes that become live. `Unreadable` leaves the counts unchanged."""
        with self._counts.attempt():
            todo = self._counts.ref_nodes({root: 1})
            while todo:
                children, found = await self._read_children(root, todo)
                self._counts.ref_chunks(found, family)
                todo += self._counts.ref_nodes(children)
            self._counts.put_root(root, family)

    async def remove_root(self, root: bytes, family: bytes) -> None:
        """Remove a root, and record what becomes unreferenced as garbage; raises like `add_root`.

        A node that is only unavailable also counts as unreadable. Another collector may have
        deleted all copies but one on a server that is down, and waiting for it would free nothing.
        """
        with self._counts.attempt():
            todo = self._counts.unref_nodes({root: 1})
            while todo:
                self._counts.add_garbage(
                    Garbage(NODE, name, AT_REPLICAS, family, 0, 0) for name in todo[-AT_ONCE:]
                )
                try:
                    children, gone = await self._read_children(root, todo)
                except NoQuorum as e:
                    raise _unreadable(root, e) from e
                dead = self._counts.unref_chunks(gone)
                self._counts.add_garbage(
                    Garbage(CHUNK, r.chunk_id, AT_REPLICAS, family, 0, r.size) for r in dead
                )
                todo += self._counts.unref_nodes(children)
            self._counts.drop_root(root)

    async def _read_children(
        self, root: bytes, todo: list[bytes]
    ) -> tuple[Counter[bytes], list[Reference]]:
        """Pop some nodes from `todo`, and return the nodes and chunks that they reference."""
        names = todo[-AT_ONCE:]
        del todo[-AT_ONCE:]
        children: Counter[bytes] = Counter()
        found: list[Reference] = []
        try:
            blobs = await self._fetch(names)
            for name in names:
                node = decode(blobs[name])
                self.read += 1
                self.read_bytes += len(blobs[name])
                if node.level:
                    children.update(node.values)
                else:
                    found += references(node)
        except (NotFound, Corrupt) as e:
            raise _unreadable(root, e) from e
        return children, found


def _unreadable(root: bytes, why: DfsError) -> Unreadable:
    return Unreadable(f"tree {root.hex()[:16]} cannot be read: {why}")


def references(leaf: TreeNode) -> Iterator[Reference]:
    """Yield one reference for each extent of a leaf that points to a chunk."""
    for key, value in zip(leaf.keys, leaf.values, strict=True):
        if key[8] == EXTENT:
            extent = decode_extent(value)
            if extent[1]:
                yield Reference(extent[2], extent[4], int.from_bytes(key[:8], "big"))
