"""Finds the paths of inodes. An inode records its directory but not its name, so this is a search.

There are two searches:

- `PathSearch` is asynchronous. It reads a session, a restore point or the view of a watch page by
  page, and its memory does not grow with the size of a directory.
- `InodePaths` is synchronous and works inside a transaction. It raises `Missing` for a tree node
  that is not cached. It can also find names that exist only in uncommitted changes.

A *link*, or *place*, is a pair of a directory and a name in it. A file with hard links has its
*first name* in the directory that its inode records, and its other names in BACKLINK items.

Checks of a damaged volume cannot trust an inode's directory, and use `dfs.volume.fsck.inode_names`.
"""

from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import aclosing
from typing import Protocol

from dfs.base.ids import ROOT_INO
from dfs.errors import NotFound
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.volume import items
from dfs.volume.effects import TYPE_BYTE
from dfs.volume.fsck.inode_names import Link, climb
from dfs.volume.items import EntryRecord, Inode
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn

PAGE = 256  # entries per scan of `InodePaths`
_NO_PLACE = (0, b"")  # No directory has inode number 0.


class ReadableState(Protocol):
    """The part of a `Txn` that a search needs."""

    def get(self, key: bytes) -> bytes | None:
        """See `Txn.get`."""

    def scan(self, group: bytes, after: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """See `Txn.scan`."""


class ReadState(Protocol):
    """A function like `Session.read`."""

    async def __call__[T](self, op: Callable[[ReadableState], T], /) -> T:
        """Run `op`, and fetch the tree nodes that it needs."""


class PathSearch:
    """Finds names and paths in one state. It remembers where directories are."""

    def __init__(self, read: ReadState, page_size: int) -> None:
        """Each call of `read` scans at most `page_size` items."""
        self._read = read
        self._page_size = page_size
        self._directories = ScratchMap[int, Link](Scratch())

    async def inode(self, ino: int) -> Inode | None:
        """Return an inode, or None if the state lacks it."""
        value = await self._read(lambda state: state.get(items.inode_key(ino)))
        return None if value is None else Inode.decode(value)

    async def _page(self, group: bytes, after: bytes) -> list[tuple[bytes, bytes]]:
        return await self._read(lambda state: state.scan(group, after, self._page_size))

    async def entries(self, parent: int) -> AsyncGenerator[list[EntryRecord]]:
        """Yield the entries of a directory, one page at a time."""
        group = items.group(parent, items.ENTRY)
        after = b""
        while page := await self._page(group, after):
            after, _ = page[-1]
            yield [record for _, value in page for record in items.decode_entries(value)]

    async def links(self, ino: int) -> list[Link]:
        """The names of a file besides its first one."""
        found: list[Link] = []
        group = items.group(ino, items.BACKLINK)
        after = b""
        while page := await self._page(group, after):
            after, _ = page[-1]
            for key, value in page:
                found += [(items.suffix_u64(key), name) for name in items.decode_backlinks(value)]
        return found

    async def names(self, parent: int, wanted: Collection[int], most: int = 0) -> dict[int, bytes]:
        """Find one name in a directory for each wanted inode that has one.

        The search stops after `most` entries, unless that is 0.
        """
        inodes = set(wanted)
        found = await self.search(parent, inodes, len(inodes), most)
        return dict(found.items())

    async def search(
        self, parent: int, wanted: set[int] | ScratchSet[int], count: int, most: int = 0
    ) -> ScratchMap[int, bytes]:
        """Like `names`, for `count` inodes that need not fit into memory."""
        found = ScratchMap[int, bytes](Scratch())
        seen = 0
        async with aclosing(self.entries(parent)) as pages:
            while count:  # of the inodes that have no name yet
                if most and seen >= most:
                    break
                page = await anext(pages, None)
                if not page:
                    break
                seen += len(page)
                async for name, ino, kind in Paced(page):
                    if kind == items.DIR:
                        self._passed_directory(ino, (parent, name))
                    if ino in wanted and ino not in found:
                        found[ino] = name
                        count -= 1
        return found

    def _passed_directory(self, ino: int, link: Link) -> None:
        """Called for each directory that a search sees, so that a subclass can remember it."""

    async def _link_of(self, ino: int, most: int) -> Link | None:
        inode = await self.inode(ino)
        if inode is None:
            return None
        names = await self.names(inode.parent, (ino,), most)
        return (inode.parent, names[ino]) if ino in names else None

    async def path(self, parent: int, name: bytes, most: int = 0) -> tuple[bytes, ...] | None:
        """Return the path of an entry; None if it has none, or a search exceeds `most` entries."""
        names = [name]
        visited: set[int] = set()  # The directories of a damaged tree may form a loop.
        while parent != ROOT_INO:
            if parent in visited:
                return None
            visited.add(parent)
            link = self._directories.get(parent)
            if link is None:
                link = await self._link_of(parent, most)
                if link is None:
                    return None
                self._directories[parent] = link
            parent, name = link
            names.append(name)
        return tuple(reversed(names))

    async def path_of(self, ino: int, most: int = 0) -> tuple[bytes, ...] | None:
        """Return the path of an inode's first name, or None if it is not found."""
        if ino == ROOT_INO:
            return ()
        link = await self._link_of(ino, most)
        return None if link is None else await self.path(*link, most)


class InodePaths:
    """The paths in one state of a volume. It searches each directory at most once."""

    def __init__(self, known: Iterable[tuple[bytes, bytes | None]] = ()) -> None:
        """Start with the names in `known`, for inodes that the state may lack.

        `known` has (key, value) pairs of items, oldest first. Only ENTRY items count.
        """
        self._places: dict[int, Link] = {}  # by inode
        self._keys: dict[int, bytes] = {}  # inode -> the item in which its place was found
        self._searched: dict[int, bytes] = {}  # directory -> the last key that was read
        self._note(known)

    def _note(self, found: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Remember the place of each inode that these items name."""
        for key, value in found:
            if key[TYPE_BYTE] == items.ENTRY and value is not None:
                directory = int.from_bytes(key[:8])
                for name, ino, _ in items.decode_entries(value):
                    self._places[ino] = directory, name
                    self._keys[ino] = key

    def _is_found_in(self, parent: int, ino: int, txn: Txn) -> bool:
        """Whether the noted place is in this directory, and is not a link that was removed."""
        noted_parent, noted_name = self._places.get(ino, _NO_PLACE)
        if noted_parent != parent:
            return False
        value = txn.get(self._keys[ino])
        if value is None:
            return False
        entries = items.decode_entries(value)
        return any(name == noted_name and child == ino for name, child, _ in entries)

    def place(self, ino: int, txn: Txn) -> tuple[int, bytes]:
        """Return the directory and name of an inode. Raises `Missing` or `NotFound`."""
        value = txn.get(items.inode_key(ino))
        inode = None if value is None else Inode.decode(value)
        if inode is not None and inode.nlink:  # A removed inode can only have a noted place.
            parent = inode.parent
            group = items.group(parent, items.ENTRY)
            while not self._is_found_in(parent, ino, txn):
                after = self._searched.get(parent, b"")
                page = txn.scan(group, after, PAGE)
                if not page:
                    break
                self._note(page)
                last_key, _ = page[-1]
                self._searched[parent] = last_key
        if ino not in self._places:
            raise NotFound(f"inode {ino:x} has no name")
        return self._places[ino]

    def path(self, ino: int, txn: Txn, *, cached: bool = False) -> bytes:
        """Return an inode's path, which starts with an inode number where a name is unknown.

        Raises `Missing`, unless `cached` limits the search to the cached tree nodes.
        """

        def link_of(at: int) -> Link | None:
            try:
                return self.place(at, txn)
            except NotFound:
                return None
            except Missing:
                if not cached:
                    raise
                return self._places.get(at)

        top, path = climb(ino, link_of)  # `top` is the highest ancestor that was reached.
        if top != ROOT_INO:
            return b"(inode %x)" % top + path
        return path or b"/"
