"""Limits the data that programs put into a full volume through the kernel's page cache.

The kernel does not ask before a program dirties a page, and discards the page if its WRITE fails.
The file system therefore stores such pages even beyond the quota, as an *overdraft*. Holes are
free, so one large sparse file could fill the whole cluster in this way. Once the overdraft is
large, the mount fails the last request that precedes the dirtying of a page:

- The kernel reads a page before it maps it. The mount drops the cached pages, and fails the READ if
  the page could not be written. The program gets SIGBUS, as on a full ext4.
- With the writeback cache, write(2) fetches the file's attributes if they have expired. The mount
  lets them expire, and fails that GETATTR.
"""

import mmap
from collections.abc import Callable

from dfs.base.codec import Buffer
from dfs.client.data.quotas.quota import NO_ROOM
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator

MAX_OVERDRAFT = 32 << 20  # bytes from which requests fail


class OverdraftLimit:
    """The checks of one mount."""

    def __init__(
        self, fs: FileSystem, invalidator: Invalidator, is_mappable: Callable[[int], bool]
    ) -> None:
        """`is_mappable` says whether a handle allows a writable mapping."""
        self._fs = fs
        self._invalidator = invalidator
        self._is_mappable = is_mappable
        self._dropped: set[int] = set()  # the inodes whose pages were dropped for this overdraft
        self._announced: set[int] = set()  # the inodes for which a write(2) has begun

    @property
    def is_reached(self) -> bool:
        """Whether requests must be checked."""
        return self._fs.quota.overdraft > MAX_OVERDRAFT

    def after_cached_write(self, ino: int) -> None:
        """Make the kernel ask before it dirties further pages of a file, if that is due."""
        if not self.is_reached:
            self._dropped.clear()
        elif ino not in self._dropped:
            self._dropped.add(ino)
            self._invalidator.queue_inode(ino)

    async def before_read(self, handle: int, offset: int, length: int) -> None:
        """Raise EDQUOT or ENOSPC if a mapping could dirty these pages, and they do not fit."""
        if not self._is_mappable(handle):
            return
        file = self._fs.handles.file(handle).file
        end = min(offset + length, (await self._fs.getattr(file.ino)).size)
        if offset >= end:
            return
        if file.ino in self._dropped:  # In a full cluster, even its old pages cannot be rewritten.
            await self._fs.files.writeback.admit(file, offset, end)
        else:
            await self._fs.quota.admit_write(file, offset, end)

    async def before_attributes(self, handle: int) -> None:
        """Raise EDQUOT or ENOSPC if a write(2) may follow, and the file cannot grow."""
        opened = self._fs.handles.file(handle)
        if opened.writable:
            size = (await self._fs.getattr(opened.ino)).size
            await self._fs.files.writeback.admit(opened.file, size, size + mmap.PAGESIZE)

    def note_capability_check(self, ino: int) -> None:
        """With pyfuse3, the kernel asks for a file's capabilities before each write(2)."""
        if self.is_reached and self._fs.files.is_open(ino):
            self._announced.add(ino)

    async def may_be_pages(self, handle: int, offset: int, data: Buffer, error: FsError) -> bool:
        """Whether a WRITE of unknown origin found no room, and may have come from a mapping."""
        if error.errno not in NO_ROOM or not self._is_mappable(handle) or offset % mmap.PAGESIZE:
            return False
        attr = await self._fs.getattr(self._fs.handles.file(handle).ino)
        return offset + len(data) <= attr.size

    def must_stop_writer(self, ino: int) -> bool:
        """Whether such a WRITE must fail after it was stored, because it probably is a write(2).

        If it does come from a mapping, the kernel discards pages whose data the mount has.
        """
        is_announced = ino in self._announced
        self._announced.discard(ino)
        return is_announced and self.is_reached
