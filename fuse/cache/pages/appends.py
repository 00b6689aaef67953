"""O_APPEND writes, which bypass the page cache and get their offset from the file system.

The kernel splits a cached write(2) at page boundaries and page faults, and a signal can end it
between two parts. A handle that is opened for appending is therefore *uncached* (FOPEN_DIRECT_IO).
An append stays cached if fcntl(2) has set O_APPEND, or if `bypasses_cache` has found no way.

The kernel sends an append as a write at the end of file that it knows, which may be stale.
`FileSystem.append` assigns the real offset.
"""

import os
from collections.abc import Callable
from contextlib import suppress

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.file_ends import ANY, MAX_SIZES, FileEnds
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.handles import OpenInodes
from dfs.fuse.protocol import PAGE, UNCACHED, InitFeature
from dfs.fuse.system_calls import buffer_count, buffer_count_nowait

__all__ = ["ANY", "LONG_WRITE", "MAX_SIZES", "PAGE", "AppendTracker"]  # COMPAT(0.6)

# An uncached request holds 256 pages of the program's memory, and each buffer of a writev(2) takes
# at least one. The rest of the write follows in further requests.
REQUEST_PAGES = 256
MANY_BUFFERS = REQUEST_PAGES // 2  # Each may cross a page boundary.
LONG_WRITE = 64 << 10  # bytes; a request may be full from this length on


class AppendTracker:
    """The handles of a shared mount that are in append mode; it is true while there are any."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: OpenInodes,
        sizes: StaleSizes,
        invalidator: Invalidator,
        features: Callable[[], InitFeature] | None = None,
    ) -> None:
        """`features` returns those of the kernel. It is None with pyfuse3."""
        self._fs = fs
        self._inodes = inodes
        self._sizes = sizes
        self._invalidator = invalidator
        self._features = features
        self._handles: dict[int, int] = {}  # handle -> inode
        self._writers: dict[int, int] = {}  # handle -> the thread of its latest write, or 0
        # inode -> the size that the kernel had before its last append, or was raised to since. The
        # writer raises it further when it wakes up, which can be after the next reader.
        self.known_sizes: dict[int, int] = {}
        self.ends = FileEnds()  # empty unless the transport is pyfuse3

    def __bool__(self) -> bool:
        """Return whether any handle is in append mode."""
        return bool(self._handles)

    def bypasses_cache(self, flags: int) -> bool:
        """Return whether a handle with these open flags is to be uncached.

        No FSYNC follows a synchronous write to such a handle, and pyfuse3 hides that it is one.
        Before Linux 6.6, the handle would refuse a shared mapping.
        """
        mode = flags & os.O_ACCMODE
        if flags & (os.O_APPEND | os.O_DIRECT) != os.O_APPEND or mode == os.O_RDONLY:
            return False
        if self._features is None or self._fs.kernel_times:
            return False
        return mode == os.O_WRONLY or InitFeature.DIRECT_IO_ALLOW_MMAP in self._features()

    def set_flags(self, handle: int, flags: int, thread: int = 0) -> None:
        """Record the open flags and the thread that come with a write(2). 0 is an unknown one."""
        if flags & os.O_APPEND and not self._fs.session.exclusive:
            if handle not in self._handles:
                self.opened(handle, self._inodes.inode(handle))
            self._writers[handle] = thread
        elif handle in self._handles:
            self.released(handle)

    def opened(self, handle: int, ino: int) -> None:
        """A file was opened for appending."""
        self._handles[handle] = ino
        self.known_sizes.setdefault(ino, 0)
        if self._features is None:
            self.ends.follow(ino)

    def released(self, handle: int) -> None:
        """A handle was closed."""
        self._writers.pop(handle, None)
        ino = self._handles.pop(handle, None)
        if ino is not None and ino not in self._handles.values():
            del self.known_sizes[ino]
            self.ends.forget(ino)

    def is_append(self, handle: int, offset: int, flags: int | None) -> bool:
        """Return whether a WRITE with these open flags is an append. pyfuse3 passes no flags."""
        if handle not in self._handles:
            return False
        if flags is None:
            return self.ends.may_end_at(self._handles[handle], offset)
        return flags & os.O_APPEND != 0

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

        The kernel ignores a new size that an append overtakes, so a reader would miss the appends
        of other clients.
        """
        return ino in self.known_sizes and self._fs.session.has_peers

    def size_raised(self, ino: int, size: int) -> None:
        """Note a size that a notification is about to set, unless the kernel's is larger."""
        self.ends.reported(ino, size)
        if ino in self.known_sizes:
            self.known_sizes[ino] = max(size, self.known_sizes[ino])

    def moved(self, ino: int) -> None:
        """Invalidate a file whose appended data got another offset than the kernel's."""
        self._invalidator.queue_inode(ino)
        self._sizes.changed(ino)

    def write_nowait(self, handle: int, offset: int, data: Buffer, flags: int, at: int) -> bool:
        """The short path of `write`, for a file that ends `at`. False: nothing has changed."""
        end = offset + len(data)
        if self._may_continue(handle, offset, end, flags) is not False:
            return False
        if not self._fs.write_nowait(handle, at, data, appends=True):
            return False
        ino = self._handles[handle]
        self.known_sizes[ino] = offset
        if at != offset:
            self._sizes.changed(ino)
        return True

    async def write(
        self, handle: int, offset: int, data: Buffer, flags: int = 0, *, last: bool = False
    ) -> int:
        """Append `data`, for which the kernel has chosen `offset`. `last`: a sync follows."""
        fs = self._fs
        ino = self._inodes.inode(handle)
        end = offset + len(data)
        file = fs.handles.file(handle).file
        more = not last and self._may_continue(handle, offset, end, flags)
        if more is None:
            more = await buffer_count(self._writers[handle]) > MANY_BUFFERS
        has_right = fs.files.writeback.rights.allow(file)
        may_move = fs.session.has_peers and not (has_right and offset == file.known_end)
        if may_move and not flags & UNCACHED:
            # The kernel has copied the bytes to the wrong place, where a reader must not find them.
            await self._invalidator.drop_exactly(ino, offset, end)
        # Only then can RWF_NOAPPEND be told from an append at a stale size.
        is_exact = has_right and not (fs.session.has_peers or self._sizes.may_be_stale(ino))
        if await fs.append(handle, data, at=offset if is_exact else -1, more=more) != offset:
            self.moved(ino)
        self.ends.appended(ino, end)
        if ino in self.known_sizes:
            self.known_sizes[ino] = offset
        return len(data)

    def _may_continue(self, handle: int, start: int, end: int, flags: int) -> bool | None:
        """Return whether the next WRITE may belong to the same write(2); None: ask /proc."""
        length = end - start
        if not flags & UNCACHED:
            is_whole_page = start % PAGE == 0 and length < LONG_WRITE
            return end % PAGE == 0 and not is_whole_page
        if length >= LONG_WRITE:
            return True
        if length < REQUEST_PAGES or not self._fs.session.has_peers:
            return False
        count = buffer_count_nowait(self._writers[handle])
        return None if count is None else count > MANY_BUFFERS
