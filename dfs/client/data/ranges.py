"""Parts of files: holes, room, and copies that share what they consist of.

All of it changes what is committed, and moves no bytes.  What was written before is committed
first, so that there is nothing else to look at.  A range of many extents takes several
transactions, from its start to its end, so a crash may leave only the first part of it changed.
"""

import errno
from collections.abc import Callable

import trio

from dfs.client.data.files import MAX_SIZE, Files
from dfs.client.data.openfile import OpenFile
from dfs.client.posix.attributes import fs_error, get_inode
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.view import Txn

AT_ONCE = 1 << 30  # bytes that one call copies


class RangeOperations:
    """The operations on files that are open."""

    __slots__ = ("_files", "_session")

    def __init__(self, session: Session, files: Files) -> None:
        """On the files of a session."""
        self._session = session
        self._files = files

    async def clear(
        self, file: OpenFile, start: int, end: int, reach: int, check: Callable[[], None]
    ) -> None:
        """Make a hole of [start, end), and the file `reach` bytes long at least.

        `check`: as of `Files.truncate`.
        """
        if start < 0 or end < start:
            raise fs_error(errno.EINVAL, f"{start} to {end}")
        if max(end, reach) > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        clear, cleared = self._files.contents.clear, start

        def change(txn: Txn, now: int) -> int:
            nonlocal cleared
            size, cleared = clear(txn, file.ino, start, end, now, reach=reach)
            return size

        await self._files.edit(file, change, check)
        while (start := cleared) < end:
            await trio.lowlevel.checkpoint()
            await self._files.edit(file, change, check)

    async def copy(
        self,
        source: OpenFile,
        start: int,
        file: OpenFile,
        at: int,
        length: int,
        check: Callable[[], None],
    ) -> int:
        """Copy up to `AT_ONCE` bytes of a file; returns how many.  `check`: likewise.

        An error after the first transaction ends the copy early, as in copy_file_range(2); the next
        call raises it.
        """
        if start < 0 or at < 0 or length < 0:
            raise fs_error(errno.EINVAL, f"{length} bytes at {start} to {at}")
        if at + length > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        length = min(length, AT_ONCE)
        if source.ino == file.ino and start < at + length and at < start + length:
            raise fs_error(errno.EINVAL, "the parts overlap")
        clone, copied, step, total = self._files.contents.clone, 0, 0, 0

        def change(txn: Txn, now: int) -> int:
            nonlocal step, total
            if not copied:  # later the source may be longer by this very copy
                total = min(length, get_inode(txn, source.ino).size - start)
            size, step = clone(
                txn, source.ino, start + copied, file.ino, at + copied, total - copied, now
            )
            return size

        await self._files.commit(source.ino)
        while True:
            try:
                await self._files.edit(file, change, check)
            except FsError:
                if not copied:
                    raise
                return copied
            copied += step
            if not step or copied == total:
                return copied
            await trio.lowlevel.checkpoint()

    async def find(self, file: OpenFile, start: int, what: Callable[[Txn, int, int], int]) -> int:
        """The next data or hole from `start` on, as `what` finds it."""
        if start < 0:
            raise fs_error(errno.ENXIO)
        await self._files.commit(file.ino)
        return await self._session.read(lambda txn: what(txn, file.ino, start))
