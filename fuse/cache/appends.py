"""Writes to files that are open for appending on a volume that others may write to.

The kernel turns an append into a write at the end that it knows, which means nothing where others
append as well: the commit finds its place (`FileSystem.append`).  Then the kernel has the data in
pages where it does not belong, and they are dropped before `fsync` or `close` is answered.

O_APPEND may be given and taken back later (fcntl).  The kernel marks each write, which pyfuse3 does
not hand over.  There the flags of `open` count, and where the kernel may take the end to be is
followed for these files: what goes elsewhere is no append.
"""

import os

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.stale_sizes import StaleSizes
from dfs.fuse.handles import OpenInodes

# The kernel ends a request in the midst of what is written only where a page ends: after one that
# it has filled in part, or when the request is long.
PAGE = 4096
LONG_WRITE = 64 << 10  # bytes; kernels take 128 KiB at least
MAX_SIZES = 100  # sizes that the kernel may have for a file; beyond that it may have any
ANY = 1 << 63  # among those sizes: the kernel may have any, until the next append shows which


class AppendTracker:
    """Handles opened with O_APPEND; true while there are any."""

    __slots__ = ("_ends", "_fs", "_handles", "_inodes", "_invalidator", "_moved", "_sizes")

    def __init__(
        self, fs: FileSystem, inodes: OpenInodes, sizes: StaleSizes, invalidator: Invalidator
    ) -> None:
        """No file is open."""
        self._fs = fs
        self._inodes = inodes
        self._sizes = sizes
        self._invalidator = invalidator
        self._handles: dict[int, int] = {}  # handle -> inode
        self._ends: dict[int, set[int]] = {}  # inode -> the sizes that the kernel may have for it
        self._moved: set[int] = set()  # inodes with pages that are not what the file has there
        fs.files.commits.moved = self._move

    def set_flags(self, handle: int, flags: int) -> None:
        """The kernel says how the file is open that is about to be written.

        Where it does not, the flags of `open` have to do.
        """
        appends = bool(flags & os.O_APPEND) and not self._fs.session.exclusive
        if appends:
            self.opened(handle, self._inodes.inode(handle))
        elif handle in self._handles:
            self.released(handle)

    def __bool__(self) -> bool:
        """Whether writes are to go through here, and sizes to be told."""
        return bool(self._handles)

    def opened(self, handle: int, ino: int) -> None:
        """A file was opened for appending."""
        self._handles[handle] = ino
        self._ends.setdefault(ino, set()).add(ANY)

    def released(self, handle: int) -> None:
        """A handle was closed."""
        ino = self._handles.pop(handle, None)
        if ino is not None and ino not in self._handles.values():
            del self._ends[ino]
            self._moved.discard(ino)

    def contested(self, ino: int) -> bool:
        """Whether programs here append to an inode, and others may as well.

        While an append is under way the kernel ignores what it is told of the size: who opens the
        file then would miss what others have appended.
        """
        return ino in self._ends and self._fs.session.has_peers

    def size_reported(self, ino: int, size: int) -> None:
        """The kernel is given the attributes of an inode."""
        ends = self._ends.get(ino)
        if ends is not None:
            ends.add(size)
            if len(ends) > MAX_SIZES:
                self._ends[ino] = {ANY, *sorted(ends)[-MAX_SIZES // 2 :]}

    def _move(self, ino: int) -> None:
        if ino in self._ends:
            self._moved.add(ino)
        self._invalidator.queue_inode(ino)
        self._sizes.changed(ino)

    async def write(self, handle: int, offset: int, data: Buffer) -> int:
        """Write to the end if that is what the kernel means, else where it says."""
        ino = self._inodes.inode(handle)
        ends, end = self._ends.get(ino), offset + len(data)
        if ends is None or handle not in self._handles or not (offset in ends or ANY in ends):
            if ends:
                self._ends[ino] = {max(size, end) for size in ends}
            return await self._fs.write(handle, offset, data)
        # The kernel may have taken in a larger size after it chose this offset.  It keeps that
        # size, so the next append starts there.
        self._ends[ino] = {end, *(size for size in ends if end < size < ANY)}
        right = not (self._fs.session.has_peers or self._sizes.may_be_stale(ino))
        at = offset if right else -1
        more = not end % PAGE and (offset % PAGE > 0 or len(data) >= LONG_WRITE)
        if await self._fs.append(handle, data, at=at, more=more) != offset:
            self._move(ino)
        return len(data)

    def has_misplaced_pages(self, handle: int) -> bool:
        """Whether `settle` has something to do."""
        return handle in self._handles and self._handles[handle] in self._moved

    async def drop_misplaced_pages(self, handle: int) -> None:
        """What was written is committed: have the kernel drop what it has in the wrong place."""
        ino = self._inodes.inode(handle)
        if ino in self._moved:
            self._moved.discard(ino)
            await self._invalidator.wait_inode(ino)
