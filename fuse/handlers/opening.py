"""The requests that open and release files.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
import os
import stat
from contextlib import suppress

import trio

from dfs.client.filesystem import Attr, Caller
from dfs.client.history.access import READ, SEARCH
from dfs.client.history.browsing import TOP
from dfs.client.posix.acl import from_mode, grants
from dfs.errors import FsError
from dfs.fuse.binding import EntryAttributes, FileInfo, FUSEError
from dfs.fuse.callers import FuseCaller
from dfs.fuse.handlers.base import HandlerBase
from dfs.fuse.handlers.wrapper import fuse_handler

EXEC = 0o40  # in the flags of an open(2) that the kernel does to run a program (__FMODE_EXEC)


class OpenHandlers(HandlerBase):
    """The life cycle of a file's handle, which gives close-to-open consistency."""

    @fuse_handler
    async def open(self, ino: int, flags: int, ctx: FuseCaller) -> FileInfo:
        """OPEN, which includes O_TRUNC; this is where close-to-open consistency is enforced."""
        mode = flags & os.O_ACCMODE
        if self.cache.inodes.partial:
            self.cache.check_inherited(ino)
        refreshed = is_retry = False
        if self._sizes:
            refreshed = self._sizes.has_looked_up(ctx.pid, ino)  # the first attempt has refreshed
            is_retry = self._sizes.take_retry(ctx.pid, ino)
        guard = self._writer_guard if mode == os.O_RDWR and ino < TOP else None
        place = self.cache.inodes.name_of(ino) if guard else None
        try:
            if guard and place:
                await guard.before_open(*place, ino, ctx.pid)
            if ino > TOP:
                await self.history_access.require(ino, SEARCH if flags & EXEC else READ, ctx)
            if flags & os.O_TRUNC:
                if not refreshed:  # another mount may just have set set-ID bits
                    await self._fs.session.refresh(ino)
                    refreshed = True
                if ino in self._sizes and not is_retry:  # the name may refer to another file
                    raise self.cache.reject_open(ctx.pid, ino)
                await self._privileges.drop(ino, ctx)
            opening = self._fs.open(
                ino,
                # To write a part of a page the kernel reads the page first.
                readable=mode != os.O_WRONLY or self.enable_writeback_cache,
                writable=mode != os.O_RDONLY,
                truncate=bool(flags & os.O_TRUNC),
                refreshed=refreshed,
            )
            if flags & os.O_TRUNC:
                with self._kept.doubt_on_failure(ino):
                    handle = await opening
                self.cache.dirty_pages.forget(ino)
                self._kept.emptied(ino)
                await self.cache.grown.truncated(ino)
            else:
                handle = await opening
        except FsError as e:
            if e.errno == errno.ESTALE:
                self.cache.pins.open_failed()
                if await self.cache.pins.name_is_gone(ino):
                    raise FUSEError(errno.ENOENT) from None
                self._sizes.expect_retry(ctx.pid)
            raise
        # The open has brought the view up to date, so all changes by other clients are known here.
        keep_pages = True
        if ino in self._sizes:
            keep_pages = await self.cache.revalidate(handle, ino, flags, ctx.pid, is_retry=is_retry)
        elif self.trusted_pages is not None or not self._gets_flushes:
            # A drop may be queued for a doubt, or for the unsent write of a killed program.
            keep_pages = await self.cache.invalidator.wait_current(ino)
        self.cache.opened(handle, ino, flags)
        if guard and place:
            try:
                await guard.after_open(*place, ino)
            except BaseException:
                await self._undo_open(handle)
                raise
        if flags & os.O_TRUNC:
            self._short_reads.resized(ino, 0)
        else:
            await self._short_reads.learn_size(ino)
        if mode != os.O_RDONLY:
            await self.cache.keep_pages_for(handle, ino)
        if handle in self._readers.unchecked and not flags & os.O_TRUNC:
            self._readers.note_read(handle)  # Reads of cached pages do not reach the mount.
            if not self._gets_flushes and handle in self._readers.unshown:
                self._readers.show(handle)
        if self.enable_writeback_cache and mode != os.O_RDONLY:
            # The kernel may have cached `st_blocks` 0; see `_fill`.
            with suppress(FsError):  # the handle is open, even if the file is gone by now
                if not (await self._fs.getattr(ino)).size or self._overdraft.is_reached:
                    self.cache.invalidator.expire_attributes(ino)
        if self.cache.has_exact_stat and self.cache.validity.has_unprotected_attributes:
            self.cache.invalidator.expire_attributes(ino)  # The lookup has given them a second.
        direct = self._appends.bypasses_cache(flags)
        if mode != os.O_WRONLY and self._appends.has_cached_appends(ino):
            keep_pages = False
            # With `direct_io`, the kernel would not ask for the size before a read with O_DIRECT.
            if mode == os.O_RDONLY and not flags & os.O_DIRECT:
                direct = True
                self._short_reads.opened_direct(handle, ino)
        if mode == os.O_RDONLY and keep_pages and ino not in self._sizes:
            self.cache.prefill.opened(ino, handle, self.cache.pins.pin_count(ino))
        return FileInfo(fh=handle, keep_cache=keep_pages, direct_io=direct)

    async def _undo_open(self, handle: int) -> None:
        """Release a registered handle that the kernel will not get."""
        with trio.CancelScope(shield=True):
            await OpenHandlers.release(self, handle)

    @fuse_handler
    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE: create and open a file.

        Another client may have created the name since the kernel's lookup. The first attempt then
        gets ESTALE, so that the kernel checks the type and permissions of that file. A retry cannot
        get ESTALE again, so this handler opens the file itself if `_may_open` allows it.
        """
        is_retry = bool(self._sizes) and self._sizes.take_retry(ctx.pid, 0)
        guard = self._writer_guard if flags & os.O_ACCMODE == os.O_RDWR and parent < TOP else None
        if flags & os.O_EXCL:
            await self._exclusive_names.prepare()
        if guard:
            await self._inside(guard.before_create(parent, name), ctx, parent)
        while True:
            work = self._fs.create(
                parent, name, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
            )
            try:
                attr, handle = await self._inside(work, ctx, parent)
            except FsError as e:
                if e.errno != errno.EEXIST or flags & os.O_EXCL:
                    raise
            else:
                if flags & os.O_EXCL:
                    await self._confirm_file(parent, name, attr.ino, handle)
                reply = self._created(parent, name, attr, handle, flags)
                if guard:
                    try:
                        await guard.after_open(parent, name, attr.ino)
                    except BaseException:
                        await self._undo_open(handle)
                        await self.forget([(attr.ino, 1)])
                        raise
                return reply
            self.cache.pins.open_failed()
            await self._fs.session.refresh(parent)
            found = await self.cache.pins.look_up(parent, name) if is_retry else None
            self._sizes.expect_retry(ctx.pid)
            if not is_retry or (found is not None and not await self._may_open(found, flags, ctx)):
                raise FUSEError(errno.ESTALE)
            if found is not None:
                if not ctx.pid:
                    self._sizes.looked_up(0, found.ino)
                info = await OpenHandlers.open(self, found.ino, flags, ctx)
                found = await self.cache.replaced.attributes(found.ino)
                return info, self._entry(parent, name, found)

    async def _confirm_file(self, parent: int, name: bytes, ino: int, handle: int) -> None:
        """`_confirm_name` for a new file, which is closed after a failure."""
        try:
            await self._confirm_name(parent, name, ino)
        except BaseException:
            with trio.CancelScope(shield=True):
                await self._fs.release(handle)
            raise

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE: a file without a name; LINK may give it one."""
        work = self._fs.create_unnamed(
            parent, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr, handle = await self._inside(work, ctx, parent)
        self.cache.lingering.pin(attr.ino)
        return self._created(parent, b"", attr, handle, flags)

    def _created(
        self, parent: int, name: bytes, attr: Attr, handle: int, flags: int
    ) -> tuple[FileInfo, EntryAttributes]:
        """Register a new, open file, and return the reply for it."""
        self.cache.opened(handle, attr.ino, flags)
        self._short_reads.resized(attr.ino, attr.size)
        entry = self._entry(parent, name, attr)
        self._kept.opened(handle, attr.ino, attr.size)
        direct = self._appends.bypasses_cache(flags)
        return FileInfo(fh=handle, keep_cache=True, direct_io=direct), entry

    async def _may_open(self, attr: Attr, flags: int, ctx: FuseCaller) -> bool:
        """Return True only if the mode bits certainly allow the open, and no ACL could forbid it.

        The caller's groups may be incomplete, so the bits must allow it with and without the file's
        group.
        """
        if not attr.is_file:
            return False
        if ctx.uid not in (0, attr.uid) and await self._xattrs.access_list(attr.ino):
            return False
        # These are permission bits: 4 to read, and 2 to write.
        wanted = {os.O_RDONLY: 4, os.O_WRONLY: 2}.get(flags & os.O_ACCMODE, 6)
        if flags & os.O_TRUNC:
            wanted |= 2
        owner = attr.uid, attr.gid
        groups = {attr.gid} if attr.gid in self._groups_of(ctx) else {attr.gid, ctx.gid}
        bits = from_mode(attr.mode)
        return not ctx.uid or all(grants(bits, owner, (ctx.uid, gid), wanted) for gid in groups)

    @fuse_handler
    async def release(self, fh: int) -> None:
        """RELEASE: the last descriptor is closed."""
        ino = self.cache.open_inodes.inode(fh)
        self._privileges.released(ino)
        self.cache.released(fh)
        await self._fs.release(fh)
        if self._writer_guard:
            await self._writer_guard.released(ino)
        if self.claims is not None:
            await self.claims.released(ino)
