"""Operations on ranges of files: punching holes, allocating, cloning, and seeking data or holes.

They change committed extents, past the write buffer. Earlier writes are committed first. A range
with many extents takes several transactions, from its start to its end, so a crash may leave only
the first part changed.
"""

import errno
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import trio

from dfs.client.data.contents import STEP, find_hole
from dfs.client.data.files import Files
from dfs.client.data.openfile import OpenFile
from dfs.client.data.truncation import LockCheck
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.posix.attributes import MAX_SIZE, fs_error, get_attr, get_inode
from dfs.client.posix.held_bytes import reserved_end
from dfs.client.session.commit.retained_chunks import retain
from dfs.client.session.session import Session
from dfs.errors import FsError, Outdated
from dfs.volume import extents
from dfs.volume.items import MAX_EXTENT
from dfs.volume.view import Txn

if TYPE_CHECKING:
    from dfs.base.codec import Buffer

MAX_COPY = 1 << 30  # bytes that one call copies
MAX_REWRITE = 1 << 20  # bytes that a copy moves rather than end a lease
FIRST_PAGE = 4  # extents with which the search for a hole begins; the pages grow to `STEP`


class _Touched(FsError):
    """Ends the transaction of `overwrite_if_untouched`."""


class RangeOperations:
    """The range operations on open files."""

    __slots__ = ("_files", "_session")

    def __init__(self, session: Session, files: Files) -> None:
        self._session = session
        self._files = files

    async def allocate(
        self,
        file: OpenFile,
        start: int,
        end: int,
        check: LockCheck,
        *,
        replace: bool = False,
        keep_size: bool = False,
    ) -> None:
        """Make the holes in [start, end) held zeros, and with `replace` the data too.

        All such ranges refer to one chunk, which compresses to almost nothing. A shorter file grows
        to `end`, or with `keep_size` reserves the space beyond its end.
        """
        if start < 0 or end < start:
            raise fs_error(errno.EINVAL, f"{start} to {end}")
        if end > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        allocate = self._files.contents.allocate
        reached = start
        chunk_id = b""
        encoded: Sequence[Buffer] = ()
        oldest = 0

        def change(txn: Txn, now: int) -> int:
            nonlocal reached
            retain(txn, chunk_id, encoded)
            zeros = extents.in_chunk(start, MAX_EXTENT, chunk_id, 0, MAX_EXTENT)
            size, reached = allocate(
                txn, file.ino, zeros, end, now, replace=replace, keep_size=keep_size
            )
            return size

        while start < end:
            if not chunk_id:
                chunk_id, oldest = await self._files.zeros.store()
                encoded = self._files.zeros.encoded
            try:
                await self._files.truncator.edit(file, change, check, oldest)
            except Outdated:  # A GC cycle may have deleted the chunk.
                chunk_id = b""
            else:
                start = reached
            await trio.lowlevel.checkpoint()

    async def grow_into_reservation(self, ino: int, size: int, check: LockCheck | None) -> bool:
        """Keep reserved space from becoming a hole when an open file is extended to `size`.

        Returns whether the file has that size now.
        """
        file = self._files.table.files.get(ino)
        if file is None or check is None or size <= 0:
            return False

        def reserved_range(txn: Txn) -> range:
            inode = get_inode(txn, ino)
            return range(inode.size, min(size, reserved_end(txn, ino, inode)))

        if not await self._session.peek(reserved_range):
            return False
        await self._files.commits.commit_inode(ino)
        reserved = await self._session.read(reserved_range)
        if reserved:
            await self.allocate(file, reserved.start, reserved.stop, check)
        return bool(reserved) and reserved.stop == size

    async def clear(
        self, file: OpenFile, start: int, end: int, min_size: int, check: LockCheck
    ) -> None:
        """Punch the hole [start, end), and extend the file to `min_size` bytes if it is shorter."""
        if start < 0 or end < start:
            raise fs_error(errno.EINVAL, f"{start} to {end}")
        if max(end, min_size) > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        clear = self._files.contents.clear
        cleared = start

        def change(txn: Txn, now: int) -> int:
            nonlocal cleared
            size, cleared = clear(txn, file.ino, start, end, now, min_size=min_size)
            return size

        await self._files.truncator.edit(file, change, check)
        while (start := cleared) < end:
            await trio.lowlevel.checkpoint()
            await self._files.truncator.edit(file, change, check)

    async def overwrite_if_untouched(
        self, file: OpenFile, offset: int, data: "Buffer", is_untouched: Callable[[Txn], bool]
    ) -> bool:
        """Commit `data` if its range `is_untouched`, and return whether that has happened.

        The caller has checked the quota.
        """
        buffer = WriteBuffer()
        buffer.write(offset, data)
        stored, oldest = await self._files.commits.store(buffer)

        def change(txn: Txn, now: int) -> int:
            inode = get_inode(txn, file.ino)
            if not is_untouched(txn):
                raise _Touched("another client has changed the range", errno.EAGAIN)
            size, _ = self._files.contents.write(txn, file.ino, inode, stored, now, scan=True)
            return size

        try:
            await self._files.truncator.edit(file, change, lambda: None, oldest)
        except _Touched, Outdated:  # A GC cycle may have deleted the chunk.
            return False
        return True

    async def copy(
        self, source: OpenFile, start: int, file: OpenFile, at: int, length: int, check: LockCheck
    ) -> int:
        """Copy up to `MAX_COPY` bytes by sharing extents, and return the number of bytes copied.

        An error after the first transaction ends the copy early, as in copy_file_range(2). The next
        call raises it.
        """
        if start < 0 or at < 0 or length < 0:
            raise fs_error(errno.EINVAL, f"{length} bytes at {start} to {at}")
        if at + length > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        length = min(length, MAX_COPY)
        if source.ino == file.ino and start < at + length and at < start + length:
            raise fs_error(errno.EINVAL, "the parts overlap")
        clone, copied, step, total = self._files.contents.clone, 0, 0, 0

        def change(txn: Txn, now: int) -> int:
            nonlocal step, total
            if not copied:  # later, this copy may itself have extended the source
                total = min(length, get_inode(txn, source.ino).size - start)
            size, step = clone(
                txn, source.ino, start + copied, file.ino, at + copied, total - copied, now
            )
            return size

        await self._files.commits.commit_inode(source.ino)
        while True:
            try:
                await self._files.truncator.edit(file, change, check)
            except FsError:
                if not copied:
                    raise
                return copied
            copied += step
            if not step or copied == total:
                return copied
            await trio.lowlevel.checkpoint()

    async def cheaper_to_rewrite(
        self, source: OpenFile, start: int, file: OpenFile, at: int, length: int
    ) -> int | None:
        """The length of a small copy whose transaction would cross the border of a write lease."""
        valid = min(start, at, length) >= 0 and at + length <= MAX_SIZE
        if not valid or len(await self._session.group_by_lease((source.ino, file.ino))) == 1:
            return None
        attr = await self._session.read(lambda txn: get_attr(txn, source.ino))
        length = max(0, min(length, self._files.overlay(attr).size - start))
        return length if length <= MAX_REWRITE else None

    async def find(self, file: OpenFile, start: int, finder: Callable[[Txn, int, int], int]) -> int:
        """Commit the file's writes, and return the offset that `finder` finds in one read."""
        if start < 0:
            raise fs_error(errno.ENXIO)
        await self._files.commits.commit_inode(file.ino)
        return await self._session.read(lambda txn: finder(txn, file.ino, start))

    async def find_hole(self, file: OpenFile, start: int) -> int:
        """Return the offset of the next hole, reading the extents in pages. Raises ENXIO.

        The result is a hole, or the end of the file, when the last page is read. A hole that is
        punched behind the search counts as data, which lseek(2) allows.
        """
        at = start
        limit = FIRST_PAGE

        def advance(txn: Txn) -> int:
            size = get_inode(txn, file.ino).size  # A truncation may have passed the search.
            return size if start < size <= at else find_hole(txn, file.ino, at, limit)

        at = await self.find(file, start, partial(find_hole, limit=limit))
        while (found := await self._session.read(advance)) > at:
            at, limit = found, min(2 * limit, STEP)
            await trio.lowlevel.checkpoint()
        return found
