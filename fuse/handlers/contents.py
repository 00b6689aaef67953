"""The requests that read, write and sync the contents of files.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
import os
from collections.abc import Callable
from math import inf
from typing import Any

import trio

from dfs.base.codec import Buffer
from dfs.client.posix.attributes import fs_error
from dfs.errors import DfsError, FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.pages.overtaken_writes import WaitingWrite, WatchedRead
from dfs.fuse.callers import FuseCaller
from dfs.fuse.handlers.base import HandlerBase
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.processes.visitor import is_visitor
from dfs.fuse.protocol import PAGE, UNCACHED

KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16  # of fallocate(2)
SEEK_WAIT = 1.0  # seconds that a search for data or holes waits for the kernel's dirty pages
READ_WAIT = 1.0  # seconds that a WRITE waits for the READs that have overtaken it
WRITE_BACK_WAIT = 0.02  # seconds that a WRITE of unknown origin waits for the drop of its pages

_ENOSYS = FUSEError(errno.ENOSYS)


class ContentHandlers(HandlerBase):
    """The data of open files, and its durability."""

    def read_with_callback(
        self, fh: int, offset: int, size: int, then: Callable[[Buffer | None], None]
    ) -> bool:
        """The short path of `read`; see `FileSystem.read_with_callback`."""
        if fh in self._readers.unchecked:
            self._readers.note_read(fh)
        if self._direct_reads.files and self._direct_reads.needs_refresh(fh):
            return False
        if self._overdraft.is_reached:
            return False
        if self._mapped.bases and self.cache.open_inodes.inode(fh) in self._mapped.bases:
            return False
        watched = self._begin_read(fh, offset, size) if self._overtaken.files else None

        def answer(data: Buffer | None) -> None:
            if watched:
                data = data and watched.with_waiting_write(data)
                watched.end()
            has_base = self._mapped.bases and self.cache.open_inodes.inode(fh) in self._mapped.bases
            then(None if has_base else data)

        try:
            is_started = self._fs.read_with_callback(fh, offset, size, answer)
        except DfsError:
            is_started = False  # `read` will report the error
        if watched and not is_started:
            watched.end()
        return is_started

    def _begin_read(self, fh: int, offset: int, size: int) -> WatchedRead | None:
        ino = self.cache.open_inodes.inode(fh)
        return self._overtaken.begin_read(ino, range(offset, offset + size))

    @fuse_handler
    async def read(
        self, fh: int, offset: int, size: int, thread: int | None = None, direct: bool = False
    ) -> Any:
        """READ. The result is a `Buffer`, which pyfuse3's signature does not allow for.

        A `direct` read bypasses the kernel's pages. pyfuse3 passes neither that nor the `thread`.
        """
        if fh in self._readers.unchecked:
            self._readers.note_read(fh)
        if self._direct_reads.files:
            await self._direct_reads.before_read(fh)
        if self._overdraft.is_reached:
            await self._overdraft.before_read(fh, offset, size)
        watched = None if direct else self._begin_read(fh, offset, size)
        try:
            if direct:
                data = await self._fs.read(fh, offset, size)
            elif self._mapped.files or self._fs.kernel_times:
                data = await self._read_beside_dirty_pages(fh, offset, size, thread)
            else:
                data = await self._read_pages(fh, offset, size, thread)
        finally:
            if watched:
                watched.end()
        if watched:
            data = watched.with_waiting_write(data)
        if self._mapped.bases and not direct:
            self._mapped.note_pages(self.cache.open_inodes.inode(fh), offset, data, size)
        return data

    async def _read_beside_dirty_pages(
        self, fh: int, offset: int, size: int, thread: int | None
    ) -> Buffer:
        with self._fs.files.writeback.page_waits.waiting():
            return await self._read_pages(fh, offset, size, thread)
        raise FsError("the mount is ending in an outage", errno.EIO)

    async def _read_pages(self, fh: int, offset: int, size: int, thread: int | None) -> Buffer:
        data = await self._repeated_reads.read(fh, offset, size)
        if len(data) == size:
            return data
        ino = self.cache.open_inodes.inode(fh)
        wanted = range(offset, offset + size)
        return await self._short_reads.safe_reply(fh, ino, wanted, data, thread)

    def write_nowait(self, fh: int, ino: int, offset: int, data: bytes, flags: int) -> bool:
        """The short path of a WRITE that comes from a write(2). False asks for `write`."""
        is_uncached = flags & (os.O_DIRECT | UNCACHED)
        if self._writer_guard or (flags & os.O_DSYNC if is_uncached else ino in self._mapped.bases):
            return False
        if ino not in self._privileges.unprivileged and not self._privileges.has_none(ino):
            return False
        end = offset + len(data)
        is_watched = ino in self._overtaken.files and not is_uncached
        if is_watched and self._overtaken.is_overtaken(ino, range(offset, end)):
            return False
        short_reads = self._short_reads
        try:
            if flags & (os.O_APPEND | UNCACHED):
                is_written = self._append_nowait(fh, ino, offset, data, flags)
            else:
                is_written = self._fs.write_nowait(fh, offset, data)
        except FsError:
            return False  # `write` reports the bad handle.
        if is_written:
            if is_watched:
                self._overtaken.end_write(ino)
            self._kept.before_write(ino, end, direct=flags & os.O_DIRECT != 0)
            short_reads.resize_applied(ino)
            short_reads.will_take(ino, end)
        return is_written

    def _append_nowait(self, fh: int, ino: int, offset: int, data: bytes, flags: int) -> bool:
        """Accept an append or an uncached write, unless its reply would make cached pages wrong."""
        appends = self._appends.is_append(fh, offset, flags)
        at = self._fs.handles.file(fh).file.known_end
        if at != offset and self._may_overwrite(flags, appends=appends):
            return False
        if not flags & UNCACHED:
            if appends and (at != offset or self._short_reads.has_padding(ino, offset)):
                return False
        elif appends or not flags & os.O_DIRECT:  # The kernel drops the pages of O_DIRECT.
            self._short_reads.bypassed(ino)
            if self._short_reads.has_padding(ino, max(at, offset) + len(data)):
                return False
        if appends:
            return self._appends.write_nowait(fh, offset, data, flags, at)
        return self._fs.write_nowait(fh, offset, data)

    def _may_overwrite(self, flags: int, *, appends: bool) -> bool:
        """Return whether a WRITE beside the end of the file passes its cached pages by.

        The handle of an append does that after fcntl(2), or with RWF_NOAPPEND on a lone mount.
        """
        if appends:
            return not self._fs.session.has_peers
        return flags & (os.O_DIRECT | UNCACHED) == UNCACHED

    @fuse_handler
    async def write(
        self,
        fh: int,
        offset: int,
        data: Buffer,
        ctx: FuseCaller | None = None,
        kill_privileges: bool = False,
        flags: int | None = None,
    ) -> int:
        """WRITE, into the file's buffer; `ctx` is None with pyfuse3 and for page write-back.

        `flags` are the handle's open flags, and those of the single write. pyfuse3 passes none.
        """
        ino = self.cache.open_inodes.inode(fh)
        # pyfuse3 does not tell pages from a write(2).
        cached = ctx is None and (flags is not None or self.enable_writeback_cache)
        end = offset + len(data)
        has_filled_pages = not cached and not (flags or 0) & (os.O_DIRECT | UNCACHED)
        appends = not cached and self._appends.is_append(fh, offset, flags)
        waiting = WaitingWrite(offset, b"" if appends else data)  # An append may move.
        if not cached:
            self._short_reads.inode_locked(ino)
        if has_filled_pages and ino in self._mapped.bases:
            self._mapped.note_pages(ino, offset, data)
        if has_filled_pages:
            self._overtaken.begin_write(ino, waiting)
        try:
            if self.directory_locks.watched and not cached:
                await self._admit_write(fh, ctx, appends=appends)
            written = await self._write(
                fh,
                ino,
                offset,
                data,
                ctx,
                kill_privileges=kill_privileges,
                flags=flags,
                cached=cached,
                appends=appends,
            )
        except Exception, trio.Cancelled:
            # The kernel has already copied a write(2) into its pages, and some versions keep them
            # valid after an error. Programs would then read bytes that the file never had.
            if has_filled_pages:
                waiting.data = b""
                await self.cache.invalidator.drop_exactly(ino, offset, end)
            raise
        else:
            if has_filled_pages and self._overtaken.is_overtaken(ino, range(offset, end)):
                may_be_cached = flags is None and self.cache.is_mappable(fh)
                await self._drop_overtaken(fh, range(offset, end), may_be_cached=may_be_cached)
            return written
        finally:
            if has_filled_pages:
                self._overtaken.end_write(ino, waiting)

    async def _hide_cached_append(self, ino: int, at: range, *, is_at_end: bool) -> None:
        """Keep readers from the bytes that the kernel may have copied to a wrong place."""
        fs = self._fs
        file = self._short_reads.files.get(ino)
        if file is None or not file.readers or not fs.session.has_peers:
            return
        if not (is_at_end and fs.session.may_buffer(ino)):
            await self.cache.invalidator.drop_exactly(ino, at.start, at.stop)

    async def _drop_overtaken(self, fh: int, written: range, *, may_be_cached: bool) -> None:
        """Drop the pages of an applied write(2), which a READ may have filled with old bytes."""
        ino = self.cache.open_inodes.inode(fh)
        # The drop would take a READ's lock on the last page for the writer's, and return early.
        with trio.move_on_after(READ_WAIT):
            await self._overtaken.wait_for_reads(ino, written)
        # The kernel drops the pages of a write-back only after its reply.
        with trio.move_on_after(WRITE_BACK_WAIT if may_be_cached else inf):
            await self.cache.invalidator.drop_exactly(ino, written.start, written.stop)

    async def _write(
        self,
        fh: int,
        ino: int,
        offset: int,
        data: Buffer,
        ctx: FuseCaller | None,
        *,
        kill_privileges: bool,
        flags: int | None,
        cached: bool,
        appends: bool,
    ) -> int:
        self._short_reads.resize_applied(ino)
        if self._writer_guard:
            await self._writer_guard.journals.before_write(ino, offset, data)
        if not self._privileges.has_none(ino):
            await self._privileges.before_write(ino, ctx, forced=kill_privileges)
        end = offset + len(data)
        how = flags or 0
        must_sync = self._direct_writes.must_sync(fh, flags, len(data))
        file = self._fs.handles.file(fh).file
        may_overwrite = how & UNCACHED and self._may_overwrite(how, appends=appends)
        if may_overwrite and file.known_end < 0:
            await self._fs.files.writeback.look_up_size(file)
        is_at_end = offset == file.known_end
        if how & UNCACHED and (appends or not how & os.O_DIRECT):
            self._short_reads.bypassed(ino)
            self._mapped.bypassed(ino)
        elif appends:
            await self._hide_cached_append(ino, range(offset, end), is_at_end=is_at_end)
        self._kept.before_write(ino, end, direct=how & os.O_DIRECT != 0)
        try:
            if appends:
                written = await self._appends.write(fh, offset, data, how, last=must_sync)
            elif cached:
                if end % PAGE:  # The kernel's size ends here, so it may clear the page's rest.
                    self._short_reads.padded_from(ino, end)
                written = await self._mapped.write(fh, ino, offset, data)
            else:
                written = await self._fs.write(fh, offset, data)
        except FsError as e:
            self._kept.doubt(ino)
            if cached:
                self.cache.dirty_pages.write_failed(ino, e)
                raise
            if flags is not None or not await self._overdraft.may_be_pages(fh, offset, data, e):
                raise
            cached = True
            written = await self._fs.write(fh, offset, data, cached=True)
            if self._overdraft.must_stop_writer(ino):
                raise
        if cached:
            self._overdraft.after_cached_write(ino)
        if must_sync:
            with self._kept.doubt_on_failure(ino):
                await self._direct_writes.sync(fh)
        if may_overwrite and not is_at_end:
            await self.cache.invalidator.drop_exactly(ino, offset, end)
        if not appends:
            self._appends.ends.written(ino, end)
        if how & UNCACHED:
            await self._short_reads.drop_padding(ino, end)
        elif appends:
            await self._short_reads.drop_skipped_padding(ino, offset, end)
        if cached:
            self._short_reads.may_grow(ino, end)
        else:
            self._short_reads.will_take(ino, end)
        return written

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: FuseCaller) -> None:
        """FALLOCATE, which reserves quota. The cluster allocates space when data is written."""
        await self.directory_locks.admit(ctx)
        end = start + length
        if not mode & PUNCH_HOLE:
            await self._fs.require_room(fh, start, end)
        ino = self.cache.open_inodes.inode(fh)
        self.cache.inode_locked(ino)
        await self._privileges.drop(ino, ctx)
        keep_size = bool(mode & KEEP_SIZE)
        self._kept.before_write(ino, 0 if keep_size else end)
        with self._kept.doubt_on_failure(ino):
            if mode & PUNCH_HOLE:
                await self._fs.clear(fh, start, end)
            else:
                zero = bool(mode & ZERO_RANGE)
                await self._fs.allocate(fh, end, start=start, keep_size=keep_size, zero=zero)
        if mode & (PUNCH_HOLE | ZERO_RANGE):
            self._mapped.cleared(ino, start, end)
        if not keep_size:
            self._short_reads.will_take(ino, end)

    @fuse_handler
    async def lseek(self, fh: int, start: int, whence: int) -> int:
        """LSEEK for SEEK_DATA and SEEK_HOLE.

        Dirty pages in the kernel would look like holes, so they are written back first. If that
        takes too long, the whole file counts as data. With the writeback cache there is no limit,
        because until then only the kernel knows the file's size.
        """
        fs = self._fs
        ino = self.cache.open_inodes.inode(fh)
        self.cache.inode_locked(ino)
        timeout = inf if self.enable_writeback_cache else SEEK_WAIT
        if await self.cache.invalidator.write_back(ino, timeout):
            find = fs.find_data if whence == os.SEEK_DATA else fs.find_hole
            return await find(fh, start)
        size = (await fs.getattr(ino)).size
        if start >= size:
            raise fs_error(errno.ENXIO)
        return start if whence == os.SEEK_DATA else size

    @fuse_handler
    async def copy_file_range(
        self, source: int, start: int, fh: int, at: int, length: int, ctx: FuseCaller
    ) -> int:
        """COPY_FILE_RANGE; the two files share the chunks afterwards."""
        await self.directory_locks.admit(ctx)
        ino = self.cache.open_inodes.inode(fh)
        self.cache.inode_locked(ino)
        await self._privileges.drop(ino, ctx)
        with self._kept.doubt_on_failure(ino):
            copied = await self._fs.copy(source, start, fh, at, length)
        if copied:  # The kernel drops the pages of the range when it gets the reply.
            self._kept.before_write(ino, at + copied)
            self._short_reads.will_take(ino, at + copied)
        return copied

    @fuse_handler
    async def flush(self, fh: int) -> None:
        """FLUSH, sent by each close(2): commit the file's buffered writes.

        An exclusive mount disables it with ENOSYS, and RELEASE starts the commit. `--durable-close`
        needs the request, and so does the writeback cache, to report an exceeded quota.
        """
        if not self._gets_flushes:
            raise _ENOSYS
        if fh in self._readers.unshown:
            self._readers.show(fh)
        await self.cache.drop_if_suspect(fh)
        await self._fs.flush(fh)

    def fsync_with_callback(
        self, fh: int, then: Callable[[bool], None], datasync: bool = False
    ) -> bool:
        """The fast path of `fsync`; see `FileSystem.fsync_with_callback`."""
        if self.cache.dirty_pages.refused:
            self.cache.dirty_pages.forget(self.cache.open_inodes.inode(fh))
        try:
            if datasync and self._direct_writes.has_synced_data(fh):
                then(True)
                return True
            return self._fs.fsync_with_callback(fh, then)
        except DfsError:
            return False  # `fsync` will report the error

    @fuse_handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        """FSYNC, by the general route that can block."""
        self.cache.dirty_pages.forget(self.cache.open_inodes.inode(fh))
        if datasync and self._direct_writes.has_synced_data(fh):
            return
        await self._fs.fsync(fh)

    @fuse_handler
    async def syncfs(self, ctx: FuseCaller) -> None:
        """SYNCFS: make all acknowledged changes durable."""
        if not (self._fs.read_only or is_visitor(ctx.pid)):  # A visitor only collects dirty pages.
            await self.barrier.wait()

    @fuse_handler
    async def destroy(self) -> None:
        """DESTROY: commit all acknowledged changes, or save them."""
        await self.barrier.wait_for_unmount()
