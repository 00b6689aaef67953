"""The storage of a site in memory, on which the real merge runs without a cluster.

The coroutines need no event loop. They pause before and after each commit, and the caller decides
what happens in between.
"""

import types
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

from dfs.base.hashing import digest
from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import get_inode, get_target
from dfs.client.registry import make_root
from dfs.geo.merge.applier import Contended
from dfs.geo.merge.bindings import read_attributes
from dfs.geo.merge.editor import EditContext
from dfs.geo.trees import TreeStore
from dfs.volume import commitsize, extents, items
from dfs.volume.effects import PUT
from dfs.volume.fsck.check import check
from dfs.volume.items import DIR, LNK
from dfs.volume.trees import tree
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.treeedit import Nodes
from dfs.volume.validation import validate
from dfs.volume.view import Txn, View

SALT = b"sites in memory."


class BrokenPromise(Exception):
    """A violation of what the merge guarantees."""


def require(condition: object, violation: str) -> None:
    if not condition:
        raise BrokenPromise(violation)


@types.coroutine
def pause() -> Generator[None]:
    yield


def finish[T](work: Coroutine[None, None, T]) -> T:
    """Run a coroutine to its end."""
    try:
        while True:
            work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result


class MemoryObjects(dict[bytes, bytes]):
    """The tree nodes and chunks of all sites, by hash."""

    async def load(self, hashes: Sequence[bytes]) -> Nodes:
        return {name: self[name] for name in hashes}

    async def read(self, chunk_id: bytes, offset: int, length: int) -> bytes:
        return self[chunk_id][offset : offset + length]

    async def write(self, data: bytes) -> bytes:
        self[digest(data)] = data
        return digest(data)

    async def choose(self, extent: extents.Extent, held: Iterable[bytes], setting: int) -> bytes:
        return extent.chunk_id

    async def are_readable(self, ids: set[bytes], *, ask: bool) -> bool:
        return ids <= self.keys()

    def end_batch(self) -> None:
        """Nothing is converted."""


class MemoryTrees(TreeStore):
    """A `TreeStore` whose `save` returns in the step in which it takes effect."""

    def __init__(self, objects: MemoryObjects) -> None:
        super().__init__(objects.load, NodeCache(), SALT)
        self.roots = {}
        self._objects = objects

    async def save(self, roots: Mapping[str, bytes], nodes: Nodes) -> None:
        self._objects.update(nodes)
        await pause()
        self.roots = {name: root for name, root in {**self.roots, **roots}.items() if root}


class ListedFile(NamedTuple):
    """What programs see under one path, apart from the inode number."""

    kind: int
    content: bytes
    nlink: int
    attributes: dict[bytes, bytes]


class MemoryVolume:
    """A `LiveVolume` that validates transactions like a leader, and checks the tree after each."""

    def __init__(self, site: str, objects: MemoryObjects) -> None:
        self.site = site
        self.view = View(NodeCache(), tree.EMPTY, 0, SALT)
        self.new_ino = count(1 << 24).__next__  # All sites use the same numbers.
        self.in_flight: Txn | None = None
        self._checkpoint = 0, tree.EMPTY
        self.chunks = self._objects = objects
        self.run(lambda txn: make_root(txn, 0))

    def run[T](self, op: Callable[[Txn], T]) -> T:
        """Commit an operation of a local program."""
        result = op(txn := self.view.begin())
        self.view.apply_effects(self.view.seq + 1, txn.effects)
        return result

    def commit(self, txn: Txn) -> bool:
        """Commit a transaction of the worker, unless it conflicts."""
        if self.view.changed_since(txn.base, txn.keys, txn.groups):
            return False
        validate(tuple(txn.effects))
        self.view.apply_effects(self.view.seq + 1, txn.effects)
        problems = check(self.view.scan(), SALT).problems
        require(not problems, f"unsound tree: {problems}")
        return True

    async def transact[T](self, op: Callable[[Txn, EditContext], T]) -> T:
        for _ in range(2):
            txn = self.view.begin()
            result = op(txn, EditContext(self.site, 1, self.new_ino, lambda _: False))
            commitsize.check(txn.effects)
            self.in_flight = txn
            await pause()
            self.in_flight = None
            if self.commit(txn):
                await pause()
                return result
        raise Contended("two conflicts")

    async def overwrite[T](self, inos: Collection[int], op: Callable[[Txn, EditContext], T]) -> T:
        """The programs buffer nothing."""
        return await self.transact(op)

    async def flush_mounts(self) -> None:
        """COMPAT(0.5): its merge calls this in place of `overwrite`."""

    def hold_open(self, ino: int) -> None:
        """Nothing purges orphans."""

    def checkpoint(self) -> bytes:
        if self._checkpoint[0] != self.view.seq:
            root, nodes = tree.build(self.view.scan(), SALT)
            self._objects.update(nodes)
            self._checkpoint = self.view.seq, root
        return self._checkpoint[1]

    def restore(self, root: bytes) -> None:
        """Go back to a checkpoint."""
        content = tree.scan(lambda name: tree.decode(self._objects[name]), root)
        self.view.reset(tree.EMPTY, self.view.seq + 1)
        self.run(lambda txn: txn.extend([(PUT, key, value) for key, value in content]))

    def entries(self, top: int = ROOT_INO) -> list[tuple[int, bytes, int, int]]:
        """(directory, name, inode, kind) of everything below a directory, parents first."""
        found: list[tuple[int, bytes, int, int]] = []
        directories = [top]
        txn = self.view.begin()
        for parent in directories:
            for _, value in txn.scan(items.group(parent, items.ENTRY)):
                for name, ino, kind in items.decode_entries(value):
                    found.append((parent, name, ino, kind))
                    directories += [ino] if kind == DIR else []
        return found

    def read(self, ino: int) -> bytes:
        """The content of a file, or the target of a link."""
        inode = get_inode(txn := self.view.begin(), ino)
        if inode.kind in (DIR, LNK):
            return get_target(txn, ino) if inode.kind == LNK else b""
        data = bytearray(inode.size)
        for e in extents.decode(txn.scan(items.group(ino, items.EXTENT))):
            data[e.offset : e.end] = (
                e.data or self._objects[e.chunk_id][e.chunk_offset :][: e.length]
            )
        return bytes(data)

    def listing(self) -> dict[bytes, ListedFile]:
        """Everything that must be equal at all sites, by path. The root has the empty path."""
        paths = {ROOT_INO: b""}
        found = {}
        txn = self.view.begin()
        rows: list[Any] = [(0, b"", ROOT_INO, DIR), *self.entries()]
        for parent, name, ino, kind in rows:
            paths[ino] = paths[parent] + b"/" + name if parent else b""
            inode = get_inode(txn, ino)
            attributes = read_attributes(txn, ino, inode)
            found[paths[ino]] = ListedFile(kind, self.read(ino), inode.nlink, attributes)
        return found
