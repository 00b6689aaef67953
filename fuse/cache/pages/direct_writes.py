"""Writes with O_DIRECT and O_DSYNC or O_SYNC, which are durable before the mount replies.

The kernel follows a synchronous write of this kind with FSYNC. It completes an asynchronous one
(Linux AIO, io_uring) as soon as the WRITE is answered, and the request does not say which it is.
An uncached append gets no FSYNC at all, and a cached write always gets one.

That FSYNC normally finds nothing left to do. With the writeback cache, however, the kernel sends
the file's times in between. O_DSYNC does not cover those, so its FSYNC does not wait for them.
With O_SYNC, they need a second sync, which an asynchronous write does not get.
"""

import os
from collections.abc import Awaitable

from dfs.client.filesystem import FileSystem
from dfs.fuse.cache.pages.appends import LONG_WRITE
from dfs.fuse.protocol import UNCACHED

DURABLE = os.O_DIRECT | os.O_DSYNC  # O_SYNC includes the bit of O_DSYNC


class DirectWrites:
    """The handles through which durable writes arrive."""

    __slots__ = ("_fs", "_handles", "_only_times", "_opened_durable")

    def __init__(self, fs: FileSystem) -> None:
        self._fs = fs
        self._opened_durable: set[int] = set()
        self._handles: set[int] = set()  # that have made such a write
        self._only_times = range(0)  # the session's volatile operation, if it only sets times

    def __bool__(self) -> bool:
        """Return whether any open handle has made a durable write."""
        return bool(self._handles)

    def opened(self, handle: int, flags: int) -> None:
        """Register a handle with the flags of its open(2)."""
        if flags & DURABLE == DURABLE:
            self._opened_durable.add(handle)

    def released(self, handle: int) -> None:
        """Unregister a handle."""
        self._opened_durable.discard(handle)
        self._handles.discard(handle)

    def must_sync(self, handle: int, flags: int | None, length: int) -> bool:
        """Return whether a WRITE must be durable. pyfuse3 passes no `flags` with it."""
        if flags is None:
            return handle in self._opened_durable
        if not (flags & os.O_DSYNC and flags & (os.O_DIRECT | UNCACHED)):
            return False
        # A long append may continue in the next request, and must be committed in one piece. With
        # O_DIRECT, the kernel makes every write that extends a file synchronous: an FSYNC follows.
        is_long_append = flags & os.O_APPEND and length >= LONG_WRITE
        return not (is_long_append and handle in self._opened_durable)

    async def sync(self, handle: int) -> None:
        """Make a handle's writes durable."""
        self._handles.add(handle)
        await self._fs.fsync(handle)

    async def set_times[T](self, ino: int, change: Awaitable[T]) -> T:
        """Await a change of only a file's times, and note if nothing else is left to sync."""
        session = self._fs.session
        files = self._fs.files
        clean = not (session.volatile_operations or files.is_dirty(ino))
        data_commits = files.commits.count
        result = await change
        volatile = session.volatile_operations
        if clean and len(volatile) == 1 and files.commits.count == data_commits:
            self._only_times = volatile
        return result

    def has_synced_data(self, handle: int) -> bool:
        """Return whether an fdatasync(2) would wait only for times, and has no error to report."""
        if handle not in self._handles or not self._only_times:
            return False
        fs = self._fs
        fs.session.check()
        opened = fs.handles.file(handle)
        unfinished = fs.files.is_dirty(opened.ino) or fs.files.errors.is_pending(opened)
        return not unfinished and fs.session.volatile_operations == self._only_times
