"""`dfs log`: the versions of one path across the restore points of a volume.

The search goes back in time and looks the path up in each restore point, which reads a few mostly
shared tree nodes. If the path's inode was elsewhere before, the file was renamed, and the search
continues at the old path. A restore point records which sessions wrote to the volume, not to a
file.

Each step compares two trees, `older` and `newer`. `was` is what the path leads to in the older
tree, and `found` is what it leads to in the newer one.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.client.history.tree_paths import FoundInode, Names, TreePaths, prefetch_path
from dfs.client.session.naming import session_start_time
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State
from dfs.errors import FsError, NotFound
from dfs.volume import holes
from dfs.volume.items import DIR, Inode

SEARCH = 20_000  # entries of a directory among which an inode's former name is searched

CREATED, REMOVED, RENAMED, REPLACED = "created", "removed", "renamed", "replaced"
CHANGED, ATTRIBUTES, OLDEST = "changed", "attributes", "oldest"


class PathVersion(NamedTuple):
    """The change of a path between two restore points."""

    state: State  # the first one that shows it
    what: tuple[str, ...]  # the kinds of change
    path: Names  # in that state; of what was removed, its last one
    inode: Inode | None  # None: it was removed
    ino: int  # 0: it was removed
    other: Names | None = None  # RENAMED: where it was before; REMOVED: where it went to, if it did
    writers: tuple[str, ...] = ()  # sessions that wrote in this time


class PathHistory(NamedTuple):
    """The versions of a path, the newest first."""

    versions: list[PathVersion]
    lost: bool  # it had another name before, which was not searched for in a large directory
    unread: int = 0  # states that lack a part of their tree there, and were left out


def changes_of(old: Inode, new: Inode) -> tuple[str, ...]:
    """Classify the changes of an inode as CHANGED (content) and ATTRIBUTES.

    The content of a directory is its names. Access times are ignored.
    """
    content = new.mtime != old.mtime or new.size != old.size
    changes = []
    if content or (new.kind != DIR and new.dataver != old.dataver):
        changes.append(CHANGED)
    xattrs_changed = new.ctime != old.ctime and new.nlink == old.nlink  # A link sets ctime too.
    if attributes_of(old) != attributes_of(new) or (not changes and xattrs_changed):
        changes.append(ATTRIBUTES)
    return tuple(changes)


async def compare_replacement(
    older: TreePaths, was: FoundInode, newer: TreePaths, found: FoundInode
) -> str:
    """Compare an inode with the one that replaced it: CHANGED, ATTRIBUTES or "".

    A restored file counts as unchanged, although its number and ctime differ.
    """
    old = was.inode
    new = found.inode
    if old.kind != new.kind:
        return CHANGED
    if new.kind != DIR and (
        (old.size, old.mtime) != (new.size, new.mtime)
        or not await _same_data(older, was.ino, newer, found.ino)  # users can set mtime
    ):
        return CHANGED
    return ATTRIBUTES if attributes_of(old) != attributes_of(new) else ""


async def _same_data(older: TreePaths, was: int, newer: TreePaths, found: int) -> bool:
    after = b""
    while True:
        old = await older.data(was, after)
        new = await newer.data(found, after)
        if old != new:
            return False
        if not old:
            return True
        after = old[-1][0]


def attributes_of(inode: Inode) -> tuple[int, ...]:
    """Return the attributes that users set."""
    return inode.mode, inode.uid, inode.gid, inode.rdev, holes.plain(inode.flags)


async def history_of(
    session: FixedSession, path: Names, past: Sequence[State], *, most: int = SEARCH
) -> PathHistory:
    """Return a path's versions in these restore points (oldest first); empty if it has none.

    `most` limits the directory entries that are searched for the other name of a renamed file.
    Raises `FsError` if no restore point can be read.
    """
    hints: dict[int, bytes] = {}
    versions: list[PathVersion] = []
    await prefetch_path(session, path, past)
    newer: TreePaths | None = None
    found: FoundInode | None = None
    newer_index = len(past)  # of `newer` in `past`
    unread = 0  # restore points that were skipped because a tree node is missing
    for i in range(len(past) - 1, -1, -1):
        state = past[i]
        older = TreePaths(session, state.root, hints)
        changes: tuple[str, ...] = ()
        other: Names | None = None
        try:
            was = await older.find(path)
            if newer is not None and state.root != past[newer_index].root:
                changes, other, was = await _happened(older, newer, was, found, most)
        except FsError as e:
            unread += 1
            if not isinstance(e.__cause__, NotFound) or unread == len(past):
                raise
            continue
        if changes:
            inode, ino = (found.inode, found.ino) if found else (None, 0)
            writers = _writers(past[newer_index:])
            versions.append(
                PathVersion(past[newer_index], changes, path, inode, ino, other, writers)
            )
        if RENAMED in changes:
            if other is None:
                return PathHistory(versions, lost=True, unread=unread)
            path = other
        newer = older
        found = was
        newer_index = i
    if found is not None:
        versions.append(PathVersion(past[newer_index], (OLDEST,), path, found.inode, found.ino))
    return PathHistory(versions, lost=False, unread=unread)


async def _happened(
    older: TreePaths, newer: TreePaths, was: FoundInode | None, found: FoundInode | None, most: int
) -> tuple[tuple[str, ...], Names | None, FoundInode | None]:
    """Compare `found` with `was`.

    Returns the kinds of change, `PathVersion.other`, and the inode in `older` to follow further.
    """
    if was is not None and found is not None:
        if was.ino == found.ino:
            return changes_of(was.inode, found.inode), None, was
        differs = await compare_replacement(older, was, newer, found)
        return (REPLACED,) if differs else (), None, was
    if was is not None:
        there = await newer.inode(was.ino)
        moved = there is not None and there.nlink > 0
        place = await newer.path_of(was.ino, most) if moved else None
        lost_only_a_link = await _leads(older, place, was)
        moved_to = None if lost_only_a_link else place
        return (REMOVED,), moved_to, was
    if found is None:
        return (), None, None
    old = await older.inode(found.ino)
    if old is None or not old.nlink:
        return (CREATED,), None, None
    place = await older.path_of(found.ino, most)
    if await _leads(newer, place, found):
        return (CREATED,), None, None
    changed = (CHANGED,) if CHANGED in changes_of(old, found.inode) else ()
    return (RENAMED, *changed), place, FoundInode(found.ino, old)


async def _leads(places: TreePaths, path: Names | None, to: FoundInode) -> bool:
    """Whether a path leads to the file here too, so that only a link was added or removed."""
    if path is None or to.inode.kind == DIR or to.inode.nlink < 2:
        return False
    there = await places.find(path)
    return there is not None and there.ino == to.ino


def _writers(later: Sequence[State]) -> tuple[str, ...]:
    """Return the sessions that wrote before the first of these restore points.

    A snapshot records no writers, so they come from the next history entry, minus later sessions.
    """
    names = next((state.made_by for state in later if not state.name), ())
    return tuple(name for name in names if session_start_time(name) <= later[0].time)
