"""The requests on the handles of directories.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
import os

from dfs.client.history.access import READ
from dfs.client.history.browsing import TOP
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.validity import ListingCache
from dfs.fuse.callers import FuseCaller
from dfs.fuse.handlers.base import HandlerBase
from dfs.fuse.handlers.wrapper import fuse_handler

REMOVED = 0  # handle of a directory that was opened after it was removed


class DirectoryHandlers(HandlerBase):
    """Opens, lists, syncs and releases directories."""

    @fuse_handler
    async def opendir(self, ino: int, ctx: FuseCaller) -> int:
        """OPENDIR."""
        await self.directory_locks.admit(ctx)
        try:
            if ino > TOP:
                await self.history_access.require(ino, READ, ctx)
            with self.cache.walks.through(ino):
                handle = await self._inside(self._fs.opendir(ino), ctx, ino)
        except FsError as e:
            self._note_estale(e, ctx)
            if e.errno != errno.ENOENT or ino > TOP:
                raise
            return REMOVED  # such as a working directory
        if ctx is not None:
            self.directory_locks.opened(handle, ino, ctx.pid)
        return self.cache.open_inodes.opened(handle, ino, os.O_DIRECTORY)

    def listing_cache(self, handle: int, flags: int = 0) -> ListingCache:
        """Return whether the kernel may cache the listing of a directory that was just opened.

        `flags` are those of the open(2), which pyfuse3 does not pass.
        """
        if handle == REMOVED:
            return ListingCache.NOTHING
        ino = self.cache.open_inodes.inode(handle)
        allowed = self.cache.validity.listing_cache(ino)
        if flags & os.O_NOATIME:
            self._directories.without_atime.add(handle)
        elif allowed is ListingCache.OLD and self.cache.relatime and self._atimes.would_move(ino):
            allowed = ListingCache.NEXT  # The listing must reach the mount to count as a read.
        if allowed is ListingCache.OLD:  # The kernel would send no READDIRPLUS.
            self.directory_locks.listed(handle)
        return allowed

    @fuse_handler
    async def readdir(self, fh: int, start: int, token: object) -> None:
        """READDIRPLUS, from the cookie `start` until the kernel's buffer is full."""
        if fh == REMOVED:
            raise FUSEError(errno.ENOENT)  # as from ext4; the C library shows an empty listing
        self.directory_locks.listed(fh)
        await self._directories.read(fh, self.cache.open_inodes.inode(fh), start, token)

    @fuse_handler
    async def fsyncdir(self, fh: int, _datasync: bool) -> None:
        """FSYNCDIR. On the mount's root it stands in for syncfs(2), even without a barrier."""
        if fh == REMOVED:  # which has nothing left to sync
            return
        # The root has no name in the inode table.
        if self.cache.inodes.name_of(self.cache.open_inodes.inode(fh)) is None:
            try:
                await self._fs.files.writeback.commit_all()
            except FsError as e:
                if e.errno == errno.EIO:  # Other errors concern one file, which reports them.
                    raise
        await self._fs.fsyncdir(fh)

    @fuse_handler
    async def releasedir(self, fh: int) -> None:
        """RELEASEDIR."""
        if fh == REMOVED:
            return
        self.directory_locks.released(fh)
        self.cache.open_inodes.released(fh)
        self._directories.listings.end(fh)
        self._directories.without_atime.discard(fh)
        await self._fs.releasedir(fh)
