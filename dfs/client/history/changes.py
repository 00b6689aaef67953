"""`dfs diff`: the differences between two restore points, by path.

It reads only the tree nodes that differ, and the directories above them for their names. Inode
numbers establish identity: an inode with a new name was renamed, and the contents of a renamed
directory count as unchanged.
"""

from functools import partial
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.history.tree_paths import FoundInode, Names, TreePaths
from dfs.client.history.versions import (
    ATTRIBUTES,
    CHANGED,
    CREATED,
    REMOVED,
    RENAMED,
    attributes_of,
    changes_of,
    compare_replacement,
)
from dfs.client.session.fixed import FixedSession
from dfs.errors import Corrupt
from dfs.volume import items
from dfs.volume.items import DIR, Inode
from dfs.volume.paged_diff import changes
from dfs.volume.tree import Difference
from dfs.volume.view import Txn

PAGE = 2000  # items that are compared in one step

Entry = tuple[int, bytes]  # a directory and a name in it


class PathChange(NamedTuple):
    """The change of one path."""

    what: str  # CREATED, CHANGED, ATTRIBUTES, RENAMED or REMOVED
    path: Names  # the current path, or the last one if it was removed
    inode: Inode | None  # as it is now; None: it was removed
    before: Names | None = None  # RENAMED: where it was


class _Side:
    """The entries and inodes that only one of the two restore points has."""

    def __init__(self, places: TreePaths) -> None:
        self.places = places
        self.entries: dict[Entry, int] = {}  # -> inode
        self.inodes: dict[int, Inode] = {}

    def add(self, key: bytes, value: bytes) -> None:
        ino, kind, _ = items.split_key(key)
        if kind == items.INODE:
            self.inodes[ino] = Inode.decode(value)
        elif kind == items.ENTRY:
            for name, below, _ in items.decode_entries(value):
                self.entries[ino, name] = below

    async def described(self, entry: Entry, ino: int) -> tuple[Names, Inode]:
        """The path of an entry, and its inode."""
        path = await self.places.path(*entry)
        inode = self.inodes.get(ino) or await self.places.inode(ino)
        if path is None or inode is None:
            raise Corrupt(
                f"inode {ino:x} has no parent directory, or its parent directory is missing"
            )
        return path, inode


async def changes_between(session: FixedSession, old: bytes, new: bytes) -> list[PathChange]:
    """Return the changes that lead to the tree `new`, by path."""
    hints: dict[int, bytes] = {}
    was, now = (_Side(TreePaths(session, root, hints)) for root in (old, new))
    last = b""
    while page := await session.read_tree(new, partial(_page, old=old, after=last)):
        for last, before, after in page:
            if before is not None:
                was.add(last, before)
            if after is not None:
                now.add(last, after)
    for entry in was.entries.keys() & now.entries.keys():  # others of their buckets have changed
        if was.entries[entry] == now.entries[entry]:
            del was.entries[entry], now.entries[entry]
    found = await _names(was, now)
    found += await _contents(was, now)
    return sorted(found, key=lambda change: change.path)


def _page(txn: Txn, old: bytes, after: bytes) -> list[Difference]:
    return changes(txn.view.nodes.get, old, txn.view.root, after, PAGE)


async def _names(was: _Side, now: _Side) -> list[PathChange]:
    found: list[PathChange] = []
    left: dict[int, list[Entry]] = {}  # names that inodes do not have any more
    gone: dict[Names, FoundInode] = {}
    for entry, ino in was.entries.items():
        left.setdefault(ino, []).append(entry)
    came: list[tuple[Names, FoundInode]] = []
    for entry, ino in now.entries.items():
        path, inode = await now.described(entry, ino)
        before = await was.places.path(*left[ino].pop()) if left.get(ino) else None
        if before is None:
            came.append((path, FoundInode(ino, inode)))
        elif before != path:  # else its directory was replaced by another one
            found.append(PathChange(RENAMED, path, inode, before))
    for ino, entries in left.items():
        for entry in entries:
            path, inode = await was.described(entry, ino)
            gone[path] = FoundInode(ino, inode)
    for path, new in came:
        old = gone.pop(path, None)
        what = (
            CREATED if old is None else await compare_replacement(was.places, old, now.places, new)
        )
        if what:
            found.append(PathChange(what, path, new.inode))
    taken = {change.path for change in found}
    found += [PathChange(REMOVED, path, None) for path in gone if path not in taken]
    return found


async def _contents(was: _Side, now: _Side) -> list[PathChange]:
    """Return the changes of inodes that exist in both trees, each under one of its names."""
    moved = set(now.entries.values())
    found: list[PathChange] = []
    wanted: dict[int, dict[int, str]] = {}  # directory -> inode -> what happened
    for ino in sorted(was.inodes.keys() & now.inodes.keys()):
        inode = now.inodes[ino]
        what = _change(was.inodes[ino], inode, moved=ino in moved)
        if what and ino == ROOT_INO:
            found.append(PathChange(what, (), inode))
        elif what and inode.nlink:
            wanted.setdefault(inode.parent, {})[ino] = what
    for parent, inodes in wanted.items():
        await was.places.names(parent, inodes)  # record the old names as hints, to avoid new links
        for ino, name in (await now.places.names(parent, inodes)).items():
            entry = (parent, name)
            if entry in now.entries and now.inodes[ino].nlink > 1:  # reported as a new name
                links = await now.places.links(ino)
                entry = next((link for link in links if link not in now.entries), entry)
            path = await now.places.path(*entry)
            if path is not None:
                found.append(PathChange(inodes[ino], path, now.inodes[ino]))
    return found


def _change(old: Inode, new: Inode, *, moved: bool) -> str:
    """Classify the change of an inode apart from its names. Return "" if there is none."""
    words = changes_of(old, new)
    if CHANGED in words and new.kind != DIR:
        return CHANGED
    if attributes_of(old) != attributes_of(new):
        return ATTRIBUTES
    return "" if moved or new.kind == DIR else "".join(words)
