"""Counting: which nodes and chunks the roots reach, by reading only what is new or gone.

The count of a node is how many living nodes and roots name it.  Naming a root counts it once more;
whatever comes to life by that names its children in turn.  Giving a root up is the reverse.  So a
tree that shares most of its nodes with another costs their difference, and a clone one row.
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
    """A tree has a node that cannot be read, so nobody knows what it names."""


class RootCounter:
    """Keeps `counts` true to a changing set of roots."""

    def __init__(self, counts: RefCounts, fetch: Fetch) -> None:
        """`fetch` gets encoded nodes; it raises `NotFound` or `NoQuorum` if it cannot."""
        self._counts = counts
        self._fetch = fetch
        self.read = 0  # nodes
        self.read_bytes = 0

    async def add_root(self, root: bytes, family: bytes) -> None:
        """Count a root and what it brings to life; raises `Unreadable`, and nothing has changed."""
        with self._counts.attempt():
            todo = self._counts.ref_nodes({root: 1})
            while todo:
                children, found = await self._look(root, todo)
                self._counts.ref_chunks(found, family)
                todo += self._counts.ref_nodes(children)
            self._counts.put_root(root, family)

    async def remove_root(self, root: bytes, family: bytes) -> None:
        """Give a root up, and note as garbage what nothing names any more; raises as `name`.

        Also where a node is only not found for now: another collector may have deleted it, so that
        the last copy is at a server that is down, and who waits for that gives no space back.
        """
        with self._counts.attempt():
            todo = self._counts.unref_nodes({root: 1})
            while todo:
                self._counts.add_garbage(
                    Garbage(NODE, name, AT_REPLICAS, family, 0, 0) for name in todo[-AT_ONCE:]
                )
                try:
                    children, gone = await self._look(root, todo)
                except NoQuorum as e:
                    raise _unreadable(root, e) from e
                dead = self._counts.unref_chunks(gone)
                self._counts.add_garbage(
                    Garbage(CHUNK, r.chunk_id, AT_REPLICAS, family, 0, r.size) for r in dead
                )
                todo += self._counts.unref_nodes(children)
            self._counts.drop_root(root)

    async def _look(self, root: bytes, todo: list[bytes]) -> tuple[Counter[bytes], list[Reference]]:
        """Take some nodes off the end of `todo`; what they name: nodes, chunks."""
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
    """Chunks that the extents in a leaf name, each as often as it is named."""
    for key, value in zip(leaf.keys, leaf.values, strict=True):
        if key[8] == EXTENT:
            extent = decode_extent(value)
            if extent[1]:
                yield Reference(extent[2], extent[4], int.from_bytes(key[:8], "big"))
