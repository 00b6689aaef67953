"""Translates between paths and inodes in one restore point. Finding an inode's path is a search."""

import contextlib
import errno
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.paths import real_path, split
from dfs.client.posix.attributes import Attr, fs_error, get_attr, get_target
from dfs.client.posix.namespace import Namespace
from dfs.client.session.fixed import FixedSession
from dfs.client.states import State
from dfs.errors import FsError
from dfs.system.pacing import Paced
from dfs.system.scratch import Scratch, ScratchMap, ScratchSet
from dfs.volume import items
from dfs.volume.items import DIR, Inode
from dfs.volume.view import Txn

PAGE = 2000  # entries looked at in one step
MAX_HINTS = 16_384  # names that searches remember
PARALLEL = 16  # states in which a path is looked up at once

Names = tuple[bytes, ...]  # of a path, from the root down


class FoundInode(NamedTuple):
    """An inode and its number."""

    ino: int
    inode: Inode


class TreePaths:
    """Path lookups in the tree `root` of a session's volume.

    `hints` holds the names that inodes had in other restore points of the same query. They are
    tried first, so that only renamed inodes need a search.
    """

    def __init__(self, session: FixedSession, root: bytes, hints: dict[int, bytes]) -> None:
        self._session = session
        self._root = root
        self._hints = hints
        self._namespace = Namespace(session.params["salt"])
        self._above = ScratchMap[int, tuple[int, bytes]](Scratch())  # directory -> its location

    async def inode(self, ino: int) -> Inode | None:
        """Return an inode, or None if the restore point lacks it."""

        def op(txn: Txn) -> Inode | None:
            value = txn.get(items.inode_key(ino))
            return None if value is None else Inode.decode(value)

        return await self._session.read_tree(self._root, op)

    async def find(self, names: Names) -> FoundInode | None:
        """Look up a path without following symbolic links. Return None if it is absent."""

        def op(txn: Txn) -> tuple[int, bytes] | None:
            ino = ROOT_INO
            for name in names:
                record = self._namespace.find(txn, ino, name)
                if record is None:
                    return None
                ino = record[1]
                self._hints[ino] = name
            value = txn.get(items.inode_key(ino))
            return None if value is None else (ino, value)

        found = await self._session.read_tree(self._root, op)
        return None if found is None else FoundInode(found[0], Inode.decode(found[1]))

    async def getattr(self, ino: int) -> Attr:
        """See `dfs.client.paths.Tree`."""
        return await self._session.read_tree(self._root, lambda txn: get_attr(txn, ino))

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """See `dfs.client.paths.Tree`."""
        attr = await self._session.read_tree(
            self._root, lambda txn: self._namespace.lookup(txn, parent, name)
        )
        if attr is None:
            raise fs_error(errno.ENOENT, repr(name))
        return attr

    async def readlink(self, ino: int) -> bytes:
        """See `dfs.client.paths.Tree`."""
        return await self._session.read_tree(self._root, lambda txn: get_target(txn, ino))

    async def names(self, parent: int, wanted: Collection[int], most: int = 0) -> dict[int, bytes]:
        """Find one name in a directory for each wanted inode that has one.

        The search stops after `most` entries, unless that is 0.
        """
        left = set(wanted)
        found: dict[int, bytes] = {}

        def hinted(txn: Txn) -> None:
            for ino in sorted(left & self._hints.keys()):
                record = self._namespace.find(txn, parent, self._hints[ino])
                if record is not None and record[1] == ino:
                    found[ino] = record[0]

        await self._session.read_tree(self._root, hinted)
        left -= found.keys()
        for ino, name in (await self.search(parent, left, len(left), most)).items():
            found[ino] = name
            if len(self._hints) < MAX_HINTS:
                self._hints[ino] = name
        return found

    async def search(
        self, parent: int, wanted: set[int] | ScratchSet[int], count: int, most: int = 0
    ) -> ScratchMap[int, bytes]:
        """Like `names`, without hints, for `count` inodes that need not fit into memory."""
        found = ScratchMap[int, bytes](Scratch())
        group, after, seen = items.group(parent, items.ENTRY), b"", 0
        while count and (not most or seen < most) and (page := await self._entries(group, after)):
            after = page[-1][0]
            async for _, value in Paced(page):
                for name, ino, kind in items.decode_entries(value):
                    seen += 1
                    if kind == DIR:
                        self._above[ino] = (parent, name)
                    if ino in wanted and ino not in found:
                        found[ino] = name
                        count -= 1
        return found

    async def has_entry(self, parent: int, name: bytes, ino: int) -> bool:
        """Whether a name in a directory refers to this inode."""
        record = await self._session.read_tree(
            self._root, lambda txn: self._namespace.find(txn, parent, name)
        )
        return record is not None and record[1] == ino

    async def all_names(self, parent: int) -> AsyncIterator[bytes]:
        """The names in a directory."""
        group, after = items.group(parent, items.ENTRY), b""
        while page := await self._entries(group, after):
            after = page[-1][0]
            for _, value in page:
                for name, _, _ in items.decode_entries(value):
                    yield name

    async def links(self, ino: int) -> list[tuple[int, bytes]]:
        """The names of a file besides its first one, as (directory, name)."""
        found = await self._session.read_tree(
            self._root, lambda txn: txn.scan(items.group(ino, items.BACKLINK))
        )
        return [
            (items.suffix_u64(key), name)
            for key, value in found
            for name in items.decode_backlinks(value)
        ]

    async def data(self, ino: int, after: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Return a file's or link's content items after `after`, without the inode in the keys."""

        def op(txn: Txn) -> list[tuple[bytes, bytes]]:
            value, start = txn.get(items.symlink_key(ino)), ino.to_bytes(8, "big")
            if value is not None:
                return [] if after else [(b"target", value)]
            found = txn.scan(items.group(ino, items.EXTENT), after and start + after, PAGE)
            return [(key[8:], extent) for key, extent in found]

        return await self._session.read_tree(self._root, op)

    async def _entries(self, group: bytes, after: bytes) -> Sequence[tuple[bytes, bytes]]:
        return await self._session.read_tree(self._root, lambda txn: txn.scan(group, after, PAGE))

    async def path(self, parent: int, name: bytes, most: int = 0) -> Names | None:
        """Return the path of an entry, or None if a search exceeds `most` entries."""
        names = [name]
        while parent != ROOT_INO:
            above = self._above.get(parent)
            if above is None:
                inode = await self.inode(parent)
                if inode is None:
                    return None
                found = await self.names(inode.parent, (parent,), most)
                if parent not in found:
                    return None
                above = self._above[parent] = (inode.parent, found[parent])
            parent, name = above
            names.append(name)
        return tuple(reversed(names))

    async def path_of(self, ino: int, most: int = 0) -> Names | None:
        """Return the path of an inode's first name, or None if it is not found."""
        if ino == ROOT_INO:
            return ()
        inode = await self.inode(ino)
        if inode is None:
            return None
        names = await self.names(inode.parent, (ino,), most)
        return await self.path(inode.parent, names[ino], most) if ino in names else None


async def names_of(session: FixedSession, path: bytes, states: Iterable[State]) -> Names:
    """Split a path into names, resolving `..` and symbolic links in all but the last one.

    The first restore point that has the parent directory decides. If none has, the names stay.
    """
    names = tuple(split(path))
    above, last = (names, ()) if names[-1:] == (b"..",) else (names[:-1], names[-1:])
    for state in states if above else ():
        try:
            real = await real_path(TreePaths(session, state.root, {}), b"/" + b"/".join(above))
        except FsError:
            continue  # absent in this restore point; read errors are reported later
        return (*split(real), *last)
    return names


async def prefetch_path(session: FixedSession, names: Names, states: Iterable[State]) -> None:
    """Prefetch the tree nodes along a path in all these restore points, ignoring errors."""
    roots = dict.fromkeys(state.root for state in states)
    with contextlib.suppress(FsError):
        await session.prefetch([*roots])
    left = iter(roots)

    async def work() -> None:
        for root in left:
            with contextlib.suppress(FsError):
                await TreePaths(session, root, {}).find(names)

    async with trio.open_nursery() as nursery:
        for _ in range(PARALLEL):
            nursery.start_soon(work)
