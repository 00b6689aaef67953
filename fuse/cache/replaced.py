"""Path walks that a deployment overtakes, which the kernel must repeat.

Each step of a walk is a request, and can be a round trip. Meanwhile another program can replace a
directory or a symbolic link on the path, and remove the old tree. The walk then misses a name
although the whole path has existed all the time. One rule covers that:

    A missing name gets ESTALE if a step that has led to it is outdated, and otherwise ENOENT.
    An outdated step costs a thread one ESTALE.

The kernel then resolves the path again. If the call began at a descriptor or a working directory,
the retry arrives at the same place, and gets the ENOENT of any file system.

A *step* is a name that has led to a directory or a symbolic link. The mount records the steps that
each thread asks for. The inode table has those that the kernel takes from its cache. The step to a
directory is outdated if the missing name exists where the same names lead now. The target of a link
may lie outside the mount, so the step to a link is outdated once the link has lost its name.
"""

import errno
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable, Name
from dfs.fuse.cache.permission_checks import is_making_name
from dfs.fuse.cache.removed import RemovedInodes
from dfs.fuse.callers import FuseCaller
from dfs.volume import items
from dfs.volume.view import Txn

MAX_THREADS = 4096  # whose walks are remembered
MAX_STEPS = 256  # of one walk; older ones belong to earlier calls
MAX_CHANGED = 4096  # directories whose last change is remembered; the others count as changed


class _Step(NamedTuple):
    place: Name
    time: int  # the number of changes that the mount knew of


class _Trail:
    """The steps of one thread's walk.

    FUSE does not say where a system call begins. A walk ends at a name that is absent or a file, so
    a trail can also have the steps of earlier calls that ended at a directory.
    """

    __slots__ = ("directories", "end", "is_retry", "links", "refused", "spent")

    def __init__(self) -> None:
        self.directories: dict[int, _Step] = {}
        self.links: dict[int, _Step] = {}
        self.end: Name | None = None
        self.is_retry = False
        self.refused: Name | None = None  # the lookup that got ESTALE, until the next GETATTR
        self.spent: set[int] = set()  # directories whose steps have had their ESTALE

    def restart(self, *, is_retry: bool = False) -> None:
        self.directories = {}
        self.links = {}
        self.end = None
        self.is_retry = is_retry

    def reach(self, place: Name | None) -> None:
        """Begin the next walk, unless the kernel only repeats the lookup that ended this one."""
        if self.end is not None and self.end != place:
            self.restart()


class ReplacedDirectories:
    """The walks of one mount's threads; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        removed: RemovedInodes,
        expect_retry: Callable[[int, int], None] = lambda _thread, _directory: None,
    ) -> None:
        """`expect_retry` is that of `RenameRaces`."""
        self._fs = fs
        self._inodes = inodes
        self._removed = removed
        self._expect_retry = expect_retry
        self._trails: dict[int, _Trail] = {}  # by thread
        self._time = 0
        self._changed: dict[int, int] = {}  # directory -> time of its last change, the oldest first
        self._forgotten = 0  # no other directory has changed after this time
        self._displaced: set[int] = set()  # directories whose name in the table may be wrong

    # ------------------------------------------------------------------ changes

    def changed(self, directory: int) -> None:
        """Note that a directory may have lost a name, through any client."""
        self._time += 1
        self._changed.pop(directory, None)
        self._changed[directory] = self._time
        if len(self._changed) > MAX_CHANGED:
            self._forgotten = self._changed.pop(next(iter(self._changed)))

    def displaced(self, ino: int) -> None:
        """Note that another client has changed the name by which the kernel knows an inode."""
        if self._removed.is_directory(ino):
            self._displaced.add(ino)

    def all_changed(self) -> None:
        """Note that any name may have changed."""
        self._time += 1
        self._changed.clear()
        self._forgotten = self._time
        self._displaced.update(filter(self._removed.is_directory, self._inodes.all()))

    def forget(self, ino: int) -> None:
        """Drop the state of an inode that the kernel has forgotten."""
        self._displaced.discard(ino)

    def _has_changed(self, directory: int, since: int) -> bool:
        return self._changed.get(directory, self._forgotten) > since

    # ------------------------------------------------------------------ steps

    def _trail(self, thread: int) -> _Trail:
        trail = self._trails.get(thread)
        if trail is None:
            if len(self._trails) >= MAX_THREADS:
                del self._trails[next(iter(self._trails))]
            trail = self._trails[thread] = _Trail()
        return trail

    def found(self, thread: int, place: Name, attr: Attr) -> None:
        """Note the answer to a LOOKUP."""
        trail = self._trail(thread)
        trail.reach(place)
        if attr.kind == items.DIR:
            self._displaced.discard(attr.ino)
            trail.spent.discard(attr.ino)
            self._add(trail.directories, attr.ino, place)
        elif attr.kind == items.LNK:
            self._add(trail.links, attr.ino, place)
        else:
            trail.end = place

    def follows(self, thread: int, link: int) -> None:
        """Note a READLINK, which the kernel sends even if it has cached the link's name."""
        trail = self._trail(thread)
        trail.reach(None)
        if link not in trail.links and (place := self._inodes.name_of(link)) is not None:
            self._add(trail.links, link, place)

    def _add(self, steps: dict[int, _Step], ino: int, place: Name) -> None:
        if len(steps) >= MAX_STEPS:
            del steps[next(iter(steps))]
        steps[ino] = _Step(place, self._time)

    def checks(self, thread: int, ino: int) -> None:
        """Note a GETATTR, with which the kernel checks the permissions of each directory."""
        if (trail := self._trails.get(thread)) is not None:
            trail.refused = None
            if trail.end and trail.end[0] != ino and self._removed.is_directory(ino):
                trail.restart()

    def retries(self, thread: int) -> None:
        """Note that a thread gets ESTALE for any reason, and so looks up each step again."""
        self._trail(thread).restart(is_retry=True)

    # ------------------------------------------------------------------ missing names

    async def check_absent(self, directory: int, name: bytes, ctx: FuseCaller) -> None:
        """Apply the rule to a LOOKUP that has found no name, or not even the directory."""
        trail = self._trail(ctx.pid)
        place = directory, name
        if trail.refused == place:
            # The kernel was revalidating a cached name. It has dropped that name instead of failing
            # the call, and asks again. A retry of the call would have sent GETATTR.
            trail.refused = None
            raise _outdated(directory)
        trail.reach(place)
        outdated = await self._outdated_steps(trail, directory, name)
        # The kernel would not retry. The request that makes the name gets its own ESTALE.
        if outdated and not is_making_name(ctx.pid):
            trail.refused = place
            raise self._refuse(ctx.pid, directory, outdated)
        trail.end = place

    async def inside[T](self, work: Awaitable[T], ctx: FuseCaller | None, *directories: int) -> T:
        """Await an operation in directories, and apply the rule if one of them is gone."""
        try:
            return await work
        except FsError as e:
            if e.errno == errno.ENOENT and ctx is not None:
                for ino in directories:
                    if await self.is_gone(ino):
                        outdated = await self._outdated_steps(self._trail(ctx.pid), ino, None)
                        if outdated:
                            raise self._refuse(ctx.pid, ino, outdated) from None
            raise

    async def is_gone(self, directory: int) -> bool:
        """Return whether a directory was removed. For the mount's root, that raises ESTALE."""
        try:
            await self._fs.getattr(directory)
        except FsError as e:
            if e.errno != errno.ESTALE or directory == self._inodes.root:
                raise
            return True
        return False

    def _refuse(self, thread: int, directory: int, outdated: set[int]) -> FsError:
        spent = self._trail(thread).spent
        if len(spent) >= MAX_STEPS:
            spent.clear()
        spent |= outdated
        self._expect_retry(thread, directory)
        return _outdated(directory)

    async def _outdated_steps(self, trail: _Trail, directory: int, name: bytes | None) -> set[int]:
        """Return the inodes of the outdated steps to a name, or to a directory that is gone."""
        if directory >= HISTORY_INO or (name is not None and not self._has_changed(directory, 0)):
            return set()
        peek = self._fs.session.peek
        for link, (place, time) in [*trail.links.items()]:
            lost_name = name is None or self._has_changed(directory, time)
            if lost_name and self._has_changed(place[0], time):
                entry = await peek(partial(self._find, place))
                if entry is None or entry[1] != link:
                    return {link}
        if not (trail.directories or self._displaced):
            return set()
        path, suspects = self._path_to(trail, directory)
        if not suspects:
            return set()
        is_outdated = await peek(partial(self._leads_elsewhere, path, directory, name))
        return suspects if is_outdated else set()

    def _path_to(self, trail: _Trail, directory: int) -> tuple[list[Name], set[int]]:
        """Return the steps to a directory from the first doubtful one, and the doubtful inodes."""
        path: list[Name] = []
        suspects = set()
        length = 0
        ino = directory
        while len(path) < MAX_STEPS and ino not in trail.spent:
            if (step := trail.directories.get(ino)) is not None:
                place = step.place
                is_suspect = self._has_changed(place[0], step.time)
            elif trail.is_retry or (known := self._inodes.name_of(ino)) is None:
                break  # A retry takes no step from the cache, so this is where it began.
            else:
                place = known
                is_suspect = ino in self._displaced
            path.append(place)
            if is_suspect:
                suspects.add(ino)
                length = len(path)
            ino = place[0]
        return path[:length][::-1], suspects

    def _find(self, place: Name, txn: Txn) -> items.EntryRecord | None:
        return self._fs.namespace.find(txn, *place)

    def _leads_elsewhere(self, path: list[Name], old: int, name: bytes | None, txn: Txn) -> bool:
        """Whether a path leads to another inode than `old`, and that has the name."""
        ino = path[0][0]
        for _, component in path:
            if (entry := self._find((ino, component), txn)) is None:
                return False
            _, ino, kind = entry
            if kind == items.LNK:
                return True
        return ino != old and (name is None or self._find((ino, name), txn) is not None)

    # ------------------------------------------------------------------ removed inodes

    async def attributes(self, ino: int) -> Attr:
        """Return an inode's attributes, even if it lives on in `RemovedInodes`; or raise ESTALE."""
        try:
            return await self._fs.getattr(ino)
        except FsError as e:
            return self._removed.attributes_or_raise(e, ino)

    async def check_vanished(self, ino: int, ctx: FuseCaller) -> None:
        """Precedes the ESTALE for a file that is gone since its lookup. Raises ENOENT instead if
        that ends a retry, and the path leads nowhere.
        """
        trail = self._trail(ctx.pid)
        place = self._inodes.name_of(ino)
        if not trail.is_retry or place is None or ino >= HISTORY_INO:
            return
        has_successor = await self._fs.session.peek(partial(self._find, place)) is not None
        if not (has_successor or await self._outdated_steps(trail, *place)):
            raise FsError(f"inode {ino:x} was removed", errno.ENOENT)


def _outdated(directory: int) -> FsError:
    return FsError(f"the path to directory {directory:x} has changed", errno.ESTALE)
