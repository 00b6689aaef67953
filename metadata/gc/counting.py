"""Reference counting of tree nodes and chunks, which reads only what has changed.

A node's count is the number of live nodes and roots that reference it. Adding a root increments its
count, and every node that becomes live increments its children. Removing a root does the reverse. A
tree thus costs only its difference from the counted trees, and a clone costs one row.

The work can stop after any step, because the nodes that remain to be read are in the database:

- A node in the queue `COUNT` is live, but its children are not counted yet. Counts are too low
  until this queue is empty.
- The queue `RELEASE` holds the last reference to each of its nodes. Such a node is not deleted
  before it is read, and a new tree may share it meanwhile. Counts are only too high.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence

from dfs.errors import Corrupt, DfsError, NoQuorum, NotFound
from dfs.metadata.gc.budget import PhaseBudget, unlimited
from dfs.metadata.gc.refcounts import (
    AT_REPLICAS,
    CHUNK,
    COUNT,
    NODE,
    RELEASE,
    Garbage,
    RefCounts,
    Reference,
)
from dfs.volume.items import EXTENT, IN_CHUNK, decode_extent
from dfs.volume.trees.node import TreeNode, decode

AT_ONCE = 256  # nodes in memory, besides the names of their children

Fetch = Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]]


class Unreadable(DfsError):
    """A tree node cannot be read, so the tree's references are unknown."""


class RootCounter:
    """Keeps `counts` consistent with a changing set of roots. Use it inside a transaction."""

    def __init__(self, counts: RefCounts, fetch: Fetch) -> None:
        """`fetch` gets encoded nodes; it raises `NotFound` or `NoQuorum` if it cannot."""
        self._counts = counts
        self._fetch = fetch
        self.read = 0  # nodes
        self.read_bytes = 0
        self.unreadable: dict[bytes, Unreadable] = {}  # by root
        self._timeout: NoQuorum | None = None  # of an obsolete root

    def begin_count(self, root: bytes, family: bytes) -> None:
        """Add a root. `count` reads its tree."""
        self._counts.put_root(root, family)
        self._counts.enqueue(COUNT, root, family, self._counts.ref_nodes({root: 1}))

    def begin_release(self, root: bytes, family: bytes) -> None:
        """Remove a root. `release` reads its tree."""
        self._counts.drop_root(root)
        self._unref(root, family, {root: 1})

    async def count(self, budget: PhaseBudget, obsolete: Container[bytes] = ()) -> bool:
        """Count the added trees, and return whether only those in `unreadable` remain.

        Raises `NoQuorum`, except for the `obsolete` roots, for the reason that `release` gives.
        After one of those has timed out, the others count as unreadable without a request.
        """
        counts = self._counts
        for root, family in counts.queued_roots(COUNT).items():
            if self._timeout and root in obsolete:
                self.unreadable.setdefault(root, _unreadable(root, self._timeout))
            while root not in self.unreadable and (names := counts.queued(COUNT, root, AT_ONCE)):
                if budget.spent:
                    return False
                read_before = self.read_bytes
                try:
                    children, found = await self._read_children(root, names)
                except Unreadable as e:
                    self.unreadable[root] = e
                except NoQuorum as e:
                    if root not in obsolete:
                        raise
                    self._timeout, self.unreadable[root] = e, _unreadable(root, e)
                else:
                    counts.dequeue(COUNT, names)
                    counts.add_tree_bytes(family, self.read_bytes - read_before)
                    counts.ref_chunks(found, family)
                    counts.enqueue(COUNT, root, family, counts.ref_nodes(children))
                    budget.step()
        return True

    async def release(self, budget: PhaseBudget) -> bool:
        """Record the garbage of removed trees, and return whether all is done. Raises `Unreadable`.

        A node that is only unavailable also counts as unreadable. Another collector may have
        deleted all copies but one on a server that is down, and waiting for it would free nothing.
        """
        counts = self._counts
        for root, family in counts.queued_roots(RELEASE).items():
            while names := counts.queued(RELEASE, root, AT_ONCE):
                if budget.spent:
                    return False
                counts.dequeue(RELEASE, names)
                dead = counts.unref_nodes(dict.fromkeys(names, 1))
                counts.add_garbage(Garbage(NODE, n, AT_REPLICAS, family, 0, 0) for n in dead)
                counted = set(dead) - counts.dequeue(COUNT, dead)
                names = [name for name in names if name in counted]
                read_before = self.read_bytes
                try:
                    children, gone = await self._read_children(root, names)
                except NoQuorum as e:
                    raise _unreadable(root, e) from e
                counts.add_tree_bytes(family, read_before - self.read_bytes)
                chunks = counts.unref_chunks(gone)
                counts.add_garbage(
                    Garbage(CHUNK, r.chunk_id, AT_REPLICAS, family, 0, r.size) for r in chunks
                )
                self._unref(root, family, children)
                budget.step()
        return True

    async def add_root(self, root: bytes, family: bytes) -> None:
        """COMPAT(0.3): count a whole tree. An error leaves the counts unchanged."""
        with self._counts.attempt():
            self.begin_count(root, family)
            await self.count(unlimited())
            if root in self.unreadable:
                raise self.unreadable.pop(root)

    async def remove_root(self, root: bytes, family: bytes) -> None:
        """COMPAT(0.3): release a whole tree. An error leaves the counts unchanged."""
        with self._counts.attempt():
            self.begin_release(root, family)
            await self.release(unlimited())

    def _unref(self, root: bytes, family: bytes, times: Mapping[bytes, int]) -> None:
        """Remove references to nodes, but pass the last one of each to the queue."""
        last = self._counts.unref_nodes(times)
        self._counts.ref_nodes(dict.fromkeys(last, 1))
        self._counts.enqueue(RELEASE, root, family, last)

    async def _read_children(
        self, root: bytes, names: list[bytes]
    ) -> tuple[Counter[bytes], list[Reference]]:
        """Return the nodes and chunks that these nodes reference."""
        children: Counter[bytes] = Counter()
        leaves: list[TreeNode] = []
        try:
            blobs = await self._fetch(names)
            for name in names:
                node = decode(blobs[name])
                self.read += 1
                self.read_bytes += len(blobs[name])
                if node.level:
                    children.update(node.values)
                else:
                    leaves.append(node)
            found = [*references(*leaves)]
        except (NotFound, Corrupt) as e:
            raise _unreadable(root, e) from e
        return children, found


def _unreadable(root: bytes, why: DfsError) -> Unreadable:
    return Unreadable(f"tree {root.hex()[:16]} cannot be read: {why}")


def references(*leaves: TreeNode) -> Iterator[Reference]:
    """Yield one reference for each chunk to which the extents of these leaves point.

    The extents of an aged file share few chunks, so this saves most of the database's work.
    """
    first: dict[bytes, tuple[int, bytes]] = {}  # chunk -> its size, and the key of an extent
    uses: list[bytes] = []
    for leaf in leaves:
        for key, value in zip(leaf.keys, leaf.values, strict=True):
            if key[8] != EXTENT:
                continue
            extent = decode_extent(value)
            if extent[IN_CHUNK] == 1:
                _, _, chunk_id, _, size = extent
                uses.append(chunk_id)
                if chunk_id not in first:
                    first[chunk_id] = size, key
    for chunk_id, extents in Counter(uses).items():
        size, key = first[chunk_id]
        yield Reference(chunk_id, size, int.from_bytes(key[:8], "big"), extents)
