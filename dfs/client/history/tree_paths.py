"""Translates between paths and inodes in one restore point. Finding an inode's path is a search."""

import contextlib
import errno
from collections.abc import AsyncIterator, Collection, Iterable
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import PathSearch
from dfs.client.paths import real_path, split
from dfs.client.posix.attributes import Attr, fs_error, get_attr, get_target
from dfs.client.posix.namespace import Namespace
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.fsck.inode_names import Link
from dfs.volume.items import Inode
from dfs.volume.view import Txn

PAGE = 2000  # entries looked at in one step
MAX_HINTS = 16_384  # names that searches remember
PARALLEL = 16  # states in which a path is looked up at once

Names = tuple[bytes, ...]  # of a path, from the root down


class FoundInode(NamedTuple):
    """An inode and its number."""

    ino: int
    inode: Inode


class TreePaths(PathSearch):
    """Path lookups in the tree `root` of a session's volume.

    `hints` holds the names that inodes had in other restore points of the same query. They are
    tried first, so that only renamed inodes need a search.
    """

    def __init__(self, session: FixedSession, root: bytes, hints: dict[int, bytes]) -> None:
        super().__init__(partial(session.read_tree, root), PAGE)
        self._session = session
        self._root = root
        self._hints = hints
        self._namespace = Namespace(session.params["salt"])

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
        """See `PathSearch.names`. The hints are tried first."""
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

    def _passed_directory(self, ino: int, link: Link) -> None:
        """Remember it, because a comparison of two trees asks for the paths of many siblings."""
        self._directories[ino] = link

    async def has_entry(self, parent: int, name: bytes, ino: int) -> bool:
        """Whether a name in a directory refers to this inode."""
        record = await self._session.read_tree(
            self._root, lambda txn: self._namespace.find(txn, parent, name)
        )
        return record is not None and record[1] == ino

    async def all_names(self, parent: int) -> AsyncIterator[bytes]:
        """The names in a directory."""
        async with contextlib.aclosing(self.entries(parent)) as pages:
            async for page in pages:
                for name, _, _ in page:
                    yield name

    async def data(self, ino: int, after: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Return a file's or link's content items after `after`, without the inode in the keys."""

        def op(txn: Txn) -> list[tuple[bytes, bytes]]:
            value = txn.get(items.symlink_key(ino))
            start = ino.to_bytes(8, "big")
            if value is not None:
                return [] if after else [(b"target", value)]
            found = txn.scan(items.group(ino, items.EXTENT), after and start + after, PAGE)
            return [(key[8:], extent) for key, extent in found]

        return await self._session.read_tree(self._root, op)


async def names_of(session: FixedSession, path: bytes, states: Iterable[State]) -> Names:
    """Split a path into names, resolving `..` and symbolic links in all but the last one.

    The first restore point that has the parent directory decides. If none has, the names stay.
    Raises ENOTDIR if the path ends in `.` and has only ever led to a file.
    """
    names = tuple(split(path))
    has_dot = names[-1:] == (b".",)
    above, last = (names, ()) if has_dot or names[-1:] == (b"..",) else (names[:-1], names[-1:])
    errors = set()
    for state in states if above else ():
        try:
            real = await real_path(TreePaths(session, state.root, {}), b"/" + b"/".join(above))
        except FsError as e:
            errors.add(e.errno)
            continue  # absent in this restore point; read errors are reported later
        return (*split(real), *last)
    if has_dot and errors - {errno.ENOENT} == {errno.ENOTDIR}:
        raise fs_error(errno.ENOTDIR)
    return names[:-1] if has_dot else names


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
