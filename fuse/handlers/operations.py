"""The handlers of FUSE requests, each of which calls `FileSystem` and builds the reply.

The rules of the file system are in the client library, and the state of the kernel's caches is in
`dfs.fuse.cache`. Both transports call these handlers, with pyfuse3's signatures.

After ESTALE, the kernel resolves the path again and repeats the request, but only once. The
handlers use that to refresh stale names and sizes, and must never answer such a *retry* with a
second ESTALE.

`ctx.pid` is the calling thread, or 0 for a caller outside the mount's PID namespace. `TOP`, which
equals `HISTORY_INO`, is the inode of `.snapshots`, and all higher numbers are inodes below it. To
*pin* a file is to keep it alive as if it were open, even if it loses its last name.
"""

import errno
import os
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, TypedDict

import trio

from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.data.atimes import AccessTimes
from dfs.client.filesystem import Attr, Caller, FileSystem
from dfs.client.history.access import REACH, READ, SEARCH
from dfs.client.history.browsing import TOP
from dfs.client.posix.acl import ACCESS, DEFAULT, from_mode, grants
from dfs.client.posix.attributes import fs_error, get_attr
from dfs.client.posix.namespace import RENAME_EXCHANGE, RENAME_NOREPLACE, RENAME_WHITEOUT
from dfs.client.posix.permissions import FilePermissions
from dfs.client.posix.privileges import CAPABILITY
from dfs.errors import DfsError, FsError
from dfs.fuse import binding
from dfs.fuse.binding import EntryAttributes, FileInfo, FUSEError, StatvfsData
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.failed_lookups import LOOKUP_FAILURES
from dfs.fuse.cache.inodes import Name
from dfs.fuse.cache.pages.kept_pages import is_delivery
from dfs.fuse.cache.permission_checks import is_making_name
from dfs.fuse.cache.validity import SHORT, ListingCache
from dfs.fuse.callers import FuseCaller, groups_of
from dfs.fuse.credentials import CallerCredentials, credentials_of
from dfs.fuse.forms import ReplyForms, SetattrSelection
from dfs.fuse.handlers.blocks import extra_blocks, fetch_extra_blocks
from dfs.fuse.handlers.file_handles import DOTS, find_by_handle
from dfs.fuse.handlers.history_access import HistoryAccess
from dfs.fuse.handlers.idle_commits import IdleCommits
from dfs.fuse.handlers.overdraft import OverdraftLimit
from dfs.fuse.handlers.privileges import CAP_FSETID, PrivilegeDropper, has_capability
from dfs.fuse.handlers.readdir import DirectoryReader
from dfs.fuse.handlers.repeated_reads import RepeatedReads
from dfs.fuse.handlers.wrapper import fuse_handler
from dfs.fuse.handlers.xattrs import MountXattrs
from dfs.fuse.killed_callers import KilledCallers
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.mount_locks import MountLocks
from dfs.fuse.locking.reader_guard import DatabaseReaderGuard
from dfs.fuse.locking.writer_guard import DatabaseWriterGuard
from dfs.fuse.processes.visitor import is_visitor
from dfs.fuse.upload_waits import move_on_unless_uploading
from dfs.volume import items

BLOCK_SIZE = 4096  # of statfs
REMOVED = 0  # handle of a directory that was opened after it was removed
NO_LIMIT = 1 << 60  # bytes that statfs shows if no limit is known
KEEP_SIZE, PUNCH_HOLE, ZERO_RANGE = 1, 2, 16  # of fallocate(2)
SEEK_WAIT = 1.0  # seconds that a search for data or holes waits for the kernel's dirty pages
SYNC_WAIT = 30.0  # seconds that SYNCFS may stall, because a `sync` of the machine waits for it
EXEC = 0o40  # in the flags of an open(2) that the kernel does to run a program (__FMODE_EXEC)
KEEP_SET_GID = 1 << 16  # in the flags of `setxattr`: the kernel lets the caller keep that bit

_ENOSYS = FUSEError(errno.ENOSYS)


def _sets_only_times(fields: SetattrSelection) -> bool:
    return not (fields.update_mode or fields.update_uid or fields.update_gid or fields.update_size)


class HandlerOptions(TypedDict, total=False):
    """The keyword arguments that the subclasses of `Operations` pass on."""

    locks: MountLocks | None
    claims: DatabaseClaims | None
    xattrs: bool
    acls: bool
    enforce_acls: bool
    atimes: AccessTimes | None
    on_target: Callable[[int], None] | None


class Operations(binding.Operations):
    """The request handlers of one mount; `dfs.fuse.ids` has subclasses that translate IDs."""

    root_directory: int = ROOT_INO  # the volume's inode that is mounted
    supports_dot_lookup = True  # see `dfs.fuse.handlers.file_handles`
    idmappable = True  # the kernel may create idmapped mounts of this one; see `dfs.fuse.callers`
    _groups_of = staticmethod(groups_of)
    _capable = staticmethod(has_capability)

    def __init__(
        self,
        fs: FileSystem,
        cache: KernelCache,
        forms: ReplyForms,
        *,
        locks: MountLocks | None = None,
        claims: DatabaseClaims | None = None,
        xattrs: bool = False,
        acls: bool = False,
        enforce_acls: bool = False,
        atimes: AccessTimes | None = None,
        on_target: Callable[[int], None] | None = None,
    ) -> None:
        """Serve `fs`; `forms` comes from the transport.

        `xattrs` serves extended attributes, and `acls` also lets programs set ACLs. Every mount
        passes `enforce_acls`, unless an older release has started it without ACLs.

        Without `locks`, the kernel manages the locks of this mount. Without `atimes`, reads do not
        change access times. `on_target` is called, before anything changes, with the inode of which
        a request removes a name or changes an extended attribute; `--survive` logs that inode.
        It is 0 if this process has not looked the name up.

        With `claims`, the mount locks databases on behalf of SQLite and LMDB.
        """
        super().__init__()
        self._fs = fs
        self.cache = cache
        self.locks = locks
        self.claims = claims
        self._reader_guard: DatabaseReaderGuard | None = None
        self._writer_guard: DatabaseWriterGuard | None = None
        if claims is not None and fs.read_only:
            self._reader_guard = DatabaseReaderGuard(fs, claims, receives_locks=locks is not None)
        elif claims is not None:
            self._writer_guard = DatabaseWriterGuard(fs, claims)
        self.killed_callers = KilledCallers(fs.outages.is_waiting) if fs.session.hard else None
        self.idle_commits = IdleCommits(fs)
        self._start_predicted_commits = fs.files.writeback.start_predicted_commits
        self.enable_acl = enforce_acls or acls  # the name that pyfuse3 reads
        self._xattrs = MountXattrs(fs, cache, xattrs or acls, self.enable_acl, sets_acls=acls)
        self._exclusive = fs.session.exclusive
        # The kernel may own written data, sizes and times if no other client can write.
        self.enable_writeback_cache = fs.session.exclusive and fs.kernel_times
        self._new_attributes = forms.attributes
        self._atimes = atimes
        self._on_target = on_target
        self._inside = cache.replaced.inside  # turns ENOENT in a replaced directory into ESTALE
        self._sizes = cache.sizes  # true while a retry is expected; `in` tests for a stale size
        self._appends = cache.appends  # true while it tracks a handle
        self._kept = cache.kept
        self._short_reads = cache.short_reads
        self._races = cache.rename_races
        self._failed_lookups = cache.failed_lookups
        self._direct_reads = cache.direct_reads
        self._direct_writes = cache.direct_writes
        self._directories = DirectoryReader(
            fs, cache, forms, self._blank(), self._fill, atimes, self._reader_guard
        )
        self._privileges = PrivilegeDropper(
            fs, cache.invalidator, self._capable, self._groups_of, xattrs=self.xattrs
        )
        self._overdraft = OverdraftLimit(fs, cache.invalidator, cache.is_mappable)
        self._repeated_reads = RepeatedReads(fs, cache.open_inodes.inode)
        self._time_ns = fs.session.cluster.clock.time_ns
        self.history_access = HistoryAccess(fs, cache.inodes, self._credentials, self._shown)

    def after_reply(self) -> None:
        """Start or schedule commits; the transport calls this after each reply."""
        self._start_predicted_commits()
        self.idle_commits.after_reply()

    def awaits_peer(self) -> bool:
        """Return whether a request waits for another mount, a helper, the cluster or space."""
        fs = self._fs
        return (
            fs.session.awaits_holder
            or fs.outages.is_waiting()
            or self.cache.outdated.awaits_helper
            or self._short_reads.awaits_helper
        )

    @property
    def xattrs(self) -> bool:
        """Whether the mount serves extended attributes besides ACLs."""
        return self._xattrs.serves_all

    @xattrs.setter
    def xattrs(self, served: bool) -> None:
        self._xattrs.serves_all = served

    @property
    def reports_targets(self) -> bool:
        """Whether every request that removes a name first calls `on_target`."""
        return self._on_target is not None

    def _credentials(self, ctx: FuseCaller) -> CallerCredentials:
        """Return the credentials with which a request is checked."""
        return credentials_of(ctx)

    # ------------------------------------------------------------------ encoding

    def _shown(self, permissions: FilePermissions) -> FilePermissions:
        """Return stored permissions as `_fill` and `getxattr` show them to the kernel."""
        return permissions

    def _blank(self) -> EntryAttributes:
        """Return a new attribute object with the fields that are the same for all inodes."""
        entry: EntryAttributes = self._new_attributes()
        entry.st_blksize = 1 << 17
        return entry

    def _attributes(self, attr: Attr) -> EntryAttributes:
        return self._with_validity(attr.ino, b"", attr)

    def _uncached_attributes(self, attr: Attr) -> EntryAttributes:
        entry = self._blank()
        entry.entry_timeout = entry.attr_timeout = 0.0
        return self._fill(entry, attr)

    def _with_validity(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        entry = self._blank()
        valid = self.cache.validity.for_entry(parent, name, attr.ino)
        if attr.holes and self._fs.files.is_dirty(attr.ino):
            valid = min(valid, SHORT)  # the block count is final only after the commit
        entry.entry_timeout = entry.attr_timeout = valid
        if attr.kind != items.DIR:
            # SQLite would remove the log of a database that only seems to be empty.
            may_lag = attr.size or not self._writer_guard
            if not valid and may_lag and attr.ino not in self._direct_reads.files:
                entry.attr_timeout = self.cache.validity.for_open_file(attr.ino)
        elif self._fs.session.oplocks.is_shared(attr.ino):
            entry.attr_timeout = 0.0  # The lease protects its name, but not its size and times.
        elif self._races.forbids_caching(attr.ino):
            entry.attr_timeout = 0.0
        if self.enable_writeback_cache and attr.is_file and self._overdraft.is_reached:
            entry.attr_timeout = 0.0
        return self._fill(entry, attr)

    def _fill(self, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        """Copy attributes into a `_blank` or reused entry; subclasses translate IDs here."""
        if self._atimes is not None:
            self._atimes.overlay(attr)
        self.cache.outdated.reported(attr)
        if attr.ino in self._kept.files:
            self._kept.before_reply(attr)
        entry.st_ino = attr.ino
        entry.st_mode = attr.kind << 12 | attr.mode
        entry.st_nlink = attr.nlink if attr.nlink < 1 << 32 else 1  # as ext4 says "too many"
        entry.st_uid = attr.uid
        entry.st_gid = attr.gid
        entry.st_rdev = attr.rdev
        entry.st_size = size = attr.size
        if attr.ino in self._short_reads.files:
            self._short_reads.before_reply(attr.ino, size)
        if self._appends:
            self._appends.size_reported(attr.ino, size)
        entry.st_blocks = attr.blocks if attr.holes else (size + 511) >> 9
        if not size and self.enable_writeback_cache and self._fs.files.is_open(attr.ino):
            # The kernel may hold data of the file, and shows its own size beside this number.
            # Programs such as `tar --sparse` take a file without blocks for one hole.
            entry.st_blocks = 1
        if attr.has_xattrs:
            extra = extra_blocks(self._fs.session, attr)
            entry.st_blocks += extra or 0
            if extra is None:  # The kernel's GETATTR can wait for the rest.
                entry.attr_timeout = 0.0
        entry.st_atime_ns = attr.atime
        entry.st_mtime_ns = attr.mtime
        entry.st_ctime_ns = attr.ctime
        return entry

    def _entry(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        """Return the reply that gives the kernel a reference to an inode, and count it."""
        key = items.entry_key(parent, self._fs.namespace.cookie(name))
        self.cache.inodes.looked_up(attr.ino, key, name)
        entry = self._with_validity(parent, name, attr)
        if parent > TOP or (self._sizes.names_uncached and attr.is_file):  # see `HistoryAccess`
            entry.entry_timeout = 0.0
        if self._reader_guard and self._reader_guard.watches(name):
            entry.entry_timeout = 0.0
        return entry

    def _uncached_entry(self, parent: int, name: bytes, attr: Attr) -> EntryAttributes:
        """Return an `_entry` for a name that may refer to another inode by now."""
        entry = self._entry(parent, name, attr)
        entry.entry_timeout = 0.0
        return entry

    def _failed_entry(
        self, parent: int, name: bytes, ctx: FuseCaller, error: BaseException
    ) -> EntryAttributes:
        """Return the reply to a failed LOOKUP, or raise; see `dfs.fuse.cache.failed_lookups`."""
        attr = self._failed_lookups.defer(ctx.pid if ctx is not None else 0, parent, name, error)
        entry = self._uncached_entry(parent, name, attr)
        entry.attr_timeout = 0.0
        return entry

    def _absent(self, parent: int, name: bytes) -> EntryAttributes:
        """Return the reply for a name that does not exist, which is inode 0."""
        entry = EntryAttributes()
        valid = 0.0 if parent > TOP else self.cache.validity.for_entry(parent, name, 0)
        entry.entry_timeout = valid if valid > SHORT else 0.0  # new names appear at once
        entry.attr_timeout = 0.0
        return entry

    # ------------------------------------------------------------------ names

    def _note_estale(self, error: FsError, ctx: FuseCaller) -> None:
        if error.errno == errno.ESTALE:
            self._sizes.expect_retry(ctx.pid)

    @fuse_handler
    async def lookup(self, parent: int, name: bytes, ctx: FuseCaller) -> EntryAttributes:
        """LOOKUP."""
        if name in DOTS:
            return await self._by_handle(parent, name)
        if self._failed_lookups.deferred and ctx is not None:
            self._failed_lookups.raise_repeated(ctx.pid, parent, name)
        if self._reader_guard and parent < TOP and self._reader_guard.watches(name):
            await self._reader_guard.before_lookup(parent, name, ctx.pid)
        # Pin the file for a retry, which would get a second ESTALE if it were removed before OPEN.
        pin = self.cache.pins.active or (self._sizes and self._sizes.expects(ctx.pid))
        find = self.cache.pins.look_up if pin else self._fs.find
        change = self._sizes.last_change if pin else 0
        may_race = ctx is not None and self._races.are_possible(parent)
        try:
            if parent > TOP:
                await self.history_access.require(parent, SEARCH, ctx)
            if self._writer_guard and parent < TOP:
                await self._inside(self._writer_guard.before_lookup(parent, name), parent)
            with self.cache.walks.through(parent):
                attr = await self._inside(find(parent, name), parent)
            session = self._fs.session
            if attr is None and parent < HISTORY_INO and not session.rights(parent).current:
                await self.cache.replaced.check_absent(parent, name, ctx)
                if session.rights(parent).current:  # A new lease would cache the old answer.
                    attr = await self._inside(find(parent, name), parent)
            # Another client may have renamed the inode between the two lookups of a rename here
            # (`dfs.fuse.cache.rename_races`). Settling that may wait, so the lookup is repeated,
            # and is checked again if it finds another inode.
            while may_race and (rival := self._races.rival_name(ctx.pid, (parent, name), attr)):
                assert attr is not None  # noqa: S101 - an absent name has no rival
                if former := await self._settle_race(ctx.pid, (parent, name), attr, rival):
                    return self._uncached_entry(parent, name, former)
                settled = attr.ino
                with self.cache.walks.through(parent):
                    attr = await self._inside(find(parent, name), parent)
                may_race = attr is None or attr.ino != settled
        except LOOKUP_FAILURES as e:
            if isinstance(e, FsError):
                if e.errno == errno.ESTALE and is_making_name(ctx.pid):
                    # The directory was replaced, but the kernel would not retry. If it is also
                    # gone, the request that makes the name gets an ESTALE that does cause a retry.
                    raise FUSEError(errno.ENOENT) from None
                self._note_estale(e, ctx)
            return self._failed_entry(parent, name, ctx, e)
        if attr is None:
            if self._sizes:
                self._sizes.looked_up(ctx.pid, 0)
            return self._absent(parent, name)
        if (
            attr.is_dir
            and ctx is not None
            and self.cache.outdated.found_directory(ctx.pid, parent, attr.ino)
        ):
            self._races.stop_caching(parent)
        if self._directories.listings:
            self._directories.listings.looked_up(parent, name)
        if self._sizes:
            self._sizes.looked_up(ctx.pid, attr.ino, change)
        if attr.ino in self._sizes and not self.cache.invalidator.is_current(attr.ino):
            # The kernel ignores this reply if another thread applies an older one first.
            self.cache.invalidator.expire_attributes(attr.ino)
        return self._entry(parent, name, attr)

    async def _settle_race(self, thread: int, place: Name, attr: Attr, rival: Name) -> Attr | None:
        """`RenameRaces.settle`. Its ESTALE uses up the retry, which the kernel must not fail."""
        try:
            return await self._races.settle(thread, place, attr, rival)
        except FUSEError as e:
            if e.errno == errno.ESTALE and attr.is_dir:
                self.cache.outdated.found_directory(thread, place[0], attr.ino)
            raise

    async def _by_handle(self, ino: int, dots: bytes) -> EntryAttributes:
        """Return and count an inode that the kernel gets without a name."""
        inodes = self.cache.inodes
        parent, attr = await find_by_handle(self._fs, inodes.root, ino, dots)
        inodes.found_without_name(attr.ino, parent)
        return self._attributes(attr)

    async def forget(self, forgotten: Sequence[tuple[int, int]]) -> None:
        """FORGET and BATCH_FORGET; must not fail."""
        for ino, count in forgotten:
            if self.cache.inodes.forget(ino, count):
                self.cache.evicted(ino)

    @fuse_handler
    async def mknod(
        self, parent: int, name: bytes, mode: int, rdev: int, ctx: FuseCaller
    ) -> EntryAttributes:
        """MKNOD."""
        work = self._fs.mknod(
            parent, name, mode, rdev, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def mkdir(self, parent: int, name: bytes, mode: int, ctx: FuseCaller) -> EntryAttributes:
        """MKDIR."""
        work = self._fs.mkdir(
            parent, name, mode & 0o7777, Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def symlink(
        self, parent: int, name: bytes, target: bytes, ctx: FuseCaller
    ) -> EntryAttributes:
        """SYMLINK."""
        work = self._fs.symlink(parent, name, target, Caller(ctx.uid, ctx.gid))
        attr = await self._inside(work, parent)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def link(self, ino: int, parent: int, name: bytes, _ctx: FuseCaller) -> EntryAttributes:
        """LINK."""
        await self.cache.dirty_pages.before_link(ino)
        attr = await self._inside(self._fs.link(ino, parent, name), parent)
        self.cache.lingering.release_if_linked(ino)
        return self._entry(parent, name, attr)

    @fuse_handler
    async def replayed_entry(self, parent: int, name: bytes, ino: int) -> EntryAttributes:
        """Return the entry for an inode that a previous process created but did not report.

        The kernel may not cache the name, because it may refer to another inode by now.
        """
        return self._uncached_entry(parent, name, await self._fs.getattr(ino))

    @fuse_handler
    async def readlink(self, ino: int, ctx: FuseCaller) -> bytes:
        """READLINK."""
        try:
            if ino > TOP:
                await self.history_access.require(ino, REACH, ctx)
            if self._atimes is not None:
                self._atimes.record_access(await self._fs.getattr(ino))
            return await self._fs.readlink(ino)
        except FsError as e:
            self._note_estale(e, ctx)
            raise

    @fuse_handler
    async def unlink(self, parent: int, name: bytes, _ctx: FuseCaller) -> None:
        """UNLINK."""
        ino = self._note_target(parent, name) or await self.cache.find_inherited(parent, name)
        self.cache.lingering.pin(ino)
        try:
            if self._writer_guard and parent < TOP:
                work = self._writer_guard.unlink(parent, name)
            else:
                work = self._fs.unlink(parent, name)
            self._keep_removed(await self._inside(work, parent))
        finally:
            self.cache.lingering.release_if_linked(ino)

    @fuse_handler
    async def rmdir(self, parent: int, name: bytes, _ctx: FuseCaller) -> None:
        """RMDIR."""
        self._note_target(parent, name)
        self._keep_removed(await self._inside(self._fs.rmdir(parent, name), parent))

    def _note_target(self, parent: int, name: bytes) -> int:
        """Report the inode whose name is about to be removed, and return it; 0 if unknown."""
        ino = self.cache.inodes.find(items.entry_key(parent, self._fs.namespace.cookie(name)), name)
        if self._on_target:
            self._on_target(ino)
        return ino

    def _umask(self, ctx: FuseCaller) -> int:
        """Return the umask that remains to be applied; without ACLs the kernel has applied it."""
        return int(ctx.umask) if self.enable_acl else 0

    def _creator(self, ctx: FuseCaller) -> Caller:
        """Return the owner of a whiteout, with the volume's IDs."""
        return Caller(ctx.uid, ctx.gid)

    def _keep_removed(self, removed: Attr | None) -> None:
        """Keep the attributes of what was removed, as long as the kernel holds the inode."""
        if removed is not None and removed.ino in self.cache.inodes:
            self.cache.removed.add(removed, self._time_ns())

    @fuse_handler
    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        ctx: FuseCaller,
    ) -> None:
        """RENAME and RENAME2.

        The kernel moves the inodes that it has cached for the names, which another client may have
        changed. The first attempt then gets ESTALE. A retry is always carried out, and the names
        are invalidated afterwards.
        """
        fs = self._fs
        inodes = self.cache.inodes
        cookie = self._fs.namespace.cookie
        await self.cache.dirty_pages.before_rename(parent, name)
        if flags & RENAME_EXCHANGE:
            await self.cache.dirty_pages.before_rename(new_parent, new_name)
        whiteout = None
        if flags & RENAME_WHITEOUT:  # first, because `on_target` traces the next commit
            whiteout = await fs.session.allocate_ino(), self._creator(ctx)
        replaces = not flags & (RENAME_NOREPLACE | RENAME_EXCHANGE)
        old_key = items.entry_key(parent, cookie(name))
        new_key = items.entry_key(new_parent, cookie(new_name))
        # The inodes that the kernel has under the two names, or 0 if the table has none.
        moved = inodes.find(old_key, name)
        other = inodes.find(new_key, new_name)
        if self._on_target:
            self._on_target(moved)
        replaced = None
        if other and replaces:
            with suppress(FsError):  # it is gone already
                replaced = await fs.getattr(other)
        is_retry = bool(self._sizes) and self._sizes.take_retry(ctx.pid, 0)
        leased = all(fs.session.rights(ino).writable for ino in {parent, new_parent})
        expected = (0, 0) if is_retry or leased else (moved, other)  # 0 accepts any inode
        victim = (other or await self.cache.find_inherited(new_parent, new_name)) if replaces else 0
        self.cache.lingering.pin(victim)
        work = fs.rename(parent, name, new_parent, new_name, flags, expected, whiteout)
        try:
            actual = await self._inside(work, parent, new_parent)
        except FsError as e:
            if e.errno == errno.ESTALE:
                self._races.expect_retry(ctx.pid, parent, new_parent)
            raise
        finally:
            self._races.end_walk(ctx.pid)
            self.cache.lingering.release_if_linked(victim)
        if moved != actual[0]:
            self.cache.invalidator.queue_entry(new_parent, new_name)
        if flags & RENAME_EXCHANGE and other != actual[1]:
            self.cache.invalidator.queue_entry(parent, name)
        self._keep_removed(replaced)
        if moved:
            inodes.moved(moved, new_key, new_name)
            self.cache.validity.renamed((parent, name), (new_parent, new_name), moved)
        if other and flags & RENAME_EXCHANGE:
            inodes.moved(other, old_key, name)
            self.cache.validity.renamed((new_parent, new_name), (parent, name), other)

    # ------------------------------------------------------------------ attributes

    @fuse_handler
    async def getattr(
        self, ino: int, ctx: FuseCaller, opened: bool | None = None
    ) -> EntryAttributes:
        """GETATTR; `opened` means that it came through a handle, so the kernel will not retry.

        pyfuse3 does not say that, and passes None.
        """
        is_open = ino in self._short_reads.files
        if is_open and ctx is not None and self._short_reads.is_helper(ino, ctx.pid):
            return self._uncached_attributes(await self._fs.getattr(ino))
        reader = None if opened is False or ctx is None else ctx.pid
        if self._failed_lookups.deferred and ctx is not None and not opened:
            self._failed_lookups.raise_deferred(ctx.pid, ino)
        try:
            if ino in self._direct_reads.files:
                await self.cache.refresh_direct(ino, reader)
            if not opened:
                if ctx is not None and await self.cache.outdated.before_retry(ctx.pid, ino):
                    self._sizes.expect_retry(ctx.pid)
                pid = None if ctx is None else ctx.pid
                is_permission_check = await self.cache.walks.before_attributes(ino, pid)
                await self.cache.outdated.correct(ino, ctx)
                if is_permission_check and self._fs.session.oplocks.is_shared(ino):
                    return await self._permissions(ino)
            attr = await self._whole_attributes(ino)
            if is_open:
                attr = await self.cache.deliver_size(attr, reader)
        except FsError as e:
            if not opened:
                self._note_estale(e, ctx)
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
        if self._failed_lookups.deferred and ctx is not None:
            self._failed_lookups.raise_deferred(ctx.pid, ino)
        if ino in self._direct_reads.files:
            await self.cache.refresh_direct(ino)
        await self.cache.walks.before_attributes(ino)
        attr = await self._whole_attributes(ino)
        if ino in self._short_reads.files:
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
        if is_delivery(attr, fields):
            return await self._delivered_attributes(ino)
        if self._atimes is not None and fields.update_atime:
            self._atimes.discard(ino)
        if fields.update_mtime and not fields.update_size:
            # Pages that were written through a mapping would arrive later and change the time.
            # During a truncation the kernel writes no pages, so this would wait in vain.
            await self.cache.write_back_mappings(ino)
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
            changed = await change
            if changes["size"] == 0:
                self.cache.dirty_pages.forget(ino)
                if self._writer_guard:
                    self._writer_guard.journals.emptied(ino)
            if fields.update_size:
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
        return self._attributes(changed)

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
        try:
            value = await self._xattrs.show(ino, name)
            if ino > TOP and name not in (ACCESS, DEFAULT):  # The kernel caches ACLs for all users.
                wanted = READ if name.startswith(b"user.") else REACH
                await self.history_access.require(ino, wanted, ctx)
        except FsError as e:
            self._note_estale(e, ctx)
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
        self._xattrs.require_served(name)
        if name.startswith(b"system.") and not self._xattrs.sets_acls:
            await self._admit_acl(ino, name, value)
        may_lose_set_gid = name == ACCESS and not (
            flags & KEEP_SET_GID or self._capable(ctx, CAP_FSETID)
        )
        groups = self._groups_of(ctx) if may_lose_set_gid else None
        if self._on_target:
            self._on_target(ino)
        await self._fs.setxattr(ino, name, value, flags & ~KEEP_SET_GID, groups=groups)
        self._privileges.unprivileged.discard(ino)

    @fuse_handler
    async def removexattr(self, ino: int, name: bytes, _ctx: FuseCaller) -> None:
        """REMOVEXATTR."""
        self._xattrs.require_served(name)
        if self._on_target:
            self._on_target(ino)
        await self._fs.removexattr(ino, name)
        self._privileges.xattr_removed(ino, name)

    # ------------------------------------------------------------------ files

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
            handle = await self._fs.open(
                ino,
                # To write a part of a page the kernel reads the page first.
                readable=mode != os.O_WRONLY or self.enable_writeback_cache,
                writable=mode != os.O_RDONLY,
                truncate=bool(flags & os.O_TRUNC),
                refreshed=refreshed,
            )
            if flags & os.O_TRUNC:
                self.cache.dirty_pages.forget(ino)
                self._kept.emptied(ino)
                await self.cache.grown.truncated(ino)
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
        if self._atimes is not None and mode == os.O_RDONLY and not flags & os.O_NOATIME:
            # Reads of cached pages do not reach the mount, so the open counts as an access.
            with suppress(FsError):  # the handle is open, even if the file is gone meanwhile
                if self._atimes.record_access(await self._fs.getattr(ino)):
                    self.cache.invalidator.expire_attributes(ino)
        if self.enable_writeback_cache and mode != os.O_RDONLY:
            # The kernel may have cached `st_blocks` 0; see `_fill`.
            with suppress(FsError):  # the handle is open, even if the file is gone by now
                if not (await self._fs.getattr(ino)).size or self._overdraft.is_reached:
                    self.cache.invalidator.expire_attributes(ino)
        contested = mode != os.O_WRONLY and self._appends.contested(ino)
        if contested:
            # Nothing has hidden the pages of appends while the file had no reader.
            keep_pages = False
        # With `direct_io`, the kernel would not ask for the size before a read with O_DIRECT.
        direct = contested and mode == os.O_RDONLY and not flags & os.O_DIRECT
        if direct:
            self._appends.pages.remove_reader(handle)
            self._short_reads.opened_direct(handle, ino)
        if mode == os.O_RDONLY and keep_pages and ino not in self._sizes:
            self.cache.prefill.opened(ino, handle, self.cache.pins.pin_count(ino))
        return FileInfo(fh=handle, keep_cache=keep_pages, direct_io=direct)

    async def _undo_open(self, handle: int) -> None:
        """Release a registered handle that the kernel will not get."""
        with trio.CancelScope(shield=True):
            await Operations.release(self, handle)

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
        if guard:
            await self._inside(guard.before_create(parent, name), parent)
        while True:
            work = self._fs.create(
                parent, name, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
            )
            try:
                attr, handle = await self._inside(work, parent)
            except FsError as e:
                if e.errno != errno.EEXIST or flags & os.O_EXCL:
                    raise
            else:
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
                info = await Operations.open(self, found.ino, flags, ctx)
                found = await self.cache.replaced.attributes(found.ino)
                return info, self._entry(parent, name, found)

    @fuse_handler
    async def tmpfile(
        self, parent: int, mode: int, flags: int, ctx: FuseCaller
    ) -> tuple[FileInfo, EntryAttributes]:
        """TMPFILE: a file without a name; LINK may give it one."""
        work = self._fs.create_unnamed(
            parent, stat.S_IMODE(mode), Caller(ctx.uid, ctx.gid), umask=self._umask(ctx)
        )
        attr, handle = await self._inside(work, parent)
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
        return FileInfo(fh=handle, keep_cache=True), entry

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
    async def read(
        self, fh: int, offset: int, size: int, thread: int | None = None, direct: bool = False
    ) -> Any:
        """READ. The result is a `Buffer`, which pyfuse3's signature does not allow for.

        A `direct` read bypasses the kernel's pages. pyfuse3 passes neither that nor the `thread`.
        """
        if self._direct_reads.files:
            await self._direct_reads.before_read(fh)
        if self._overdraft.is_reached:
            await self._overdraft.before_read(fh, offset, size)
        reader = self._fs if direct else self._repeated_reads
        data = await reader.read(fh, offset, size)
        if len(data) < size and not direct:
            ino = self.cache.open_inodes.inode(fh)
            wanted = range(offset, offset + size)
            data = await self._short_reads.safe_reply(fh, ino, wanted, data, thread)
        self._appends.pages.was_read(fh)
        return data

    @fuse_handler
    async def write(
        self,
        fh: int,
        offset: int,
        data: bytes,
        ctx: FuseCaller | None = None,
        kill_privileges: bool = False,
        flags: int | None = None,
    ) -> int:
        """WRITE, into the file's buffer; `ctx` is None with pyfuse3 and for page write-back.

        `flags` are the handle's open flags, and those of the single write. pyfuse3 passes none.
        """
        ino = self.cache.open_inodes.inode(fh)
        self._short_reads.resize_applied(ino)
        if self._writer_guard:
            await self._writer_guard.journals.before_write(ino, offset, data)
        if not self._privileges.has_none(ino):
            await self._privileges.before_write(ino, ctx, forced=kill_privileges)
        # pyfuse3 does not tell pages from a write(2).
        cached = ctx is None and (flags is not None or self.enable_writeback_cache)
        write = self._appends.write if self._appends else self._fs.write
        self._kept.before_write(ino, offset + len(data), direct=bool((flags or 0) & os.O_DIRECT))
        try:
            written = await write(fh, offset, data, cached=cached)
        except FsError as e:
            self._kept.doubt(ino)
            if cached:
                self.cache.dirty_pages.write_failed(ino, e)
                raise
            if flags is not None or not await self._overdraft.may_be_pages(fh, offset, data, e):
                raise
            cached = True
            written = await write(fh, offset, data, cached=True)
            if self._overdraft.must_stop_writer(ino):
                raise
        if cached:
            self._overdraft.after_cached_write(ino)
        if self._direct_writes.must_sync(fh, flags, written):
            with self._kept.doubt_on_failure(ino):
                await self._direct_writes.sync(fh)
        if self._appends.is_appending(fh):
            await self._short_reads.drop_skipped_padding(ino, offset, offset + written)
        self._short_reads.may_grow(ino, offset + written)
        return written

    @fuse_handler
    async def fallocate(self, fh: int, mode: int, start: int, length: int, ctx: FuseCaller) -> None:
        """FALLOCATE, which reserves quota. The cluster allocates space when data is written."""
        end = start + length
        if not mode & PUNCH_HOLE:
            await self._fs.require_room(fh, start, end)
        ino = self.cache.open_inodes.inode(fh)
        await self._privileges.drop(ino, ctx)
        keep_size = bool(mode & KEEP_SIZE)
        self._kept.before_write(ino, 0 if keep_size else end)
        with self._kept.doubt_on_failure(ino):
            if mode & PUNCH_HOLE:
                await self._fs.clear(fh, start, end)
            else:
                zero = bool(mode & ZERO_RANGE)
                await self._fs.allocate(fh, end, start=start, keep_size=keep_size, zero=zero)
        if not keep_size:
            self._short_reads.may_grow(ino, end)

    @fuse_handler
    async def lseek(self, fh: int, start: int, whence: int) -> int:
        """LSEEK for SEEK_DATA and SEEK_HOLE.

        Dirty pages in the kernel would look like holes, so they are written back first. If that
        takes too long, the whole file counts as data. With the writeback cache there is no limit,
        because until then only the kernel knows the file's size.
        """
        fs = self._fs
        ino = self.cache.open_inodes.inode(fh)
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
        ino = self.cache.open_inodes.inode(fh)
        await self._privileges.drop(ino, ctx)
        with self._kept.doubt_on_failure(ino):
            copied = await self._fs.copy(source, start, fh, at, length)
        if copied:  # The kernel drops the pages of the range when it gets the reply.
            self._kept.before_write(ino, at + copied)
            self._short_reads.may_grow(ino, at + copied)
        return copied

    @fuse_handler
    async def flush(self, fh: int) -> None:
        """FLUSH, sent by each close(2): commit the file's buffered writes.

        An exclusive mount disables it with ENOSYS, and RELEASE starts the commit. `--durable-close`
        needs the request, and so does the writeback cache, to report an exceeded quota.
        """
        if self._exclusive and not (self._fs.durable_close or self.enable_writeback_cache):
            raise _ENOSYS
        await self._fs.flush(fh)
        if self._appends:
            await self._appends.drop_misplaced_pages(fh)

    def fsync_with_callback(
        self, fh: int, then: Callable[[bool], None], datasync: bool = False
    ) -> bool:
        """The fast path of `fsync`; see `FileSystem.fsync_with_callback`."""

        def settled(done: bool) -> None:
            then(done and not self._appends.has_misplaced_pages(fh))

        self.cache.dirty_pages.forget(self.cache.open_inodes.inode(fh))
        try:
            if datasync and self._direct_writes.has_synced_data(fh):
                then(True)
                return True
            return self._fs.fsync_with_callback(fh, settled)
        except DfsError:
            return False  # `fsync` will report the error

    @fuse_handler
    async def fsync(self, fh: int, datasync: bool) -> None:
        """FSYNC, by the general route that can block."""
        self.cache.dirty_pages.forget(self.cache.open_inodes.inode(fh))
        if datasync and self._direct_writes.has_synced_data(fh):
            return
        await self._fs.fsync(fh)
        if self._appends:
            await self._appends.drop_misplaced_pages(fh)

    @fuse_handler
    async def syncfs(self, ctx: FuseCaller) -> None:
        """SYNCFS: make all acknowledged changes durable, or fail after a stall of `SYNC_WAIT`."""
        self.idle_commits.disable()
        if self._fs.read_only or is_visitor(ctx.pid):  # A visitor only collects dirty pages.
            return
        with move_on_unless_uploading(SYNC_WAIT, self._fs.files.uploads) as limit:
            await self._fs.sync()
        if limit.cancelled_caught:
            raise fs_error(errno.EIO, f"the changes are not durable after {SYNC_WAIT:g} s")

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

    # ------------------------------------------------------------------ directories

    @fuse_handler
    async def opendir(self, ino: int, ctx: FuseCaller) -> int:
        """OPENDIR."""
        try:
            if ino > TOP:
                await self.history_access.require(ino, READ, ctx)
            with self.cache.walks.through(ino):
                handle = await self._inside(self._fs.opendir(ino), ino)
        except FsError as e:
            self._note_estale(e, ctx)
            if e.errno != errno.ENOENT or ino not in self.cache.removed:
                raise
            return REMOVED  # such as a working directory; the kernel lists it as empty
        return self.cache.open_inodes.opened(handle, ino, os.O_DIRECTORY)

    def listing_cache(self, handle: int) -> ListingCache:
        """Return whether the kernel may cache the listing of a directory that was just opened."""
        if self._atimes is not None or handle == REMOVED:
            return ListingCache.NOTHING
        return self.cache.validity.listing_cache(self.cache.open_inodes.inode(handle))

    @fuse_handler
    async def readdir(self, fh: int, start: int, token: object) -> None:
        """READDIRPLUS, from the cookie `start` until the kernel's buffer is full."""
        await self._directories.read(fh, self.cache.open_inodes.inode(fh), start, token)

    @fuse_handler
    async def fsyncdir(self, fh: int, _datasync: bool) -> None:
        """FSYNCDIR. On the mount's root it stands in for syncfs(2), which few kernels pass on."""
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
        self.cache.open_inodes.released(fh)
        self._directories.listings.end(fh)
        await self._fs.releasedir(fh)
