"""FUSE requests to `FileSystem` calls: decode, call, encode.  No rule of the file system is here.

Every handler is wrapped once, in `dfs.fuse.handlers.wrapper`, so that only `FUSEError` can leave it:
anything else would end pyfuse3's main loop and with it the mount.  A cancelled handler answers too,
or its caller would hang in the kernel for ever.

`dfs.fuse.cache.validity` says for how long the kernel may rely on attributes and entries; what other clients
change is invalidated as soon as the watch tells (`dfs.fuse.cache.invalidator`).

It is long because there is a method for each request; what those have to know of one another stands
in modules of its own.
"""

import errno
import logging
import os
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import trio

from dfs.client.data.atimes import AccessTimes
from dfs.client.filesystem import Attr, Caller, FileSystem
from dfs.client.posix.acl import ACCESS, from_mode, grants
from dfs.client.posix.attributes import Misled
from dfs.client.posix.namespace import RENAME_EXCHANGE
from dfs.errors import DfsError, FsError
from dfs.fuse import binding
from dfs.fuse.binding import EntryAttributes, FileInfo, FUSEError, StatvfsData
from dfs.fuse.cache.appends import AppendTracker
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.lingering import LingeringFiles
from dfs.fuse.cache.pins import OpenRetryPins
from dfs.fuse.cache.prefill import PagePrefill
from dfs.fuse.cache.removed import RemovedInodes
from dfs.fuse.cache.replaced import ReplacedDirectories
from dfs.fuse.cache.stale_sizes import StaleSizes
from dfs.fuse.cache.validity import SHORT, CacheValidity, ListingCache
from dfs.fuse.callers import groups_of, sees_every_process
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.parts import Parts
from dfs.fuse.handlers.privileges import CAP_FSETID, PrivilegeDropper, has_capability
from dfs.fuse.handlers.readdir import DirectoryReader
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.handles import OpenInodes
from dfs.fuse.kernel.replies import FORMS
from dfs.fuse.locking.kernel_lock import KernelLocks
from dfs.volume import items

log = logging.getLogger(__name__)

BLOCK_SIZE = 4096  # of statfs
REMOVED = 0  # handle of a directory that was opened after it was removed
NO_LIMIT = 1 << 60  # bytes that statfs shows when nobody knows a limit
EXTEND_WAIT = 1.0  # seconds that an open waits for the kernel to take a larger size
MAPPED_WAIT = 60.0  # seconds that setting a time waits for the dirty pages of a mapping

_ENOSYS = FUSEError(errno.ENOSYS)


class Operations(Parts, binding.Operations):
    """The handlers of one mount; `xattrs`: whether to serve extended attributes.

    Serving them has the kernel ask for `security.capability` before a write: once a second for each
    file, with pyfuse3 before every write(2).  Unserved, it asks once and never again.
    """

    supports_dot_lookup = False
    enable_writeback_cache = False
    enable_acl = False
    brief = False  # whether the kernel must ask again each second, whoever may change something
    locks: KernelLocks | None = None  # None: the kernel keeps those of this mount
    _groups_of = staticmethod(groups_of)
    _capable = staticmethod(has_capability)

    def __init_subclass__(cls) -> None:
        """Wrap what a kind of mount does in another way, too."""
        _wrap(cls)

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        *,
        xattrs: bool = False,
        acls: bool = False,
        atimes: AccessTimes | None = None,
        waits: Callable[[], None] = lambda: None,
        forms: ReplyForms = FORMS,
        open_inodes: OpenInodes | None = None,
    ) -> None:
        """Serve `fs`; `waits` is called whenever a handler begins to wait for something.

        `atimes` keeps access times; without it nothing changes them but who sets them.  `forms` are
        those of the transport.
        """
        super().__init__()
        self._new_attributes = forms.attributes
        self._atimes = atimes
        self.waits = waits
        self._fs = fs
        self.xattrs = xattrs or acls
        self.enable_acl = acls  # the kernel checks access control lists
        # The kernel may keep what is written, sizes and times if nobody else can write.
        self._alone = self.enable_writeback_cache = fs.session.exclusive
        self._invalidator = invalidator
        self.inodes = InodeTable(prune=invalidator.prune)
        self.open_inodes = OpenInodes() if open_inodes is None else open_inodes
        self.validity = CacheValidity(fs.session, invalidator.expire, brief=self.brief)
        self.directories = DirectoryReader(
            *(fs, self.inodes, self._blank(), self._fill, atimes),
            forms=forms,
            validity=self.validity,
            uncached=lambda: self._sizes.names_uncached,
        )
        self.removed = RemovedInodes()
        self._replaced = ReplacedDirectories(fs, self.inodes, self.removed)
        self._inside = self._replaced.inside
        self._sizes = StaleSizes()
        self._mappable: dict[int, int] = {}  # handle that allows a writable mapping -> inode
        self.appends = AppendTracker(fs, self.open_inodes, self._sizes, invalidator)
        self.contention = OpenRetryPins(fs)
        self.lingering = LingeringFiles(fs, self.inodes, invalidator)
        self._inherited_until = 0.0  # when the kernel asks again for what another process told it
        self.push = PagePrefill(fs)
        self._privileges = PrivilegeDropper(
            fs, invalidator, self._capable, self._groups_of, xattrs=self.xattrs
        )
        self._time_ns = fs.session.cluster.clock.time_ns
        # Called with the inode of which a request removes a name or changes an extended attribute.
        self.meant: Callable[[int], None] = lambda _ino: None
        if not self._alone:
            fs.session.on_change(self._changed_elsewhere)
            fs.files.dirty.dropped = invalidator.queue_inode
            self.inodes.displaced = self._displaced

    @property
    def idmappable(self) -> bool:
        """Whether idmapped mounts of this one are allowed; see `dfs.fuse.callers` for the price.

        Setting an access control list clears set-group-ID for a caller who is not known at all.
        """
        return not self.enable_acl or sees_every_process()

    @property
    def sizes(self) -> StaleSizes:
        """The files of which the kernel may have an old size."""
        return self._sizes

    # ------------------------------------------------------------------ encoding

    def _blank(self) -> EntryAttributes:
        """An entry with what all of them have in common."""
        entry: EntryAttributes = self._new_attributes()
        entry.st_blksize = 1 << 17
        return entry

    def _attributes(self, attr: Attr) -> EntryAttributes:
        return self._told(attr.ino, b"", attr)

    def _told(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        entry = self._blank()
        valid = self.validity.for_entry(parent, name, attr.ino)
        if attr.holes and self._fs.files.is_dirty(attr.ino):
            valid = SHORT  # what is no hole is known when it is committed
        entry.entry_timeout = entry.attr_timeout = valid
        return self._fill(entry, attr)

    def _fill(self, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        """Put attributes into a `_blank` entry, or one that was filled before."""
        if self._atimes is not None:
            self._atimes.overlay(attr)
        entry.st_ino = attr.ino
        entry.st_mode = attr.kind << 12 | attr.mode
        entry.st_nlink = attr.nlink
        entry.st_uid = attr.uid
        entry.st_gid = attr.gid
        entry.st_rdev = attr.rdev
        entry.st_size = size = attr.size
        if self.appends:
            self.appends.size_reported(attr.ino, size)
        entry.st_blocks = attr.blocks if attr.holes else (size + 511) >> 9
        if not size and self._alone and self._fs.files.is_open(attr.ino):
            # The kernel may hold data of the file, and shows its own size beside this number.
            # Programs such as `tar --sparse` take a file without blocks for one hole.
            entry.st_blocks = 1
        entry.st_atime_ns = attr.atime
        entry.st_mtime_ns = attr.mtime
        entry.st_ctime_ns = attr.ctime
        return entry

    def _entry(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        """Attributes of an entry; the kernel will hold the inode."""
        key = items.entry_key(parent, self._fs.namespace.cookie(name))
        self.inodes.looked_up(attr.ino, key, name)
        entry = self._told(parent, name, attr)
        if self._sizes.names_uncached and attr.is_file:
            entry.entry_timeout = 0.0
        return entry

    def _absent(self, parent: int, name: bytes) -> EntryAttributes:
        """To the kernel inode 0 means ENOENT."""
        entry = EntryAttributes()
        valid = self.validity.for_entry(parent, name, 0)
        entry.entry_timeout = valid if valid > SHORT else 0.0  # others' new names are seen at once
        entry.attr_timeout = 0.0
        return entry

    def _displaced(self, parent: int, name: bytes) -> None:
        """The table keeps one name of an inode, so a change of this one would not be passed on."""
        if not self._fs.session.alone and self.validity.expires():
            self._invalidator.queue_entry(parent, name)

    def _changed_elsewhere(self, keys: Sequence[bytes] | None) -> None:
        """Another session's commit: have the kernel forget what it knows of these items."""
        inodes, invalidator = self.inodes, self._invalidator
        if keys is None:
            for parent, name in inodes.all_names():
                invalidator.queue_entry(parent, name)
            held = inodes.all()
            for ino in held:
                invalidator.queue_inode(ino)
            self._sizes.changed(*held)
            self.push.forget_all()
            self._privileges.unprivileged.clear()
            return
        for key in keys:
            ino, kind, _ = items.split_key(key)
            if kind == items.ENTRY:
                for name in inodes.names(key):
                    invalidator.queue_entry(ino, name)
            elif kind == items.ORPHAN:
                self.lingering.removed_elsewhere(items.suffix_u64(key))
            elif kind in (items.INODE, items.EXTENT) and ino in inodes:
                invalidator.queue_inode(ino)
                self._sizes.changed(ino)
                self.push.forget(ino)
                self._privileges.unprivileged.discard(ino)

    # ------------------------------------------------------------------ names

    def _note_refusal(self, error: FsError, ctx: Any) -> None:
        """Who is told ESTALE has his path looked up again by the kernel, once and no more."""
        if error.errno == errno.ESTALE:
            self._sizes.expect_retry(ctx.pid)

    async def lookup(self, parent: int, name: bytes, ctx: Any) -> EntryAttributes:
        """LOOKUP."""
        # Who was sent back is told ESTALE if what he finds now is gone before he opens it.
        held = self.contention.active or (self._sizes and self._sizes.expects(ctx.pid))
        find = self.contention.look_up if held else self._fs.find
        change = self._sizes.last_change if held else 0
        try:
            attr = await self._inside(find(parent, name), parent)
            if (
                held
                and attr is not None
                and attr.is_file
                and self._sizes.names_uncached
                and not ctx.pid
            ):
                await self._fs.session.refresh()  # its open will not be sent back
                attr = await self._inside(find(parent, name), parent)
        except FsError as e:
            self._note_refusal(e, ctx)
            raise
        if attr is None:
            if self._sizes:
                self._sizes.looked_up(ctx.pid, 0)
            return self._absent(parent, name)
        if self.directories.listings:
            self.directories.listings.looked_up(parent, name)
        if self._sizes:
            self._sizes.looked_up(ctx.pid, attr.ino, change)
        entry = self._entry(parent, name, attr)
        session = self._fs.session
        if self._fs.files.is_open(attr.ino) and session.locks and not session.alone:
            # The caller's thread may take this answer in late, after the name was invalidated.
            # The next owner of a lock would then find a lock file that has been removed.
            entry.entry_timeout = 0.0
        return entry

    async def forget(self, forgotten: Sequence[tuple[int, int]]) -> None:
        """FORGET and BATCH_FORGET; must not fail."""
        for ino, count in forgotten:
            if self.inodes.forget(ino, count):
                self.removed.forget(ino)
                self.lingering.release(ino)
                self._sizes.evicted(ino)
                self.push.forget(ino)
                self._invalidator.forget(ino)

    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: Any
    ) -> EntryAttributes:
        """MKNOD."""
        work = self._fs.mknod(
            parent, name, mode, rdev, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: Any) -> EntryAttributes:
        """MKDIR."""
        work = self._fs.mkdir(
            parent, name, mode & 0o7777, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    async def symlink(self, parent: int, name: bytes, target: bytes, ctx: Any) -> EntryAttributes:
        """SYMLINK."""
        work = self._fs.symlink(parent, name, target, Caller(ctx.uid, ctx.gid))
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    async def link(self, ino: int, parent: int, name: bytes, _ctx: Any) -> EntryAttributes:
        """LINK."""
        attr = await self._inside(self._fs.link(ino, parent, name), parent)
        self.lingering.release_if_linked(ino)
        return self._entry(parent, name, attr)

    async def readlink(self, ino: int, _ctx: Any) -> bytes:
        """READLINK."""
        if self._atimes is not None:
            self._atimes.record_access(await self._fs.getattr(ino))
        return await self._fs.readlink(ino)

    async def unlink(self, parent: int, name: bytes, _ctx: Any) -> None:
        """UNLINK."""
        ino = self._mean(parent, name) or await self._inherited(parent, name)
        self.lingering.pin(ino)
        try:
            self._remember(await self._inside(self._fs.unlink(parent, name), parent))
        finally:
            self.lingering.release_if_linked(ino)

    async def rmdir(self, parent: int, name: bytes, _ctx: Any) -> None:
        """RMDIR."""
        self._mean(parent, name)
        self._remember(await self._inside(self._fs.rmdir(parent, name), parent))

    def _mean(self, parent: int, name: bytes) -> int:
        """Note which file's name is to go, before anything is done; returns it, 0 if unknown."""
        ino = self.inodes.find(items.entry_key(parent, self._fs.namespace.cookie(name)), name)
        if ino:
            self.meant(ino)
        return ino

    async def _inherited(self, parent: int, name: bytes) -> int:
        """The inode of a name that an earlier process may have given to the kernel, or 0."""
        if not self.inodes.partial:
            return 0
        find = self._fs.namespace.find
        record = await self._fs.session.read(lambda txn: find(txn, parent, name))
        return 0 if record is None else record[1]

    def _umask(self, ctx: Any) -> int:
        """What is left to us of the caller's: with lists the kernel does not apply it."""
        return int(ctx.umask) if self.enable_acl else 0

    def _remember(self, removed: Attr | None) -> None:
        """Keep the attributes of what was removed, as long as the kernel holds the inode."""
        if removed is not None and removed.ino in self.inodes:
            self.removed.add(removed, self._time_ns())

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        ctx: Any,
    ) -> None:
        """RENAME and RENAME2.

        The kernel moves what it believes to be there; others may have changed that.  ESTALE makes
        it look again, once; who was sent back has it done, and the kernel is told afterwards.
        """
        fs, inodes, cookie = self._fs, self.inodes, self._fs.namespace.cookie
        old_key = items.entry_key(parent, cookie(name))
        new_key = items.entry_key(new_parent, cookie(new_name))
        moved, other = inodes.find(old_key, name), inodes.find(new_key, new_name)
        if moved or flags & RENAME_EXCHANGE:  # an exchange can be replayed only if it is traced
            self.meant(moved)
        replaced = None
        if other and not flags:
            with suppress(FsError):  # it is gone already
                replaced = await fs.getattr(other)
        back = bool(self._sizes) and self._sizes.take_retry(ctx.pid, 0)
        known = (0, 0) if back or fs.session.here else (moved, other)
        victim = 0 if flags else other or await self._inherited(new_parent, new_name)
        self.lingering.pin(victim)
        work = fs.rename(parent, name, new_parent, new_name, flags, known)
        try:
            found = await self._inside(work, parent, new_parent)
        except Misled:
            self._sizes.expect_retry(ctx.pid)
            raise
        finally:
            self.lingering.release_if_linked(victim)
        if moved != found[0]:
            self._invalidator.queue_entry(new_parent, new_name)
        if flags & RENAME_EXCHANGE and other != found[1]:
            self._invalidator.queue_entry(parent, name)
        self._remember(replaced)
        if moved:
            inodes.moved(moved, new_key, new_name)
            self.validity.renamed((parent, name), (new_parent, new_name), moved)
        if other and flags & RENAME_EXCHANGE:
            inodes.moved(other, old_key, name)
            self.validity.renamed((new_parent, new_name), (parent, name), other)

    # ------------------------------------------------------------------ attributes

    async def getattr(self, ino: int, ctx: Any, opened: bool = False) -> EntryAttributes:
        """GETATTR; `opened`: of an open file, on the way to which nobody looks again."""
        try:
            attr = await self._replaced.attributes(ino)
        except FsError as e:
            if not opened:
                self._note_refusal(e, ctx)
            raise
        return self._attributes(attr)

    async def setattr(
        self, ino: int, attr: EntryAttributes, fields: Any, fh: Any, ctx: Any
    ) -> EntryAttributes:
        """SETATTR: chmod, chown, truncate, utimens."""
        if self._atimes is not None and fields.update_atime:
            self._atimes.discard(ino)
        if fields.update_mtime and not fields.update_size and ino in self._mappable.values():
            # Pages that were written through a mapping would arrive later and change the time.
            # During a truncation the kernel writes no pages, so this would wait in vain.
            await self._invalidator.write_back(ino, MAPPED_WAIT)
        changes = {
            "mode": stat.S_IMODE(attr.st_mode) if fields.update_mode else None,
            "uid": attr.st_uid if fields.update_uid else None,
            "gid": attr.st_gid if fields.update_gid else None,
            "size": attr.st_size if fields.update_size else None,
            "atime": attr.st_atime_ns if fields.update_atime else None,
            "mtime": attr.st_mtime_ns if fields.update_mtime else None,
            "ctime": attr.st_ctime_ns if fields.update_ctime else None,
        }
        only_chmod = getattr(
            fields, "only_chmod", False
        )  # `dfs.fuse.ids.grouped` has added the group
        try:
            if (fields.update_uid or fields.update_gid) and not only_chmod:
                await self._privileges.drop(ino, ctx, forced=True)
            elif fields.update_size:
                forced = getattr(fields, "kill_privileges", False)  # pyfuse3 has no such field
                await self._privileges.drop(ino, ctx, forced=forced)
            elif not (fields.update_mode or fields.update_atime or fields.update_mtime):
                owner = self._fill(self._blank(), await self._fs.getattr(ino)).st_uid
                await self._privileges.empty_setattr(ino, ctx, owner)
            changed = await self._fs.setattr(ino, **changes, through=fh)
        except FsError as e:
            changed = self.removed.attributes_or_raise(e, ino)
            self.removed.change(changed, changes, self._time_ns())
        if fields.update_mode:
            self._privileges.unprivileged.discard(ino)
        return self._attributes(changed)

    async def statfs(self, _ctx: Any) -> StatvfsData:
        """STATFS."""
        await self.lingering.catch_up()
        stats = await self._fs.statfs()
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

    async def access(self, _ino: int, _mode: int, _ctx: Any) -> bool:
        """ACCESS; the kernel checks permissions itself (`default_permissions`)."""
        return True

    async def getxattr(self, ino: int, name: bytes, _ctx: Any) -> bytes:
        """GETXATTR."""
        if not self.xattrs:
            raise _ENOSYS
        return await self._fs.getxattr(ino, name)

    async def listxattr(self, ino: int, _ctx: Any) -> Sequence[bytes]:
        """LISTXATTR."""
        if not self.xattrs:
            raise _ENOSYS
        return await self._fs.listxattr(ino)

    async def setxattr(self, ino: int, name: bytes, value: bytes, ctx: Any, flags: int = 0) -> None:
        """SETXATTR; pyfuse3 passes no `flags`, and checks them with a GETXATTR of its own."""
        if not self.xattrs:
            raise _ENOSYS
        if name.startswith(b"system.") and not self.enable_acl:
            # A list that is kept and that nobody enforces would be a hole.
            raise FUSEError(errno.EOPNOTSUPP)
        limited = name == ACCESS and not self._capable(ctx, CAP_FSETID)
        groups = self._groups_of(ctx) if limited else None
        self.meant(ino)
        await self._fs.setxattr(ino, name, value, flags, groups=groups)
        self._privileges.unprivileged.discard(ino)

    async def removexattr(self, ino: int, name: bytes, _ctx: Any) -> None:
        """REMOVEXATTR."""
        if not self.xattrs:
            raise _ENOSYS
        self.meant(ino)
        await self._fs.removexattr(ino, name)
        self._privileges.xattr_removed(ino, name)

    # ------------------------------------------------------------------ files

    async def open(self, ino: int, flags: int, ctx: Any) -> FileInfo:
        """OPEN; O_TRUNC arrives here.  ESTALE makes the kernel look the name up again, once."""
        mode = flags & os.O_ACCMODE
        if self.inodes.partial and trio.current_time() < self._inherited_until:
            self._doubt(ino)
        refreshed = back = False
        if self._sizes:
            refreshed = self._sizes.has_looked_up(ctx.pid, ino)  # by the open that sent him back
            back = self._sizes.take_retry(ctx.pid, ino)
        try:
            if flags & os.O_TRUNC:
                if not refreshed:  # another mount may just have set the bits
                    await self._fs.session.refresh()
                    refreshed = True
                if ino in self._sizes and not back:  # it may have lost this name
                    raise self._send_back(ctx, ino)
                await self._privileges.drop(ino, ctx)
            handle = await self._fs.open(
                ino,
                # To write a part of a page the kernel reads the page first.
                readable=mode != os.O_WRONLY or self._alone,
                writable=mode != os.O_RDONLY,
                truncate=bool(flags & os.O_TRUNC),
                refreshed=refreshed,
            )
        except FsError as e:
            if e.errno == errno.ESTALE:
                self.contention.open_failed()
                if await self.contention.name_is_gone(ino):
                    raise FUSEError(errno.ENOENT) from None
                self._sizes.expect_retry(ctx.pid)
            raise
        # What others changed was queued for invalidation while the open brought the view up to
        # date; the kernel must have dropped its pages and have the size before it goes on:
        # close-to-open.
        current = True
        if ino in self._sizes:
            current = await self._invalidator.wait_current(ino)
            if flags & os.O_TRUNC:
                self._sizes.forget(ino)  # to the kernel it is empty from now on
            elif not back:
                await self._fs.release(handle)
                raise self._send_back(ctx, ino)
            else:  # it was changed again, or the caller came without a lookup
                self._sizes.behind.add(ino)
                with suppress(FsError):  # the handle is open, even if the file is gone meanwhile
                    if size := (await self._fs.getattr(ino)).size:
                        self.appends.size_reported(ino, size)
                        # The kernel sets the size, then waits for the last page.  The READ of that
                        # page may get no worker while all of them are waiting here.
                        with trio.move_on_after(EXTEND_WAIT):
                            await self._invalidator.extend(ino, size)
        self._opened(handle, ino, flags)
        if self._atimes is not None and mode == os.O_RDONLY and not flags & os.O_NOATIME:
            # Reads of pages that the kernel has do not arrive here, so this counts as one.
            with suppress(FsError):  # the handle is open, even if the file is gone meanwhile
                if self._atimes.record_access(await self._fs.getattr(ino)):
                    self._invalidator.expire_attributes(ino)
        if self._alone and mode != os.O_RDONLY:
            with suppress(FsError):  # the handle is open whatever this finds
                if not (await self._fs.getattr(ino)).size:
                    self._invalidator.expire_attributes(
                        ino
                    )  # the kernel may have `st_blocks` 0 cached
        direct = mode == os.O_RDONLY and self.appends.contested(ino)
        if mode == os.O_RDONLY and current and not direct:
            self.push.opened(ino, handle, self.contention.pin_count(ino))
        return FileInfo(fh=handle, keep_cache=current, direct_io=direct)

    def _send_back(self, ctx: Any, ino: int) -> FUSEError:
        """The answer that makes the kernel look up a file again that another client has changed."""
        self._sizes.expect_retry(ctx.pid)  # the name may lead to another one by now
        self._sizes.expect_reopen(ctx.pid, ino)
        return FUSEError(errno.ESTALE)

    def _opened(self, handle: int, ino: int, flags: int) -> None:
        self.open_inodes.opened(handle, ino, flags)
        if self._alone:
            return
        if flags & os.O_APPEND:
            self.appends.opened(handle, ino)
        if flags & os.O_ACCMODE == os.O_RDWR:
            self._mappable[handle] = ino

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[FileInfo, EntryAttributes]:
        """CREATE: make and open.

        Another client may have made it since the kernel found nothing.  What it is and whether this
        caller may open it is for the kernel to check: ESTALE makes it look again.  It does that
        once, so who was sent back before has it done here.
        """
        back = bool(self._sizes) and self._sizes.take_retry(ctx.pid, 0)
        while True:
            work = self._fs.create(
                *(parent, name, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid)),
                umask=self._umask(ctx),
            )
            try:
                attr, handle = await self._inside(work, parent)
            except FsError as e:
                if e.errno != errno.EEXIST or flags & os.O_EXCL:
                    raise
            else:
                self._opened(handle, attr.ino, flags)
                return FileInfo(fh=handle, keep_cache=True), self._entry(parent, name, attr)
            self.contention.open_failed()
            await self._fs.session.refresh()
            found = await self.contention.look_up(parent, name) if back else None
            self._sizes.expect_retry(ctx.pid)
            if not back or (found is not None and not self._may_open(found, flags, ctx)):
                raise FUSEError(errno.ESTALE)
            if found is not None:
                if not ctx.pid:
                    self._sizes.looked_up(0, found.ino)
                info = await Operations.open(self, found.ino, flags, ctx)
                found = await self._replaced.attributes(found.ino)
                return info, self._entry(parent, name, found)

    def _may_open(self, attr: Attr, flags: int, ctx: Any) -> bool:
        """Whether a caller may certainly open something; where lists decide nobody knows.

        Nor are all groups of a caller known here, so the bits must allow it with and without the
        file's.
        """
        if not attr.is_file or self.enable_acl:
            return False
        wanted = {os.O_RDONLY: 4, os.O_WRONLY: 2}.get(flags & os.O_ACCMODE, 6)
        if flags & os.O_TRUNC:
            wanted |= 2
        owner = attr.uid, attr.gid
        groups = {attr.gid} if attr.gid in self._groups_of(ctx) else {attr.gid, ctx.gid}
        bits = from_mode(attr.mode)
        return not ctx.uid or all(grants(bits, owner, (ctx.uid, gid), wanted) for gid in groups)

    async def read(self, fh: int, offset: int, size: int) -> Any:
        """READ."""
        return await self._fs.read(fh, offset, size)

    async def write(
        self, fh: int, offset: int, data: bytes, ctx: Any = None, kill_privileges: bool = False
    ) -> int:
        """WRITE; `ctx` is None with pyfuse3, and for pages that the kernel writes back."""
        if (ino := self.open_inodes.inode(fh)) not in self._privileges.unprivileged:
            await self._privileges.before_write(ino, ctx, forced=kill_privileges)
        if self.appends:
            return await self.appends.write(fh, offset, data)
        return await self._fs.write(fh, offset, data)

    async def flush(self, fh: int) -> None:
        """FLUSH: close(2) of one descriptor.

        Who has the volume alone is spared it: the kernel writes what it keeps, says what goes wrong
        with that, and RELEASE commits it.
        """
        if self._alone:
            raise _ENOSYS
        await self._fs.flush(fh)
        if self.appends:
            await self.appends.drop_misplaced_pages(fh)

    def fsync_soon(self, fh: int, then: Callable[[bool], None]) -> bool:
        """`fsync` without a task that waits, see `FileSystem.fsync_with_callback`; raises nothing."""

        def settled(done: bool) -> None:
            then(done and not self.appends.has_misplaced_pages(fh))

        try:
            return self._fs.fsync_with_callback(fh, settled)
        except DfsError:
            return False  # `fsync` meets it again

    async def fsync(self, fh: int, _datasync: bool) -> None:
        """FSYNC."""
        await self._fs.fsync(fh)
        if self.appends:
            await self.appends.drop_misplaced_pages(fh)

    async def release(self, fh: int) -> None:
        """RELEASE: the last descriptor is closed."""
        self.appends.released(fh)
        self._mappable.pop(fh, None)
        self._privileges.released(self.open_inodes.inode(fh))
        self.open_inodes.released(fh)
        await self._fs.release(fh)

    # ------------------------------------------------------------------ directories

    async def opendir(self, ino: int, _ctx: Any) -> int:
        """OPENDIR."""
        try:
            handle = await self._inside(self._fs.opendir(ino), ino)
        except FsError as e:
            if e.errno != errno.ENOENT or ino not in self.removed:
                raise
            return REMOVED  # a working directory, say; the kernel itself lists it as empty
        return self.open_inodes.opened(handle, ino, os.O_DIRECTORY)

    def keeps(self, handle: int) -> ListingCache:
        """What the kernel may do about listings of a directory that was opened just now."""
        if self._atimes is not None or handle == REMOVED:
            return ListingCache.NOTHING
        return self.validity.listing_cache(self.open_inodes.inode(handle))

    def succeed(self) -> None:
        """Another process served the kernel before, and nobody may have since then."""
        self.inodes.partial = True
        self._inherited_until = trio.current_time() + 2 * SHORT

    def reopened(self, handle: int, ino: int, flags: int) -> None:
        """That process gave this handle to the kernel."""
        self._opened(handle, ino, flags)
        if not flags & os.O_DIRECTORY:
            self._doubt(ino)

    def expect(self, threads: Iterable[int], gone: Callable[[int, bool], None]) -> None:
        """Another process has sent these threads back; `gone`: told of those that we send back."""
        self._sizes.on_retry = gone
        for thread in threads:
            self._sizes.trust(thread)

    async def made_before(self, parent: int, name: bytes, ino: int) -> EntryAttributes:
        """The entry that another process made, and told nobody of; the name may be another's."""
        entry = self._entry(parent, name, await self._fs.getattr(ino))
        entry.entry_timeout = 0.0
        return entry

    def has_looked(self, ctx: Any) -> None:
        """Whoever opens something next is not to be sent back to look again."""
        self._sizes.trust(ctx.pid)

    def _doubt(self, ino: int) -> None:
        """Others may have changed what the kernel has of a file, while no process served it."""
        if not self._alone and ino not in self._sizes:
            self._invalidator.queue_inode(ino)
            self._sizes.changed(ino)

    async def readdir(self, fh: int, start: int, token: Any) -> None:
        """READDIRPLUS, from the cookie `start` until the kernel's buffer is full."""
        with self.validity.filling():
            await self.directories.read(fh, self.open_inodes.inode(fh), start, token)

    async def fsyncdir(self, fh: int, _datasync: bool) -> None:
        """FSYNCDIR."""
        if fh != REMOVED:  # which has nothing left to sync
            await self._fs.fsyncdir(fh)

    async def releasedir(self, fh: int) -> None:
        """RELEASEDIR."""
        if fh == REMOVED:
            return
        self.open_inodes.released(fh)
        self.directories.listings.end(fh)
        await self._fs.releasedir(fh)


NOT_HANDLERS = ("forget", "fsync_soon", "keeps", "reopened", "succeed", "expect", "has_looked")
HANDLERS = tuple(
    name
    for name, value in (*vars(Operations).items(), *vars(Parts).items())
    if not name.startswith("_") and callable(value) and name not in NOT_HANDLERS
)


def _wrap(kind: type[Operations]) -> None:
    for name in vars(kind).keys() & set(HANDLERS):
        setattr(kind, name, fuse_handler(getattr(kind, name)))


_wrap(Operations)
