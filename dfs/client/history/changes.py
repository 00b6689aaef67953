"""`dfs diff`: the differences between two restore points, by path.

It reads only the tree nodes that differ, and the directories above them for their names. Inode
numbers establish identity: an inode with a new name was renamed, and the contents of a renamed
directory count as unchanged.

The differences need not fit into memory. Changed entries are sorted by inode to find the renames,
changed inodes by directory to find their names, and the results of both by path.
"""

import errno
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from dfs.base.ids import ROOT_INO
from dfs.client.history.pins import pin, reading
from dfs.client.history.reader_reports import reported
from dfs.client.history.restore_points import current_state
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
from dfs.client.registry import CREATED as EXISTS
from dfs.client.registry import VolumeInfo, open_registry
from dfs.client.session.naming import make_session_name
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import READING, State
from dfs.client.volumes.user_access import granted_volumes
from dfs.errors import Corrupt, DfsError, FsError
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.system.scratch_list import ScratchList
from dfs.volume import items
from dfs.volume.items import DIR, Inode
from dfs.volume.trees.paged_diff import changes
from dfs.volume.trees.tree import Difference
from dfs.volume.view import Txn

PAGE = 2000  # items that are compared in one step

Entry = tuple[int, bytes]  # a directory and a name in it
_OLD, _NEW, _CONTENT = range(3)  # in the order in which they are sorted


class PathChange(NamedTuple):
    """The change of one path."""

    what: str  # CREATED, CHANGED, ATTRIBUTES, RENAMED or REMOVED
    path: Names  # the current path, or the last one if it was removed
    inode: Inode | None  # as it is now; None: it was removed
    before: Names | None = None  # RENAMED: where it was


async def pinned_changes(
    session: FixedSession,
    volume: str,
    old: State,
    new: State | None,
    progress: Callable[[str, int], None],
) -> Sequence[PathChange]:
    """Return `path_changes` up to `new` or the current state, however long that takes."""
    cluster = session.cluster
    by = "dfs diff"
    info = VolumeInfo(volume, session.volume, EXISTS, session.params)
    name = make_session_name(by, cluster.clock.time_ns())
    async with reading(cluster, info, old, by=by), reported(session, name):
        live = new is None
        if new is None:
            now = await current_state(cluster, session.volume, deadline=session.deadline)
            try:  # Most comparisons end before a GC cycle does, and need not write anything.
                return await path_changes(session, old.root, now.root, progress)
            except FsError as e:
                if e.errno != errno.ESTALE:
                    raise
                if await granted_volumes(cluster) is not None:
                    raise FsError(
                        f"volume {volume} changed during the comparison, and only operators can"
                        " pin its current state: compare with a restore point by using --to",
                        errno.ESTALE,
                    ) from e
                try:
                    async with open_registry(cluster, deadline=session.deadline) as volumes:
                        new = (await pin(volumes, info, None, by=by, use=READING)).state
                except DfsError as refusal:
                    raise e from refusal
        async with reading(cluster, info, new, by=by, pinned=live):
            return await path_changes(session, old.root, new.root, progress)


async def changes_between(session: FixedSession, old: bytes, new: bytes) -> list[PathChange]:
    """Return `path_changes` as a list, which must fit into memory."""
    return [*await path_changes(session, old, new)]


async def path_changes(
    session: FixedSession,
    old: bytes,
    new: bytes,
    progress: Callable[[str, int], None] = lambda _what, _count: None,
) -> Sequence[PathChange]:
    """Return the changes that lead to the tree `new`, by path."""
    hints: dict[int, bytes] = {}
    was, now = (TreePaths(session, root, hints) for root in (old, new))
    with Scratch() as scratch:
        comparison = _Comparison(was, now, scratch, progress)
        last = b""
        count = 0
        while page := await session.read_tree(new, partial(_page, old=old, after=last)):
            async for last, before, after in Paced(page):
                comparison.add(last, before, after)
            progress("differences", count := count + len(page))
        return await comparison.finish()


def _page(txn: Txn, old: bytes, after: bytes) -> list[Difference]:
    return changes(txn.view.nodes.get, old, txn.view.root, after, PAGE)


class _Comparison:
    """Turns the differences between two trees into the changes of paths."""

    def __init__(
        self, was: TreePaths, now: TreePaths, scratch: Scratch, progress: Callable[[str, int], None]
    ) -> None:
        self._was = was
        self._now = now
        self._progress = progress
        # The entries that only one tree has: inode, _OLD or _NEW, position and entry.
        self._entries = ScratchSorter[tuple[int, int, int, Entry]](scratch)
        self._moved = ScratchSet[int](scratch)  # the inodes that have a new entry
        # The inodes that both trees have: directory, number, old and new version.
        self._inodes = ScratchSorter[tuple[int, int, Inode, Inode]](scratch)
        # Path, _OLD or _NEW or _CONTENT, inode number, inode, kind of change and former path.
        self._events = ScratchSorter[tuple[Names, int, int, Inode, str, Names | None]](scratch)

    def add(self, key: bytes, before: bytes | None, after: bytes | None) -> None:
        ino, kind, _ = items.split_key(key)
        if kind == items.INODE and before and after:
            inode = Inode.decode(after)
            self._inodes.add((inode.parent, ino, Inode.decode(before), inode))
        elif kind == items.ENTRY:
            old, new = (items.decode_entries(value) if value else () for value in (before, after))
            for side, bucket, other in ((_OLD, old, new), (_NEW, new, old)):
                for name, child, _ in bucket:
                    if all(record[:2] != (name, child) for record in other):
                        self._entries.add((child, side, len(self._entries), (ino, name)))

    async def finish(self) -> Sequence[PathChange]:
        async for ino, entries in Paced(groupby(self._entries, itemgetter(0))):
            await self._pair_names(ino, entries)
        async for parent, inodes in Paced(groupby(self._inodes, itemgetter(0))):
            await self._name_inodes(parent, inodes)
        found = ScratchList[PathChange]()
        async for path, group in Paced(groupby(self._events, itemgetter(0))):
            events = {event[1]: event[2:] for event in group}
            if _OLD in events and _NEW not in events:
                found.append(PathChange(REMOVED, path, None))
            old = events.pop(_OLD, None)
            for ino, inode, what, before in events.values():
                if what == CREATED and old:
                    what = await compare_replacement(
                        self._was, FoundInode(*old[:2]), self._now, FoundInode(ino, inode)
                    )
                if what:
                    found.append(PathChange(what, path, inode, before))
        return found

    def _note(
        self, path: Names, side: int, ino: int, inode: Inode, what: str, before: Names | None = None
    ) -> None:
        self._events.add((path, side, ino, inode, what, before))
        self._progress("paths", len(self._events))

    async def _pair_names(self, ino: int, entries: Iterable[tuple[int, int, int, Entry]]) -> None:
        """Take each new name of an inode as the successor of a name that it has lost."""
        lost = ScratchList[Entry]()
        async for _, side, _, entry in Paced(entries):
            if side == _OLD:
                lost.append(entry)
                continue
            self._moved.add(ino)
            path, inode = await _described(self._now, entry, ino)
            before = await self._was.path(*lost.pop()) if lost else None
            if before != path:  # else its directory was replaced by another one
                self._note(path, _NEW, ino, inode, CREATED if before is None else RENAMED, before)
        async for entry in Paced(lost):
            path, inode = await _described(self._was, entry, ino)
            self._note(path, _OLD, ino, inode, REMOVED)

    async def _name_inodes(
        self, parent: int, inodes: Iterable[tuple[int, int, Inode, Inode]]
    ) -> None:
        """Note the changes of the inodes in one directory, each under one of its names."""
        changed = ScratchList[tuple[int, Inode, str]]()
        wanted = ScratchSet[int](Scratch())
        linked = False
        async for _, ino, old, inode in Paced(inodes):
            what = _change(old, inode, moved=ino in self._moved)
            if what and ino == ROOT_INO:
                self._note((), _CONTENT, ino, inode, what)
            elif what and inode.nlink:
                changed.append((ino, inode, what))
                wanted.add(ino)
                linked |= inode.nlink > 1 and inode.kind != DIR
        names = await self._now.search(parent, wanted, len(changed))
        former = await self._was.search(parent, wanted, len(changed) if linked else 0)
        async for ino, inode, what in Paced(changed):
            if (name := names.get(ino)) is None:
                continue
            entry = parent, name
            if inode.nlink > 1 and (old_name := former.get(ino)) != name:
                if old_name and await self._now.has_entry(parent, old_name, ino):
                    entry = parent, old_name
                elif ino in self._moved:
                    entry = await self._old_link(ino, entry)
            if (path := await self._now.path(*entry)) is not None:
                self._note(path, _CONTENT, ino, inode, what)

    async def _old_link(self, ino: int, entry: Entry) -> Entry:
        """Prefer a name that is not already reported as a new one."""
        for link in (entry, *await self._now.links(ino)):
            if await self._was.has_entry(*link, ino):
                return link
        return entry


async def _described(places: TreePaths, entry: Entry, ino: int) -> tuple[Names, Inode]:
    """The path of an entry, and its inode."""
    path, inode = await places.path(*entry), await places.inode(ino)
    if path is None or inode is None:
        raise Corrupt(f"inode {ino:x} has no parent directory, or its parent directory is missing")
    return path, inode


def _change(old: Inode, new: Inode, *, moved: bool) -> str:
    """Classify the change of an inode apart from its names. Return "" if there is none."""
    words = changes_of(old, new)
    if CHANGED in words and new.kind != DIR:
        return CHANGED
    if attributes_of(old) != attributes_of(new):
        return ATTRIBUTES
    return "" if moved or new.kind == DIR else "".join(words)
