"""The requests that read and change attributes.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
import stat
from collections.abc import Sequence

import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.filesystem import Attr
from dfs.client.history.access import REACH, READ
from dfs.client.history.browsing import TOP
from dfs.client.posix.acl import ACCESS, DEFAULT
from dfs.client.posix.attributes import get_attr
from dfs.client.posix.privileges import CAPABILITY
from dfs.errors import DfsError, FsError
from dfs.fuse.binding import EntryAttributes, FUSEError, StatvfsData
from dfs.fuse.cache.pages.append_ends import COMMIT_HEAD_START
from dfs.fuse.cache.pages.kept_pages import is_delivery
from dfs.fuse.callers import FuseCaller
from dfs.fuse.forms import SetattrSelection
from dfs.fuse.handlers.base import HandlerBase
from dfs.fuse.handlers.blocks import fetch_extra_blocks
from dfs.fuse.handlers.privileges import CAP_FSETID
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.processes.prober import is_prober
from dfs.fuse.protocol import PAGE
from dfs.fuse.system_calls import sets_times_to_now
from dfs.volume import items

BLOCK_SIZE = 4096  # of statfs
NO_LIMIT = 1 << 60  # bytes that statfs shows if no limit is known
KEEP_SET_GID = 1 << 16  # in the flags of `setxattr`: the kernel lets the caller keep that bit


def _sets_only_times(fields: SetattrSelection) -> bool:
    return not (fields.update_mode or fields.update_uid or fields.update_gid or fields.update_size)


class AttributeHandlers(HandlerBase):
    """The attributes and extended attributes of inodes, and STATFS."""

    def getattr_nowait(self, ino: int, thread: int) -> EntryAttributes | None:
        """The short path of a GETATTR through a handle. None asks for `getattr`.

        Each cached read and each seek to the end asks if the file has no lease, or is one of
        `KeptPages`.
        """
        if ino not in self._short_reads.files or ino in self._direct_reads.files:
            return None
        if self._short_reads.awaits_helper:
            return None
        if self.directory_locks.watched and not self.directory_locks.admits_nowait(thread, ino):
            return None
        try:
            attr = self._fs.session.read_nowait(get_attr, ino)
        except DfsError:
            return None  # `getattr` reports the error.
        if attr is None or attr.has_xattrs:
            return None
        attr = self._fs.files.overlay(attr)
        if self.cache.may_lack_size(attr):
            return None
        if not self._exclusive:
            self._races.begin_walk(thread)
            self.cache.walks.note_open_read(ino)
        if ino in self._kept.files:
            self._kept.asked(ino, thread)
        return self._attributes(attr)

    @fuse_handler
    async def getattr(
        self, ino: int, ctx: FuseCaller, opened: bool | None = None
    ) -> EntryAttributes:
        """GETATTR; `opened` means that it came through a handle, so the kernel will not retry.

        pyfuse3 does not say that, and passes None.
        """
        is_open = ino in self._short_reads.files
        if opened and self._readers.unchecked:
            self._readers.note_cached_read(ino)
        if is_open and ctx is not None and self._short_reads.is_helper(ino, ctx.pid):
            return self._uncached_attributes(await self._fs.getattr(ino))
        await self.directory_locks.admit_attributes(ctx, ino)
        reader = None if opened is False or ctx is None else ctx.pid
        if self._failed_lookups.deferred and ctx is not None and not opened:
            self._failed_lookups.raise_deferred(ctx.pid, ino)
        is_stat = is_open and opened is False and not is_prober(0 if ctx is None else ctx.pid)
        try:
            if ino in self._direct_reads.files:
                await self.cache.refresh_direct(ino, reader)
            elif is_stat:
                await self.cache.refresh_open(ino)
            if not opened:
                if ctx is not None:
                    self.cache.replaced.checks(ctx.pid, ino)
                if ctx is not None and await self.cache.outdated.before_retry(ctx.pid, ino):
                    self._sizes.expect_retry(ctx.pid)
                pid = None if ctx is None else ctx.pid
                is_permission_check = await self.cache.walks.before_attributes(ino, pid)
                await self.cache.outdated.correct(ino, ctx)
                if is_permission_check and self._fs.session.oplocks.is_shared(ino):
                    return await self._permissions(ino)
            attr = await self._whole_attributes(ino)
            if is_stat:
                attr = await self.cache.show_open(attr)
            if is_open:
                attr = await self.cache.deliver_size(attr, reader)
        except FsError as e:
            if not opened:
                await self._note_vanished(e, ino, ctx)
            raise
        finally:
            if ctx is not None and not self._exclusive:
                self._races.begin_walk(ctx.pid)
        if ino in self._kept.files:
            self._kept.asked(ino, ctx.pid if ctx is not None else 0)
        return self._attributes(attr)

    @fuse_handler
    async def admit_attributes(self, fh: int) -> None:
        """Precedes a GETATTR through a handle, with the writeback cache; see `OverdraftLimit`."""
        if self._overdraft.is_reached:
            await self._overdraft.before_attributes(fh)

    async def _whole_attributes(self, ino: int) -> Attr:
        """Return attributes from which `_fill` can count all blocks."""
        attr = await self.cache.replaced.attributes(ino)
        if attr.has_xattrs and await fetch_extra_blocks(self._fs.session, attr):
            return await self.cache.replaced.attributes(ino)
        return attr

    async def _permissions(self, ino: int) -> EntryAttributes:
        """Fast path: uncached attributes of a shared directory, without its pending sums."""
        return self._uncached_attributes(
            await self._fs.session.peek(lambda txn: get_attr(txn, ino))
        )

    @fuse_handler
    async def statx(self, ino: int, ctx: FuseCaller) -> tuple[EntryAttributes, int]:
        """STATX: the attributes and the birth time."""
        await self.directory_locks.admit_attributes(ctx, ino)
        if self._failed_lookups.deferred and ctx is not None:
            self._failed_lookups.raise_deferred(ctx.pid, ino)
        if ino in self._direct_reads.files:
            await self.cache.refresh_direct(ino)
        elif ino in self._short_reads.files:
            await self.cache.refresh_open(ino)
        await self.cache.walks.before_attributes(ino)
        try:
            attr = await self._whole_attributes(ino)
        except FsError as e:
            await self._note_vanished(e, ino, ctx)
            raise
        if ino in self._short_reads.files:
            attr = await self.cache.show_open(attr)
            attr = await self.cache.deliver_size(attr)
        return self._attributes(attr), attr.btime

    @fuse_handler
    async def setattr(
        self,
        ino: int,
        attr: EntryAttributes,
        fields: SetattrSelection,
        fh: int | None,
        ctx: FuseCaller,
    ) -> EntryAttributes:
        """SETATTR: chmod, chown, truncate, utimens."""
        if self._failed_lookups.deferred and ctx is not None and fh is None:
            self._failed_lookups.raise_deferred(ctx.pid, ino)
        if self.cache.inode_locked(ino):
            await trio.sleep(COMMIT_HEAD_START)  # The reply lets the writer begin its next append.
        if is_delivery(attr, fields):
            await self.cache.append_ends.serve_pauses(ino)
            return await self._delivered_attributes(ino)
        if fields.update_atime:
            self._readers.times_set(ino)
        if fields.update_mtime and not fields.update_size:
            # Pages that were written through a mapping would arrive later and change the time.
            # During a truncation the kernel writes no pages, so this would wait in vain.
            await self.cache.write_back_mappings(ino)
        if not self.enable_writeback_cache:
            await self._use_own_clock(attr, fields, ctx)
        changes = {
            "mode": stat.S_IMODE(attr.st_mode) if fields.update_mode else None,
            "uid": attr.st_uid if fields.update_uid else None,
            "gid": attr.st_gid if fields.update_gid else None,
            "size": attr.st_size if fields.update_size else None,
            "atime": attr.st_atime_ns if fields.update_atime else None,
            "mtime": attr.st_mtime_ns if fields.update_mtime else None,
            "ctime": attr.st_ctime_ns if fields.update_ctime else None,
        }
        only_chmod = getattr(fields, "only_chmod", False)  # see `dfs.fuse.ids.grouped`
        try:
            if (fields.update_uid or fields.update_gid) and not only_chmod:
                await self._privileges.drop(ino, ctx, forced=True)
            elif fields.update_size:
                forced = getattr(fields, "kill_privileges", False)  # pyfuse3 has no such field
                await self._privileges.drop(ino, ctx, forced=forced)
            elif not (fields.update_mode or fields.update_atime or fields.update_mtime):
                owner = self._fill(self._blank(), await self._fs.getattr(ino)).st_uid
                await self._privileges.empty_setattr(ino, ctx, owner)
            change = self._fs.setattr(ino, **changes, through=fh)
            if self._direct_writes and self.enable_writeback_cache and _sets_only_times(fields):
                change = self._direct_writes.set_times(ino, change)
            if fields.update_size:
                with self._kept.doubt_on_failure(ino):
                    changed = await change
            else:
                changed = await change
            if changes["size"] == 0:
                self.cache.dirty_pages.forget(ino)
                if self._writer_guard:
                    self._writer_guard.journals.emptied(ino)
            if fields.update_size:
                self._mapped.cleared(ino, changed.size, changed.size + PAGE)
                await self.cache.grown.truncated(ino)
                self._short_reads.resized(ino, changed.size, 0 if ctx is None else ctx.pid)
            else:
                await self.cache.before_setattr_reply(changed)
        except FsError as e:
            changed = self.cache.removed.attributes_or_raise(e, ino)
            self.cache.removed.change(changed, changes, self._time_ns())
        if fields.update_mode:
            self._privileges.unprivileged.discard(ino)
        self._kept.applied(changed)
        self._short_reads.will_take(ino, changed.size)
        return self._attributes(changed)

    async def _use_own_clock(
        self, attr: EntryAttributes, fields: SetattrSelection, ctx: FuseCaller
    ) -> None:
        """Read "now" from the clock that dates all other changes.

        The kernel's clock advances only with each tick, so its time can precede an earlier write.
        pyfuse3 passes that time on as if the program had named it, so there the mount asks /proc.
        """
        is_now = False
        if not hasattr(fields, "mtime_is_now") and fields.update_atime and fields.update_mtime:
            is_now = attr.st_atime_ns == attr.st_mtime_ns and await sets_times_to_now(ctx.pid)
        now = self._time_ns()
        if getattr(fields, "atime_is_now", is_now):
            attr.st_atime_ns = now
        if getattr(fields, "mtime_is_now", is_now):
            attr.st_mtime_ns = now

    async def _delivered_attributes(self, ino: int) -> EntryAttributes:
        """Answer the helper of `KeptPages` or `ShortReads`, without validity in case it is late."""
        attr = await self._fs.getattr(ino)
        if self._short_reads.exposes_padding(ino, attr.size):
            raise FUSEError(errno.EAGAIN)
        if self._short_reads.expects_setattr(ino):
            # The reply gives the new mtime to pages that may be out of date.
            self._kept.doubt(ino)
            self.cache.invalidator.queue_inode(ino)
        else:
            self._kept.admit_delivery(attr)
        self._short_reads.will_take(ino, attr.size)
        return self._uncached_attributes(attr)

    @fuse_handler
    async def statfs(self, _ctx: FuseCaller, ino: int = ROOT_INO) -> StatvfsData:
        """STATFS, with the quota that applies to an inode; pyfuse3 passes none."""
        await self.cache.lingering.catch_up()
        is_root = ino == ROOT_INO or ino >= HISTORY_INO
        stats = await self._fs.statfs(self.root_directory if is_root else ino)
        found = StatvfsData()
        found.f_bsize = found.f_frsize = BLOCK_SIZE
        total = stats.total or NO_LIMIT
        free = stats.free if stats.total else NO_LIMIT - min(stats.used, NO_LIMIT)
        found.f_blocks = total // BLOCK_SIZE
        found.f_bfree = found.f_bavail = free // BLOCK_SIZE
        found.f_files = stats.inodes + stats.free_inodes
        found.f_ffree = found.f_favail = stats.free_inodes
        found.f_namemax = items.MAX_NAME
        return found

    @fuse_handler
    async def access(self, _ino: int, _mode: int, _ctx: FuseCaller) -> bool:
        """ACCESS; the kernel checks permissions itself (`default_permissions`)."""
        return True

    @fuse_handler
    async def getxattr(self, ino: int, name: bytes, ctx: FuseCaller) -> bytes:
        """GETXATTR, with which an open also reads the ACLs on its path."""
        if name == CAPABILITY:
            self._overdraft.note_capability_check(ino)
            if self.directory_locks.watched:  # Unlike its WRITE, this wait keeps no page locked.
                await self.directory_locks.admit(ctx)
        try:
            value = await self._xattrs.show(ino, name)
            if ino > TOP and name not in (ACCESS, DEFAULT):  # The kernel caches ACLs for all users.
                wanted = READ if name.startswith(b"user.") else REACH
                await self.history_access.require(ino, wanted, ctx)
        except FsError as e:
            await self._note_vanished(e, ino, ctx)
            raise
        return value

    @fuse_handler
    async def listxattr(self, ino: int, ctx: FuseCaller) -> Sequence[bytes]:
        """LISTXATTR. It hides names instead of failing, because `ls -l` would report an error."""
        names = await self._xattrs.names(ino)
        if ino > TOP and names and not await self.history_access.allows(ino, REACH, ctx):
            return [name for name in names if name in (ACCESS, DEFAULT)]
        return names

    async def _admit_acl(self, ino: int, name: bytes, value: bytes) -> None:
        """Called before a mount that cannot set new ACLs stores one."""
        await self._xattrs.admit_acl(ino, name, value)

    @fuse_handler
    async def setxattr(
        self, ino: int, name: bytes, value: bytes, ctx: FuseCaller, flags: int = 0
    ) -> None:
        """SETXATTR; pyfuse3 passes no `flags`, and checks them with a GETXATTR of its own."""
        await self.directory_locks.admit(ctx)
        self._xattrs.require_served(name)
        if name.startswith(b"system.") and not self._xattrs.sets_acls:
            await self._admit_acl(ino, name, value)
        may_lose_set_gid = name == ACCESS and not (
            flags & KEEP_SET_GID or self._capable(ctx, CAP_FSETID)
        )
        groups = self._groups_of(ctx) if may_lose_set_gid else None
        if self._on_target:
            self._on_target(ino)
        self.cache.inode_locked(ino)
        await self._fs.setxattr(ino, name, value, flags & ~KEEP_SET_GID, groups=groups)
        self._privileges.unprivileged.discard(ino)

    @fuse_handler
    async def removexattr(self, ino: int, name: bytes, ctx: FuseCaller) -> None:
        """REMOVEXATTR."""
        await self.directory_locks.admit(ctx)
        self._xattrs.require_served(name)
        if self._on_target:
            self._on_target(ino)
        await self._fs.removexattr(ino, name)
        self._privileges.xattr_removed(ino, name)
