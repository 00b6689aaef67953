"""Paths and inodes of a volume just before or just after a commit."""

from collections.abc import AsyncGenerator, Callable, Container, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import PathSearch, ReadableState
from dfs.client.history.tree_paths import Names
from dfs.client.watch.journal import JournalReader
from dfs.client.watch.temporary_names import is_internal
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items
from dfs.volume.fsck.inode_names import Link
from dfs.volume.items import DIR, EntryRecord, Inode
from dfs.volume.overlay import Overlay

PAGE = 500  # items that are read in one step
MAX_HINTS = 4  # names of one inode


class NameHints:
    """The last known names of inodes, which spare searches of their directories.

    An inode records its directory but not its name. A hint is checked before use, so an outdated
    one does no harm. Hints that exceed a few MiB go to a temporary file.
    """

    def __init__(self) -> None:
        self._names = ScratchMap[int, Names](Scratch())

    def of(self, ino: int) -> Names:
        """The names that the inode may have."""
        return self._names.get(ino) or ()

    def add(self, ino: int, name: bytes) -> None:
        """Remember a name."""
        others = [known for known in self.of(ino) if known != name]
        self._names[ino] = (*others[1 - MAX_HINTS :], name)

    def discard(self, ino: int) -> None:
        """Forget a deleted inode."""
        self._names.discard(ino)


class WatchedPlace(NamedTuple):
    """A path below the watched one, and whether the commit leaves all directories above it."""

    path: Names
    stable: bool


class _OverlaidView:
    """The reader's view with the changes of `overlay`, as a `ReadableState`."""

    def __init__(self, reader: JournalReader, overlay: Overlay) -> None:
        self._reader = reader
        self._overlay = overlay

    async def read[T](self, op: Callable[[ReadableState], T]) -> T:
        """See `Session.read`."""
        return await self._reader.read(lambda: op(self))

    def get(self, key: bytes) -> bytes | None:
        """See `Txn.get`."""
        return self._overlay.get(key)

    def scan(self, group: bytes, after: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """See `Txn.scan`."""
        start = after + b"\0" if after else group
        end = items.group_end(group)
        found = self._overlay.merge(self._reader.view.scan(start, end), start, end)
        return list(islice(found, limit))


class WatchedTree(PathSearch):
    """The reader's view with the changes of `overlay`. It is valid until the view advances.

    The temporary names of dfs, and all below them, count as outside the watched path. The rename
    that ends an upload thus moves a complete file in.
    """

    def __init__(self, reader: JournalReader, hints: NameHints, overlay: Overlay) -> None:
        super().__init__(_OverlaidView(reader, overlay).read, PAGE)
        self.top = 0  # the inode of the watched path, or 0; see `resolve`
        self._reader = reader
        self._hints = hints
        self._overlay = overlay
        self._own_names: dict[int, list[bytes]] = {}  # that the other side of the commit lacks
        self._places: dict[int, WatchedPlace | None] = {}  # of the contents of directories

    async def values(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Read items."""
        found: list[bytes | None] = []
        for start in range(0, len(keys), PAGE):
            page = keys[start : start + PAGE]
            found += await self._reader.read(partial(self._get_all, page), page)
        return found

    def _get_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self._overlay.get(key) for key in keys]

    async def resolve(self, path: Names) -> None:
        """Look up the watched path, without following symbolic links."""
        self.top = ROOT_INO
        for name in path:
            self.top = self.top and await self._child(self.top, name)

    async def _child(self, parent: int, name: bytes) -> int:
        key = items.entry_key(parent, items.name_hash(self._reader.view.salt, name))
        (value,) = await self.values([key])
        return next((ino for other, ino, _ in records_in(value) if other == name), 0)

    def note_own_name(self, ino: int, name: bytes) -> None:
        """Record a name that the commit removes from this state, or adds to it."""
        self._own_names.setdefault(ino, []).append(name)

    async def place(self, parent: int, name: bytes) -> WatchedPlace | None:
        """Locate an entry; None if it is not below the watched path."""
        if is_internal(parent, name):
            return None
        places = self._places
        chain = {}
        at = parent
        places[self.top] = WatchedPlace((), stable=True)
        while at not in places and at not in chain and (inode := await self.inode(at)) is not None:
            chain[at], at = inode, inode.parent
        above = places.get(at)
        for ino, inode in reversed(chain.items()):  # Nothing is searched outside the watched path.
            names = [] if above is None else await self._names(ino, inode, ())
            if above is not None and names and not is_internal(inode.parent, names[0]):
                stable = above.stable and ino not in self._own_names
                above = WatchedPlace((*above.path, names[0]), stable)
            else:
                above = None
            places[ino] = above
        return above and above._replace(path=(*above.path, name))

    async def paths(self, ino: int, inode: Inode) -> list[Names]:
        """All paths of an inode that are the watched one or below it."""
        if ino == self.top:
            return [()]
        links: set[Link] = set()
        if inode.kind != DIR and inode.nlink > 1:
            links.update(await self.links(ino))
        if await self.place(inode.parent, b"") is not None:
            links.update((inode.parent, name) for name in await self._names(ino, inode, links))
        places = [await self.place(*link) for link in links]
        return sorted(place.path for place in places if place is not None)

    async def _names(self, ino: int, inode: Inode, backlinks: Container[Link]) -> list[bytes]:
        """The primary name of an inode, as a list that is empty if it has none."""
        parent = inode.parent
        for name in (*self._own_names.get(ino, ()), *self._hints.of(ino)):
            if (parent, name) not in backlinks and await self._child(parent, name) == ino:
                return [name]
        if not inode.nlink:
            return []
        found = []
        async with aclosing(self.entries(parent)) as pages:
            async for page in pages:
                async for name, child, _ in Paced(page):
                    self._hints.add(child, name)  # One search serves all later changes there.
                    if child == ino and (parent, name) not in backlinks:
                        found.append(name)
        for name in found:
            self._hints.add(ino, name)
        return found

    async def below(
        self, ino: int, path: Names, omit: Container[Link] = ()
    ) -> AsyncGenerator[tuple[Names, int, Inode]]:
        """Yield everything in a directory, parents first, except the entries `omit`."""
        todo = [(ino, path, b"")]
        while todo:
            parent, path, after = todo.pop()
            page = await self._page(items.group(parent, items.ENTRY), after)
            if len(page) == PAGE:
                todo.append((parent, path, page[-1][0]))
            records = [
                record
                for _, value in page
                for record in items.decode_entries(value)
                if (parent, record[0]) not in omit and not is_internal(parent, record[0])
            ]
            values = await self.values([items.inode_key(child) for _, child, _ in records])
            async for (name, child, kind), value in Paced(zip(records, values, strict=True)):
                if value is not None:
                    yield (*path, name), child, Inode.decode(value)
                    if kind == DIR:
                        todo.append((child, (*path, name), b""))


def records_in(value: bytes | None) -> tuple[EntryRecord, ...]:
    """The names in an ENTRY item, which may be absent."""
    return () if value is None else items.decode_entries(value)
