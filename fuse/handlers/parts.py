"""Handlers of what only `dfs.fuse.kernel` delivers: parts of files, and birth times."""

import errno
import os
import stat
from math import inf
from typing import TYPE_CHECKING, Any

from dfs.client.filesystem import Caller
from dfs.client.posix.attributes import fs_error
from dfs.fuse.binding import FileInfo
from dfs.fuse.handlers.wrapper import fuse_handler

if TYPE_CHECKING:
    from collections.abc import Callable

    from dfs.client.filesystem import Attr, FileSystem
    from dfs.fuse.cache.invalidator import Invalidator
    from dfs.fuse.cache.lingering import LingeringFiles
    from dfs.fuse.cache.replaced import ReplacedDirectories
    from dfs.fuse.handlers.privileges import PrivilegeDropper
    from dfs.fuse.handles import OpenInodes

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16  # of fallocate(2)
SEEK_WAIT = 1.0  # seconds that a search for data or holes waits for the kernel's dirty pages


class Parts:
    """A part of `Operations`."""

    _fs: "FileSystem"
    _invalidator: "Invalidator"
    _privileges: "PrivilegeDropper"
    _replaced: "ReplacedDirectories"
    _attributes: "Callable[[Attr], Any]"
    _entry: "Callable[[int, bytes, Attr], Any]"
    _inside: "Callable[..., Any]"
    _umask: "Callable[[Any], int]"
    _opened: "Callable[[int, int, int], None]"
    lingering: "LingeringFiles"
    open_inodes: "OpenInodes"

    @fuse_handler
    async def statx(self, ino: int, _ctx: Any) -> tuple[Any, int]:
        """STATX: attributes, and when the inode was made."""
        attr = await self._replaced.attributes(ino)
        return self._attributes(attr), attr.btime

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: Any) -> None:
        """FALLOCATE; room is taken when something is written, so there is none to be reserved."""
        end = start + length
        await self._privileges.drop(self.open_inodes.inode(fh), ctx)
        if mode & PUNCH_HOLE:
            await self._fs.clear(fh, start, end)
        elif mode & ZERO_RANGE:
            await self._fs.clear(fh, start, end, extend=not mode & KEEP_SIZE)
        elif not mode & KEEP_SIZE:
            await self._fs.allocate(fh, end)

    @fuse_handler
    async def lseek(self, fh: int, start: int, whence: int) -> int:
        """LSEEK: SEEK_DATA and SEEK_HOLE.

        What was written to a mapping, or is kept back by the kernel, would pass for a hole: it is
        handed over first.  If that takes too long all of the file is data.  An exclusive mount has
        to wait however long it takes, because until then only the kernel knows the file's size.
        """
        fs, ino = self._fs, self.open_inodes.inode(fh)
        if await self._invalidator.write_back(ino, inf if fs.session.exclusive else SEEK_WAIT):
            find = fs.find_data if whence == os.SEEK_DATA else fs.find_hole
            return await find(fh, start)
        size = (await fs.getattr(ino)).size
        if start >= size:
            raise fs_error(errno.ENXIO)
        return start if whence == os.SEEK_DATA else size

    @fuse_handler
    async def tmpfile(self, parent: int, mode: int, flags: int, ctx: Any) -> tuple[FileInfo, Any]:
        """TMPFILE: a file without a name; LINK may give it one."""
        work = self._fs.create_unnamed(
            parent, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr, handle = await self._inside(work, parent)
        self._opened(handle, attr.ino, flags)
        self.lingering.pin(attr.ino)
        return FileInfo(fh=handle, keep_cache=True), self._entry(parent, b"", attr)

    @fuse_handler
    async def copy_file_range(
        self, source: int, start: int, fh: int, at: int, length: int, ctx: Any
    ) -> int:
        """COPY_FILE_RANGE: both files refer to the same data from then on."""
        await self._privileges.drop(self.open_inodes.inode(fh), ctx)
        return await self._fs.copy(source, start, fh, at, length)
