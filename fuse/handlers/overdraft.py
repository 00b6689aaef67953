"""Limits the pages that programs write through mappings into a full volume.

The kernel does not ask before a program dirties a mapped page, and discards the page if its WRITE
fails. The file system therefore stores such pages even beyond the quota, as an *overdraft*. Holes
are free, so a large sparse mapping could fill the whole cluster in this way.

The kernel does read a page before it maps it. Once the overdraft is large, the mount fails that
READ if the page could not be written. The program gets SIGBUS, as on a full ext4.
"""

import mmap
from collections.abc import Callable

from dfs.base.codec import Buffer
from dfs.client.data.quota import NO_ROOM
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError

MAX_OVERDRAFT = 32 << 20  # bytes from which reads fail
MAX_GUESSED = 1 << 30  # bytes of overdraft; more than the kernel lets one mount keep dirty


class OverdraftLimit:
    """The checks of one mount."""

    def __init__(self, fs: FileSystem, is_mappable: Callable[[int], bool]) -> None:
        """`is_mappable` says whether a handle allows a writable mapping."""
        self._fs = fs
        self._is_mappable = is_mappable

    async def before_read(self, handle: int, offset: int, length: int) -> None:
        """Raise EDQUOT or ENOSPC if a mapping could dirty these pages, and they do not fit."""
        if not self._is_mappable(handle):
            return
        file = self._fs.handles.file(handle).file
        end = min(offset + length, (await self._fs.getattr(file.ino)).size)
        if offset < end:
            await self._fs.files.writeback.admit(file, offset, end)

    async def may_be_pages(self, handle: int, offset: int, data: Buffer, error: FsError) -> bool:
        """Whether a WRITE of unknown origin found no room, and may have come from a mapping."""
        if error.errno not in NO_ROOM or self._fs.quota.overdraft > MAX_GUESSED:
            return False
        if not self._is_mappable(handle) or offset % mmap.PAGESIZE:
            return False
        attr = await self._fs.getattr(self._fs.handles.file(handle).ino)
        return offset + len(data) <= attr.size
