"""Reading and editing Merkle trees directly, without a volume's journal.

A tree is identified by its root hash, and the `name` of a node is its hash. Reads are synchronous,
and raise `Missing` for a node that is not cached. `TreeReader.run` then loads the node and repeats
the read. A draft *spills* when it stores its edits so far under a temporary name, to free memory.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left, insort
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import islice

from dfs.volume.localtxn import LocalTxn
from dfs.volume.overlay import Item
from dfs.volume.trees import tree
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.paged_diff import changes
from dfs.volume.trees.tree import Difference
from dfs.volume.trees.treeedit import Nodes
from dfs.volume.view import Txn, View

Load = Callable[[Sequence[bytes]], Awaitable[Mapping[bytes, bytes]]]

DOUBTED = "-before-recovery"  # ends the names of trees that a forced recovery may have outdated
PAGE = 256  # items that are read at once, and edits that are applied at once
SPILL_ITEMS, SPILL_BYTES = 16_384, 8 << 20  # of edits that a draft keeps in memory
BUILT_BYTES = 16 << 20  # of new nodes, likewise; each scattered edit rewrites a whole leaf


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all keys that begin with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes((stem[-1] + 1,))


class PagedRows[Row: (Item, Difference)]:
    """Iterates over rows in key order. The tree may be edited between two rows."""

    def __init__(self, read_page: Callable[[bytes], Awaitable[list[Row]]], after: bytes) -> None:
        """`read_page` returns the next rows after a key; fewer than `PAGE` are the last."""
        self._read_page: Callable[[bytes], Awaitable[list[Row]]] = read_page
        self._after: bytes | None = after  # None once the last page has been read
        self._rows: list[Row] = []  # the rest of the page, in reverse order

    def __aiter__(self) -> PagedRows[Row]:
        return self

    async def __anext__(self) -> Row:
        if not self._rows and self._after is not None:
            self._rows = (await self._read_page(self._after))[::-1]
            self._after = self._rows[0][0] if len(self._rows) >= PAGE else None
        if not self._rows:
            raise StopAsyncIteration
        return self._rows.pop()


class _ReadingTxn(LocalTxn):
    """Remembers no reads, because it may last for a pass over the whole volume."""

    __slots__ = ()

    def get(self, key: bytes) -> bytes | None:
        return self.view.get(key)


class TreeReader:
    """Reads the trees of one volume in one cluster. Readers may share a cache of nodes."""

    def __init__(self, load: Load, nodes: NodeCache, salt: bytes) -> None:
        self.load = load
        self.nodes = nodes
        self.salt = salt

    async def run[T](self, read: Callable[[], T], unsaved: Nodes | None = None) -> T:
        """Call `read` until no node is missing. `unsaved` are nodes that no cluster has yet."""
        while True:
            try:
                return read()
            except Missing as e:
                own = {name: unsaved[name] for name in e.hashes if unsaved and name in unsaved}
                self.nodes.add(own or await self.load(e.hashes))

    def open(self, root: bytes) -> TreeDraft:
        """The tree with this root, for reading."""
        return TreeDraft(self, root)

    def transaction(self, root: bytes) -> Txn:
        """A transaction that reads the tree of a volume, for use within `run`."""
        return _ReadingTxn(View(self.nodes, root, 0, self.salt))

    def differences(
        self, old: bytes, new: bytes, after: bytes = b"", source: TreeReader | None = None
    ) -> PagedRows[Difference]:
        """The items that differ between two trees. `source` reads a remote `new`."""
        other = source or self
        lacking: set[bytes] = set()  # the missing nodes that `other` must load

        def get_new(name: bytes) -> tree.TreeNode:
            try:
                return other.nodes.get(name)
            except Missing:
                lacking.add(name)
                raise

        async def read_page(last: bytes) -> list[Difference]:
            while True:
                lacking.clear()
                try:
                    return changes(self.nodes.get, old, new, last, PAGE, get_new)
                except Missing as e:
                    own = [name for name in e.hashes if name not in lacking]
                    reader = self if own else other
                    reader.nodes.add(await reader.load(own or e.hashes))

        return PagedRows(read_page, after)


class TreeStore(TreeReader, ABC):
    """The named trees of one volume, which garbage collection retains."""

    roots: dict[str, bytes]

    @abstractmethod
    async def save(self, roots: Mapping[str, bytes], nodes: Nodes) -> None:
        """Store the nodes, and then change the named roots atomically. An empty root is removed."""

    def root(self, name: str) -> bytes:
        """The root with this name, or that of the empty tree."""
        return self.roots.get(name, tree.EMPTY)

    def edit(self, name: str, base: str = "") -> TreeDraft:
        """Begin to change a named tree, or to derive it from `base`; `commit` completes that."""

        async def spill(root: bytes, nodes: Nodes) -> None:
            await self.save({_draft_name(name): root}, nodes)

        return TreeDraft(self, self.root(base or name), spill)

    async def commit(self, drafts: Mapping[str, TreeDraft], roots: Mapping[str, bytes]) -> None:
        """Save the drafts from `edit` and further roots, atomically."""
        changed = dict(roots)
        nodes = {}
        for name, draft in drafts.items():
            changed[name], new = await draft.build()
            changed[_draft_name(name)] = tree.EMPTY
            nodes.update(new)
        if changed := {name: root for name, root in changed.items() if root != self.root(name)}:
            await self.save(changed, nodes)


def _draft_name(name: str) -> str:
    return f".draft-of-{name}"


class TreeDraft:
    """A tree with pending edits. With `spill`, many edits are stored before the end."""

    def __init__(
        self,
        reader: TreeReader,
        root: bytes,
        spill: Callable[[bytes, Nodes], Awaitable[None]] | None = None,
    ) -> None:
        self.reader = reader
        self._root = root
        self._spill = spill
        self._edits: dict[bytes, bytes | None] = {}  # None removes the item
        self._keys: list[bytes] = []  # of the edits, in order
        self._bytes = 0

    async def get(self, key: bytes) -> bytes | None:
        """The value of an item, or None."""
        if key in self._edits:
            return self._edits[key]
        return await self.reader.run(partial(tree.get, self.reader.nodes.get, self._root, key))

    async def put(self, key: bytes, value: bytes | None) -> None:
        """Set an item, or remove it."""
        if key not in self._edits:
            insort(self._keys, key)
        self._edits[key] = value
        self._bytes += len(value or b"")
        if self._spill and (len(self._keys) >= SPILL_ITEMS or self._bytes >= SPILL_BYTES):
            root, nodes = await self.build()
            await self._spill(root, nodes)
            self._root = root
            self._edits = {}
            self._keys = []
            self._bytes = 0

    def scan(self, prefix: bytes, after: bytes = b"") -> PagedRows[Item]:
        """The items whose keys are longer than `prefix` and begin with it."""
        return PagedRows(partial(self._page, prefix_end(prefix)), after or prefix)

    async def count(self, prefix: bytes) -> int:
        """The number of items that `scan` yields."""
        found = 0
        async for _ in self.scan(prefix):
            found += 1
        return found

    async def _page(self, end: bytes, after: bytes) -> list[Item]:
        found: list[Item] = []
        start = after + b"\0"
        keys = self._keys
        while len(found) < PAGE and start < end:
            stored = await self.reader.run(partial(self._stored, start, end))
            stop = stored[-1][0] + b"\0" if len(stored) == PAGE else end
            rows: dict[bytes, bytes | None] = dict(stored)
            for key in keys[bisect_left(keys, start) : bisect_left(keys, stop)]:
                rows[key] = self._edits[key]
            found += sorted((key, value) for key, value in rows.items() if value is not None)
            start = stop
        return found

    def _stored(self, start: bytes, end: bytes) -> list[Item]:
        return [*islice(tree.scan(self.reader.nodes.get, self._root, start, end), PAGE)]

    async def build(self) -> tuple[bytes, Nodes]:
        """The root of the edited tree, and its nodes that are not stored yet."""
        reader = self.reader
        root = self._root
        built: Nodes = {}
        for first in range(0, len(self._keys), PAGE):
            edits = [(key, self._edits[key]) for key in self._keys[first : first + PAGE]]
            apply = partial(tree.apply, reader.nodes.get, root, edits, reader.salt)
            root, new = await reader.run(apply, built)
            built.update(new)
            if self._spill and sum(map(len, built.values())) >= BUILT_BYTES:
                await self._spill(root, await self._used(root, built))
                self._root = root
                built = {}
        return root, await self._used(root, built)

    async def _used(self, root: bytes, built: Nodes) -> Nodes:
        """The nodes of `built` that the tree with this root refers to."""
        reader = self.reader
        used, pending = {}, [root]  # Later slices have replaced some nodes of earlier ones.
        while pending:
            if (name := pending.pop()) in built:
                used[name] = built[name]
                node = await reader.run(partial(reader.nodes.get, name), built)
                pending += node.values if node.level else ()
        return used
