"""One page of a listing: a depth-first walk in the order of keys, which skips what it can.

The key of a directory ends with a slash, and that of the root is empty. With a delimiter, all keys
that are equal up to the first delimiter after the prefix are listed as one *common prefix*.

Two bounds recur. A key followed by NUL is the smallest key after it. `BEYOND` sorts after every
key, so `prefix + BEYOND` skips all keys with that prefix.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import Attr
from dfs.s3.store.keys import BEYOND, MAX_KEY, STAGING, common_prefix, is_utf8, possible_path
from dfs.s3.store.name_index import NameIndex, NameIndexes
from dfs.s3.store.records import etag_of
from dfs.s3.store.tree import ObjectTree
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn

BATCH = 256  # names that are looked up together


class ListedObject(NamedTuple):
    """The fields of an `ObjectInfo` that a listing shows."""

    key: bytes
    size: int
    mtime: int
    etag: str


class ObjectPage(NamedTuple):
    """A page of a listing. `next_after` continues the listing, and is None on its last page."""

    objects: list[ListedObject]
    prefixes: list[bytes]
    next_after: bytes | None


class _ListedDirectory(NamedTuple):
    """A directory, which has an `info` only if it is an object."""

    key: bytes
    ino: int
    info: ListedObject | None
    may_have_keys: bool = True


_Listed = ListedObject | _ListedDirectory


@dataclass(slots=True)
class _OpenDirectory:
    """A directory that the walk is in."""

    key: bytes
    ino: int
    index: NameIndex
    next_name: bytes = b""  # earlier names are pending or done; `BEYOND` if no name is left
    pending: deque[_Listed] = field(default_factory=deque)


class PageWalk:
    """Collects one page."""

    def __init__(
        self, tree: ObjectTree, indexes: NameIndexes, prefix: bytes, delimiter: bytes, after: bytes
    ) -> None:
        self._tree = tree
        self._indexes = indexes
        self._prefix = prefix
        self._delimiter = delimiter
        self._after = after
        self._lowest = max(prefix, after + b"\0")  # smaller keys are not wanted
        self._stack: list[_OpenDirectory] = []
        self._found: list[tuple[bytes, ListedObject | None]] = []  # None marks a common prefix

    async def run(self, limit: int) -> ObjectPage:
        """Return up to `limit` objects and common prefixes."""
        found = self._found
        stack = self._stack
        if limit > 0 and (top := await self._tree.read(self._find_top)):
            await self._visit(top)
        # One entry more than `limit` shows whether another page follows.
        while stack and len(found) <= limit:
            directory = stack[-1]
            if not self._is_wanted(directory.key) or (
                not directory.pending and directory.next_name == BEYOND
            ):
                stack.pop()
            elif directory.pending:
                if subdirectory := self._take_files(directory.pending, limit):
                    await self._visit(subdirectory)
            else:
                look_up = partial(self._look_up, directory, min(BATCH, limit + 1 - len(found)))
                directory.pending, directory.next_name = await self._tree.fs.session.read(look_up)
                await trio.lowlevel.checkpoint()
        return ObjectPage(
            [info for _, info in found[:limit] if info is not None],
            [key for key, info in found[:limit] if info is None],
            found[limit - 1][0] if len(found) > limit else None,
        )

    def _find_top(self, txn: Txn) -> _ListedDirectory | None:
        """Find the deepest directory that contains all keys with the prefix."""
        key = self._prefix[: self._prefix.rfind(b"/") + 1]
        if not key:
            return _ListedDirectory(key, ROOT_INO, None)
        path = possible_path(key)
        attr = self._tree.find(txn, path) if path else None
        return self._directory(txn, key, attr) if attr else None

    def _directory(self, txn: Txn, key: bytes, attr: Attr) -> _ListedDirectory:
        info = self._tree.info(txn, key, attr)
        if info is None:
            return _ListedDirectory(key, attr.ino, None, self._tree.may_have_keys(txn, attr.ino))
        return _ListedDirectory(key, attr.ino, ListedObject(key, info.size, info.mtime, info.etag))

    def _is_wanted(self, key: bytes) -> bool:
        """Whether a directory can contain keys of the page."""
        return key >= self._lowest or self._lowest.startswith(key)

    def _take_files(self, pending: deque[_Listed], limit: int) -> _ListedDirectory | None:
        """Add files until the page is full or a directory comes, and return that directory."""
        found = self._found
        while pending and len(found) <= limit:
            entry = pending.popleft()
            if isinstance(entry, _ListedDirectory):
                return entry
            if entry.key >= self._lowest:
                self._add(entry.key, entry)
        return None

    def _add(self, key: bytes, info: ListedObject | None) -> bool:
        """Add an object or its common prefix, and return whether keys below it may be listed."""
        if len(key) > MAX_KEY or not is_utf8(key):
            return False
        if self._delimiter and (group := common_prefix(key, self._prefix, self._delimiter)):
            if group > self._after:
                self._found.append((group, None))
            self._lowest = max(self._lowest, group + BEYOND)
            return False
        if info is not None and key >= self._lowest:
            self._found.append((key, info))
        return True

    async def _visit(self, entry: _ListedDirectory) -> None:
        key = entry.key
        if entry.may_have_keys and self._is_wanted(key) and self._add(key, entry.info):
            self._stack.append(_OpenDirectory(key, entry.ino, await self._indexes.get(entry.ino)))

    def _look_up(
        self, directory: _OpenDirectory, count: int, txn: Txn
    ) -> tuple[deque[_Listed], bytes]:
        """Return the next entries of a directory, and the name at which to continue."""
        first = directory.next_name
        tree = self._tree
        if self._lowest.startswith(directory.key):
            name, slash, _ = self._lowest[len(directory.key) :].partition(b"/")
            first = max(first, name + slash)
        wanted = self._prefix[len(directory.key) :]  # empty below the top directory
        names = [name for name in directory.index.page(first, count) if name.startswith(wanted)]

        # `STAGING` holds the parts of multipart uploads, and is never listed.
        def look_up(name: bytes) -> _Listed | None:
            key = directory.key + name
            if name[-1:] == b"/":
                attr = tree.child(txn, directory.ino, name[:-1], is_dir=True)
                return self._directory(txn, key, attr) if attr and key[:-1] != STAGING else None
            attr = tree.child(txn, directory.ino, name)
            if attr is None or key == STAGING:
                return None
            return ListedObject(key, attr.size, attr.mtime, etag_of(txn, attr))

        found = read_each(look_up, names)
        directory.index.discard([n for n, entry in zip(names, found, strict=True) if not entry])
        return deque(filter(None, found)), names[-1] + b"\0" if len(names) == count else BEYOND


def read_each[A, T](read: Callable[[A], T], arguments: Iterable[A]) -> list[T]:
    """`map` in a transaction. It raises one `Missing` for all calls, which saves round trips.

    `Missing` names tree nodes that are not cached. The session fetches them and runs the
    transaction again.
    """
    found: list[T] = []
    absent: list[bytes] = []
    for argument in arguments:
        try:
            found.append(read(argument))
        except Missing as e:
            absent += e.hashes
    if absent:
        raise Missing(*dict.fromkeys(absent))
    return found
