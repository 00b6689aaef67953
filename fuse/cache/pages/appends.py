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
from dfs.fuse.protocol import MAX_WRITE, PAGE, UNCACHED, InitFeature
from dfs.fuse.system_calls import SleepingWrite, write_call_nowait, write_call_of

__all__ = ["ANY", "LONG_WRITE", "MAX_SIZES", "PAGE", "AppendTracker"]  # COMPAT(0.6)

REQUEST_PAGES = MAX_WRITE // PAGE  # of the program's memory, that an uncached request can hold
LONG_WRITE = 64 << 10  # bytes; a cached request may be full from this length on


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
        self._cached: set[int] = set()  # those of them that use the page cache
        self._writers: dict[int, int] = {}  # handle -> the thread of its latest write, or 0
        self._last_writers: dict[int, int] = {}  # the same by inode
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
        Before Linux 6.6, the handle would refuse a shared mapping. The databases of an exclusive
        mount read through theirs, and need the cache more.
        """
        mode = flags & os.O_ACCMODE
        if flags & (os.O_APPEND | os.O_DIRECT) != os.O_APPEND or mode == os.O_RDONLY:
            return False
        if self._features is None or self._fs.kernel_times:
            return False
        if mode == os.O_WRONLY:
            return True
        can_be_mapped = InitFeature.DIRECT_IO_ALLOW_MMAP in self._features()
        return can_be_mapped and not self._fs.session.exclusive

    def set_flags(self, handle: int, flags: int, thread: int = 0) -> None:
        """Record the open flags and the thread that come with a write(2). 0 is an unknown one."""
        if flags & os.O_APPEND and not self._fs.session.exclusive:
            if handle not in self._handles:
                self.opened(handle, self._inodes.inode(handle), is_cached=not flags & UNCACHED)
            self._writers[handle] = thread
            self._last_writers[self._handles[handle]] = thread
        elif handle in self._handles:
            self.released(handle)

    def opened(self, handle: int, ino: int, *, is_cached: bool = True) -> None:
        """A file was opened for appending."""
        if is_cached:
            self._cached.add(handle)
        self._handles[handle] = ino
        self.known_sizes.setdefault(ino, 0)
        if self._features is None:
            self.ends.follow(ino)

    def released(self, handle: int) -> None:
        """A handle was closed."""
        self._writers.pop(handle, None)
        self._cached.discard(handle)
        ino = self._handles.pop(handle, None)
        if ino is not None and ino not in self._handles.values():
            del self.known_sizes[ino]
            self._last_writers.pop(ino, None)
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

    def is_last_writer_awake(self, ino: int) -> bool:
        """Return whether /proc shows that the thread of the latest append runs or waits to run."""
        return write_call_nowait(self._last_writers.get(ino, 0)) is None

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

    def has_cached_appends(self, ino: int) -> bool:
        """Return whether the pages of a file can have an append of this mount at a wrong place."""
        return self.contested(ino) and any(self._handles[each] == ino for each in self._cached)

    def size_raised(self, ino: int, size: int) -> None:
        """Note a size that a notification has set, unless the kernel's was larger."""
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
            more = _may_be_full(len(data), await write_call_of(self._writers[handle]))
        has_right = fs.files.writeback.rights.allow(file)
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
        if length < REQUEST_PAGES or not (self._fs.session.has_peers or length > LONG_WRITE):
            return False
        call = write_call_nowait(self._writers[handle])
        return None if call is None else _may_be_full(length, call)


def _may_be_full(length: int, call: SleepingWrite) -> bool:
    """Whether a request may have run out of pages. Each end of a buffer can take one of its own."""
    return length != call.length and length // PAGE + 2 * call.buffers >= REQUEST_PAGES
