"""What all handlers of a mount share: their collaborators, and the encoding of attributes.

`dfs.fuse.handlers.operations` explains the terms.
"""

import errno
from collections.abc import Callable, Sequence

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.history.browsing import TOP
from dfs.client.posix.permissions import FilePermissions
from dfs.errors import FsError
from dfs.fuse import binding
from dfs.fuse.barrier.waiting import SyncBarrier
from dfs.fuse.binding import EntryAttributes
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.cache.validity import SHORT
from dfs.fuse.callers import FuseCaller, groups_of
from dfs.fuse.credentials import CallerCredentials, credentials_of
from dfs.fuse.forms import ReplyForms
from dfs.fuse.handlers.blocks import extra_blocks
from dfs.fuse.handlers.history_access import HistoryAccess
from dfs.fuse.handlers.idle_commits import IdleCommits
from dfs.fuse.handlers.overdraft import OverdraftLimit
from dfs.fuse.handlers.privileges import PrivilegeDropper, has_capability
from dfs.fuse.handlers.readdir import DirectoryReader
from dfs.fuse.handlers.repeated_reads import RepeatedReads
from dfs.fuse.handlers.xattrs import MountXattrs
from dfs.fuse.killed_callers import KilledCallers
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.directory_locks import DirectoryLocks
from dfs.fuse.locking.mapped_writes import MappedWrites
from dfs.fuse.locking.mount_locks import MountLocks
from dfs.fuse.locking.reader_guard import DatabaseReaderGuard
from dfs.fuse.locking.running_programs import RunningPrograms
from dfs.fuse.locking.writer_guard import DatabaseWriterGuard
from dfs.volume import items


class HandlerBase(binding.Operations):
    """The collaborators of the handlers, and the replies that describe an inode."""

    root_directory: int = ROOT_INO  # the volume's inode that is mounted
    supports_dot_lookup = True  # see `dfs.fuse.handlers.file_handles`
    idmappable = True  # the kernel may create idmapped mounts of this one; see `dfs.fuse.callers`
    serves_device = False  # whether the kernel takes a failed request for a fault of a disk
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
        on_target: Callable[[int], None] | None = None,
        barrier: SyncBarrier | None = None,
    ) -> None:
        """Serve `fs`; `forms` comes from the transport.

        `xattrs` serves extended attributes, and `acls` also lets programs set ACLs. Every mount
        passes `enforce_acls`, unless an older release has started it without ACLs.

        Without `locks`, the kernel manages the locks of this mount. `on_target` is called, before
        anything changes, with the inode of which a request removes a name or changes an extended
        attribute; `--survive` logs that inode. It is 0 if this process has not looked the name up.

        With `claims`, the mount locks databases on behalf of SQLite and LMDB.
        """
        super().__init__()
        self._fs = fs
        self.cache = cache
        self.locks = locks
        self.claims = claims
        self.programs = RunningPrograms(fs)
        self._writers: dict[int, int] = {}  # handle for writing -> the thread that opened it
        self.mapped_writes = MappedWrites(fs, cache.invalidator, cache.mapped, self._writers)
        self.directory_locks = DirectoryLocks(fs, cache, self.mapped_writes)
        self._reader_guard: DatabaseReaderGuard | None = None
        self._writer_guard: DatabaseWriterGuard | None = None
        if claims is not None and fs.read_only:
            self._reader_guard = DatabaseReaderGuard(fs, claims, receives_locks=locks is not None)
        elif claims is not None:
            self._writer_guard = DatabaseWriterGuard(fs, claims)
        self.killed_callers = KilledCallers(fs.outages.is_waiting) if fs.session.hard else None
        self.barrier = barrier or SyncBarrier(fs)
        self.idle_commits = IdleCommits(fs)
        self.enable_acl = enforce_acls or acls  # the name that pyfuse3 reads
        self._xattrs = MountXattrs(fs, cache, xattrs or acls, self.enable_acl, sets_acls=acls)
        self._exclusive = fs.session.exclusive
        # The kernel may own written data, sizes and times if no other client can write.
        self.enable_writeback_cache = fs.session.exclusive and fs.kernel_times
        self._gets_flushes = not self._exclusive or fs.durable_close or self.enable_writeback_cache
        self.trusted_pages = cache.trusted
        self._new_attributes = forms.attributes
        self._atimes = fs.atimes
        self._readers = cache.readers
        self._exclusive_names = fs.session.exclusive_names
        self._on_target = on_target
        self._inside = cache.replaced.inside
        self._sizes = cache.sizes  # true while a retry is expected; `in` tests for a stale size
        self._appends = cache.appends  # true while it tracks a handle
        self._kept = cache.kept
        self._mapped = cache.mapped
        self._overtaken = cache.invalidator.overtaken
        self._short_reads = cache.short_reads
        self._races = cache.rename_races
        self._failed_lookups = cache.failed_lookups
        self._direct_reads = cache.direct_reads
        self._direct_writes = cache.direct_writes
        self._directories = DirectoryReader(
            fs, cache, forms, self._blank(), self._fill, self._reader_guard
        )
        self._privileges = PrivilegeDropper(
            fs, cache.invalidator, self._capable, self._groups_of, xattrs=self.xattrs
        )
        self._overdraft = OverdraftLimit(fs, cache.invalidator, cache.is_mappable)
        self._repeated_reads = RepeatedReads(fs, cache.open_inodes.inode)
        self._time_ns = fs.session.cluster.clock.time_ns
        self.history_access = HistoryAccess(fs, cache.inodes, self._credentials, self._shown)

    def after_reply(self) -> None:
        """Schedule commits; the transport calls this after each reply."""
        self.idle_commits.after_reply()

    def request_withdrawn(self) -> None:
        """Note that a program was killed before the mount had read its request."""
        if not (self.enable_writeback_cache or self.serves_device):
            self.cache.suspect_written_files(gets_flushes=self._gets_flushes)

    def awaits_peer(self) -> bool:
        """Return whether a request waits for another mount, a helper, the cluster or space."""
        fs = self._fs
        return (
            fs.session.awaits_holder
            or fs.outages.is_waiting()
            or self.directory_locks.waiting > 0
            or self.cache.outdated.awaits_helper
            or self._short_reads.awaits_helper
            or self.cache.append_ends.awaits_helper
            # A request that is not read could lock pages unnoticed.
            or (self.trusted_pages is not None and self.trusted_pages.is_expired)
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
        if attr.kind == items.DIR and self.root_directory != attr.ino < TOP:
            self.cache.removed.note_directory(attr)
        if attr.kind != items.DIR:
            # SQLite would remove the log of a database that only seems to be empty.
            may_lag = attr.size or not self._writer_guard
            if not valid and may_lag and not self.cache.asks_for_attributes(attr.ino):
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
        if attr.ino in self._atimes.pending:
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
        if self._appends.ends.files:
            self._appends.ends.reported(attr.ino, size)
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

    async def _confirm_name(self, parent: int, name: bytes, ino: int) -> None:
        """`ExclusiveNames.confirm`. A failure leaves the name, which the kernel takes as absent."""
        try:
            await self._exclusive_names.confirm()
        except BaseException:
            self.cache.invalidator.queue_entry(parent, name)
            for changed in (parent, ino):
                self.cache.invalidator.expire_attributes(changed)
            raise

    def _note_estale(self, error: FsError, ctx: FuseCaller) -> None:
        if error.errno == errno.ESTALE:
            self._sizes.expect_retry(ctx.pid)

    async def _admit_write(self, fh: int, ctx: FuseCaller | None, *, appends: bool = False) -> None:
        """See `DirectoryLocks.admit_write`. pyfuse3 names no caller, so the opener stands in."""
        await self.directory_locks.admit_write(
            self._writers.get(fh, 0) if ctx is None else ctx.pid,
            self.cache.open_inodes.inode(fh),
            may_have_read=self.cache.is_mappable(fh) and not appends,
        )

    async def _note_vanished(self, error: FsError, ino: int, ctx: FuseCaller) -> None:
        """`_note_estale` for a request on the inode that a walk has just found."""
        if error.errno == errno.ESTALE and ctx is not None:
            await self.cache.replaced.check_vanished(ino, ctx)
            self._note_estale(error, ctx)

    async def forget(self, forgotten: Sequence[tuple[int, int]]) -> None:
        """FORGET and BATCH_FORGET; must not fail."""
        for ino, count in forgotten:
            if self.cache.inodes.forget(ino, count):
                self.cache.evicted(ino)

    def _umask(self, ctx: FuseCaller) -> int:
        """Return the umask that remains to be applied; without ACLs the kernel has applied it."""
        return int(ctx.umask) if self.enable_acl else 0
