"""O_APPEND writes on a volume that other clients may also write to.

The kernel turns an append into a write at the end of file that it knows, which may be stale. So the
commit assigns the real offset (`FileSystem.append`). If that differs, the kernel has cached the
data at the wrong offset, and those pages are dropped before `fsync` or `close` returns.
`dfs.fuse.cache.pages.appended_pages` protects the programs that read the file until then.

fcntl(2) can set and clear O_APPEND at any time. The kernel flags each write, but pyfuse3 does not
pass that on, so there the flags of `open` count. The tracker also follows the sizes that the kernel
may have for each file: a write at any other offset is not an append.
"""

import os
from collections.abc import Collection
from contextlib import suppress

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.appended_pages import AppendedPages
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.handles import OpenInodes

# The kernel splits one write(2) into several requests at a page boundary: after a page that it has
# filled in part, or when the request is long. A split at a page fault cannot be recognized.
# With O_DIRECT, it counts the pages of the program's memory, so a long request ends anywhere.
PAGE = 4096
LONG_WRITE = 64 << 10  # bytes; kernels take 128 KiB at least
MAX_SIZES = 100  # sizes that the kernel may have for a file; beyond that it may have any
ANY = 1 << 63  # stands for an unknown size, until the next append reveals it


class AppendTracker:
    """The handles that are in append mode; it is true while there are any."""

    __slots__ = (
        "_ends", "_flags", "_fs", "_handles", "_inodes", "_invalidator", "_moved", "_sizes",
        "_writers", "known_sizes", "pages",
    )  # fmt: skip

    def __init__(
        self, fs: FileSystem, inodes: OpenInodes, sizes: StaleSizes, invalidator: Invalidator
    ) -> None:
        self._fs = fs
        self._inodes = inodes
        self._sizes = sizes
        self._invalidator = invalidator
        self._handles: dict[int, int] = {}  # handle -> inode
        self._writers: dict[int, int] = {}  # handle -> the thread of its latest write, or 0
        self._flags: dict[int, int] = {}  # handle -> the flags of that write
        self._ends: dict[int, set[int]] = {}  # inode -> the sizes that the kernel may have for it
        # inode -> the size that the kernel had after its last append, or was raised to since
        self.known_sizes: dict[int, int] = {}
        self._moved: set[int] = set()  # inodes with pages at wrong offsets
        self.pages = AppendedPages(fs.session, inodes, invalidator)

    def set_flags(self, handle: int, flags: int, thread: int = 0) -> None:
        """Record the open flags and the thread that come with a WRITE. 0 is an unknown thread."""
        appends = bool(flags & os.O_APPEND) and not self._fs.session.exclusive
        if appends:
            self.opened(handle, self._handles.get(handle) or self._inodes.inode(handle))
            self._writers[handle] = thread
            self._flags[handle] = flags
        elif handle in self._handles:
            self.released(handle)

    def __bool__(self) -> bool:
        """Return whether writes and reported sizes must pass through this tracker."""
        return bool(self._handles)

    def opened(self, handle: int, ino: int) -> None:
        """A file was opened for appending."""
        self._handles[handle] = ino
        self._ends.setdefault(ino, set()).add(ANY)

    def released(self, handle: int) -> None:
        """A handle was closed."""
        if handle in self._writers:
            del self._writers[handle], self._flags[handle]
        ino = self._handles.pop(handle, None)
        if ino is not None and ino not in self._handles.values():
            del self._ends[ino]
            self.known_sizes.pop(ino, None)
            self._moved.discard(ino)

    def is_appending(self, handle: int) -> bool:
        """Return whether a handle is in append mode."""
        return handle in self._handles

    def writer_of(self, ino: int) -> int:
        """Return a thread that has appended to an open file, or 0 if none is known."""
        threads = (thread for h, thread in self._writers.items() if self._handles[h] == ino)
        return max(threads, default=0)

    def note_caller(self, handle: int, thread: int) -> None:
        """Record who closes or unlocks. If that is the writer, its write(2) has no further part."""
        if thread and self._writers.get(handle) == thread:
            with suppress(FsError):  # The call itself reports a revoked handle.
                self._fs.handles.file(handle).end_append()

    def contested(self, ino: int) -> bool:
        """Return whether this mount appends to a file while other clients may do so too.

        The kernel ignores new sizes while an append is in flight, so a reader that used the page
        cache would miss the appends of other clients.
        """
        return ino in self._ends and self._fs.session.has_peers

    def size_reported(self, ino: int, size: int) -> None:
        """Note a size that is being sent to the kernel."""
        ends = self._ends.get(ino)
        if ends is not None:
            ends.add(size)
            if len(ends) > MAX_SIZES:
                self._ends[ino] = {ANY, *sorted(ends)[-MAX_SIZES // 2 :]}

    def size_raised(self, ino: int, size: int) -> None:
        """Note a size that a notification is about to set, unless the kernel's is larger."""
        self.size_reported(ino, size)
        if ino in self._ends:
            self.known_sizes[ino] = max(size, self.known_sizes.get(ino, 0))

    def moved(self, ino: int) -> None:
        """Invalidate a file whose appended data was committed at another offset."""
        if ino in self._ends:
            self._moved.add(ino)
        self._invalidator.queue_inode(ino)
        self._sizes.changed(ino)

    def write_nowait(self, handle: int, ino: int, offset: int, data: Buffer) -> bool:
        """The short path of `write`. False means that nothing has changed."""
        end = offset + len(data)
        appends = self._is_append(handle, ino, offset)
        if appends and (ino in self.pages.readers or self._may_continue(handle, offset, end)):
            return False
        if not self._fs.write_nowait(handle, offset, data, appends):
            return False
        self._note_write(ino, end, appends)
        return True

    async def write(self, handle: int, offset: int, data: Buffer, *, cached: bool = False) -> int:
        """Append if `offset` may be the kernel's end of file; otherwise write at `offset`."""
        ino = self._inodes.inode(handle)
        end = offset + len(data)
        appends = self._is_append(handle, ino, offset)
        self._note_write(ino, end, appends)
        if not appends:
            return await self._fs.write(handle, offset, data, cached=cached)
        right = not (self._fs.session.has_peers or self._sizes.may_be_stale(ino))
        at = offset if right else -1
        more = self._may_continue(handle, offset, end)
        if await self._fs.append(handle, data, at=at, more=more) != offset:
            self.moved(ino)
        await self.pages.hide(ino, offset, end)
        return len(data)

    def possible_sizes(self, ino: int) -> frozenset[int]:
        """Return the sizes that the kernel may have for a file, for `write_failed`."""
        return frozenset(self._ends.get(ino, ()))

    def write_failed(self, ino: int, start: int, end: int, earlier_sizes: Collection[int]) -> None:
        """Note that the kernel keeps its size, at which its next append then begins."""
        for size in earlier_sizes:
            self.size_reported(ino, size)
        if self.known_sizes.get(ino) == end and end not in earlier_sizes:
            self.known_sizes[ino] = start

    def _is_append(self, handle: int, ino: int, offset: int) -> bool:
        ends = self._ends.get(ino, ())
        return handle in self._handles and (offset in ends or ANY in ends)

    def _may_continue(self, handle: int, start: int, end: int) -> bool:
        """Return whether the next WRITE may belong to the same write(2)."""
        if end - start < LONG_WRITE:
            return not end % PAGE and start % PAGE > 0
        return not end % PAGE or self._flags.get(handle, 0) & os.O_DIRECT != 0

    def _note_write(self, ino: int, end: int, appends: bool) -> None:
        ends = self._ends.get(ino, ())
        if appends:
            # The kernel may have taken in a larger size after it chose this offset.  It keeps that
            # size, so the next append starts there.
            self._ends[ino] = {end, *(size for size in ends if end < size < ANY)}
            self.known_sizes[ino] = end
        elif ends:
            self._ends[ino] = {max(size, end) for size in ends}

    def has_misplaced_pages(self, handle: int) -> bool:
        """Return whether `drop_misplaced_pages` has work to do."""
        return handle in self._handles and self._handles[handle] in self._moved

    async def drop_misplaced_pages(self, handle: int) -> None:
        """After a commit, wait until the kernel has dropped pages that it has at wrong offsets."""
        ino = self._inodes.inode(handle)
        if ino in self._moved:
            self._moved.discard(ino)
            await self._invalidator.wait_inode(ino)
