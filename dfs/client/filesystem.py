"""`FileSystem`: the POSIX file system of one volume, accessed by inode and handle.

It knows nothing of FUSE or of paths (see `dfs.client.paths`), and it does not check permissions.
The kernel does that for a mount, and a library client has the rights of its credential. Names are
bytes, times are nanoseconds, and errors are `FsError`.

An operation on names or attributes is committed before it returns. Under the write lease that
commit is local, and `fsync` makes it durable (`dfs.client.session.commit.write_lease`). File data
is buffered, and committed by `flush`, `fsync` or `release`, before a `rename` or `link` of the
file, before any unlock, or after one second (`dfs.client.data`). A mount also commits it when
another client needs it.
`lookup`, `open` and `opendir` see everything that any client had completed before the call
(`dfs.client.lookups`). Other reads use the session's view, which is at most 1.5 s old.
"""

import builtins
import errno
from collections.abc import Callable, Collection, Container
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypedDict, Unpack

import trio

from dfs.base.buffers import immutable
from dfs.base.codec import Buffer
from dfs.base.disk_limits import LAST_WRITES_SHARE
from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.chunks.store import ChunkStore, using_reserve
from dfs.client.data.atimes import AccessTimes
from dfs.client.data.cache import BUDGET
from dfs.client.data.contents import find_data
from dfs.client.data.filelocks import FileLocks, LockSpec
from dfs.client.data.files import Files, FilesStatistics
from dfs.client.data.handles import DirHandle, FileHandle, HandleTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.ranges import RangeOperations
from dfs.client.data.removal import PendingRemoval, PendingRemovals
from dfs.client.data.writing.earlier_writes import EarlierWrites
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.hard.outage_watch import GAVE_UP, OutageWatch
from dfs.client.lookups import CurrentNames
from dfs.client.posix import attributes, listing, namespace, privileges
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.held_bytes import reserved_end
from dfs.client.posix.listing import Entry, Name
from dfs.client.posix.namespace import Caller, Namespace
from dfs.client.reintegration.crash import AfterConflict, ClientCrashes
from dfs.client.reintegration.known_places import KnownPlaces
from dfs.client.reintegration.reintegrator import Reintegrator
from dfs.client.session.commit.change_recorder import ChangeRecorder
from dfs.client.session.session import Session, SessionStatistics
from dfs.errors import DfsError, FsError
from dfs.volume import items
from dfs.volume.grants.locks import RangeLock
from dfs.volume.items import DIR, LNK, REG
from dfs.volume.view import Txn

ROOT = Caller(0, 0)
SPACE_RETRY_DELAY = 0.5  # seconds between the attempts of an unmount that waits for free space
NEWS = 1_500_000_000  # COMPAT(0.3): nanoseconds by which a view may lag
HELD = 4096  # open orphans that are listed to the leader; with more, it must assume any
STATFS_BLOCK = 4096  # bytes; programs see the sizes of `FsStats` rounded down to this
SCAN = 256  # directory entries per read


class FsStats(NamedTuple):
    """The result of `statfs`, in bytes and inodes. A total of 0 means that no limit is known.

    `used` is what the quota counts. Without a quota of bytes, it is the sum of the file sizes.
    """

    total: int
    free: int
    used: int
    inodes: int
    free_inodes: int


class FileSystemStatistics(TypedDict):
    """The result of `FileSystem.statistics`."""

    session: SessionStatistics
    files: FilesStatistics
    handles: int


class FileSystem:
    """The file system operations on a running session.

    - `clear_privileges`: changes clear set-ID bits and file capabilities. A mount turns this off
      and decides for each caller.
    - `kernel_times`: writes leave the file's times alone. A kernel with a writeback cache sends
      writes late and sets the times itself. `time_ns` is then its clock, for all other times.
    - `copy_writes`: `write` and `append` copy mutable buffers. A caller that turns this off must
      pass flat byte buffers and never change them afterwards.
    - `coherent_writes`: other clients see a write as soon as it has returned, unless the session
      is exclusive; see `dfs.client.data.writing.write_rights`. No such write is discarded.
    - `durable_close`: `flush` of a writable handle also waits until the changes are durable.
    - `after_conflict`: what still works once changes or locks were lost to another client.
    - `capacity`: returns the cluster's (total, free) bytes for `statfs`.
    - `recorder`, `purge_after`: for crash recovery; see `ChangeRecorder` and `OrphanPurger.run`.
    """

    def __init__(
        self,
        session: Session,
        chunks: ChunkStore,
        *,
        cache_bytes: int = BUDGET,
        clear_privileges: bool = True,
        kernel_times: bool = False,
        copy_writes: bool = True,
        durable_close: bool = False,
        after_conflict: AfterConflict = AfterConflict.FENCE_IF_LOCKED,
        hash_bits: int = items.HASH_BITS,
        capacity: Callable[[], tuple[int, int]] = lambda: (0, 0),
        recorder: ChangeRecorder | None = None,
        purge_after: trio.Event | None = None,
        coherent_writes: bool = False,
        time_ns: Callable[[], int] | None = None,
    ) -> None:
        self.session = session
        self.read_only = session.mode != "rw"
        self.durable_close = durable_close
        self.kernel_times = kernel_times
        self.loss: BaseException | None = None  # the last error that `shut_down` raised
        self.quota = Quota(session.params, session)
        self.namespace = Namespace(session.params["salt"], bits=hash_bits, quota=self.quota)
        self.handles = HandleTable()
        self.files = Files(
            session,
            chunks,
            self.namespace,
            self.quota,
            self.handles,
            recorder or ChangeRecorder(),
            cache_bytes=cache_bytes,
            clear_privileges=clear_privileges,
            kernel_times=kernel_times,
        )
        self.crashes = ClientCrashes(session, self.files, self.handles, after_conflict)
        self.known_places = KnownPlaces()
        if session.mode == "rw":  # Only such a session can have rivals for its writes.
            session.on_change(lambda keys: self.known_places.follow(session.view, keys))
        self.reintegrator = Reintegrator(
            session, self.files, self.namespace, chunks, self.crashes, self.known_places
        )
        self.atimes = AccessTimes(session, lambda: bool(self.quota.full))
        self.ranges = RangeOperations(session, self.files)
        self.locks = FileLocks(session, self.files, self.handles)
        self._writeback = self.files.writeback
        if coherent_writes and not (self.read_only or session.exclusive):
            self._writeback.rights.require()
        self._commits = self.files.commits
        self._commits.keeps_writes = coherent_writes
        self._errors = self.files.errors
        self._removals = PendingRemovals(session, self.files.table)
        self._names = CurrentNames(session, self.namespace)
        self._capacity = capacity
        self._chunks = chunks
        self._encrypted = False  # set by `run`, unless the volume is read-only
        self._copy_writes = copy_writes
        self._clear_privileges = clear_privileges
        self._purge_after = purge_after
        self._shutdown_deadline: float | None = None
        self.outages = OutageWatch(
            session, self._errors, self.handles, self.quota, kernel_writes=kernel_times
        )
        session.set_open_orphans_source(self._open_orphans)
        self._time_ns = time_ns or session.cluster.clock.time_ns
        if recorder is not None:
            session.set_change_recorder(recorder)

    @property
    def chunk_store(self) -> ChunkStore:
        """The client that stores the file data."""
        return self._chunks

    @property
    def stores_inline(self) -> bool:
        """Whether file data may be written to the metadata, which encryption does not cover."""
        return not self._encrypted

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """Refuse or allow growth when the cluster's free space changes; see `Quota.refuse`."""
        self.quota.refuse(full, full_of_data, coming=coming)

    def serve_image(self) -> None:
        """Prepare for the image of a block volume, which must not meet errors that pass.

        The size of the image takes the place of the quota, and the caller holds writes back while
        the cluster is full.
        """
        self.quota.is_device_size = True

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run write-back, read-ahead and the purging of orphans until cancelled."""
        if not self.read_only:
            secret = await self.session.read(lambda txn: txn.get(items.SECRET_KEY))
            if secret is not None:
                self._encrypted = True
                self._commits.disable_inline()
        async with trio.open_nursery() as nursery:
            self.quota.estimate.nursery = nursery
            await nursery.start(self.files.run)
            if not self.read_only:
                self.session.on_flush(self._writeback.commit_all)
                self.session.set_upload_probe(self.files.uploads.is_progressing)
                self.session.set_written_files_source(self._written_files)
                nursery.start_soon(self.files.orphans.run, self._purge_after)
                self.session.set_access_adopter(self.atimes.adopt)
                nursery.start_soon(self.atimes.run)
            task_status.started()

    def _written_files(self) -> set[int]:
        """The dirty files, and those for which the kernel may have dirty pages."""
        writable = {handle.ino for handle in self.handles.files() if handle.writable}
        return writable.union(self.files.dirty.files)

    def report_unfinished(self) -> None:
        """Log the changes that are not durable as lost, because the session is about to be closed.

        The cancellation of `run` does not imply that: a `--survive` mount leaves them to its next
        process.
        """
        self.reintegrator.report_unfinished()

    async def shut_down(self) -> None:
        """Commit all dirty files. Tries all of them, then raises the first error.

        The caller cannot retry after an unmount. If the metadata disks are full, this therefore
        waits for space, until the session's deadline has passed since the first call. It also
        raises EIO for lost changes that no call has reported.
        """
        clock = self.session.cluster.clock
        if self._shutdown_deadline is None:
            self._shutdown_deadline = clock.monotonic() + self.session.deadline
        while True:
            try:
                try:
                    await self._flush_last_writes()
                finally:
                    await self.session.commit_pending()
                self._errors.raise_unreported()
            except FsError as e:
                if self.session.gave_up:
                    if lost := self._errors.report.summary():
                        raise FsError(f"{GAVE_UP}; {lost}", errno.EIO) from e
                    return
                self.loss = e
                disks_full = e.errno == errno.ENOSPC and self.session.disk_full_reason
                if not disks_full or clock.monotonic() > self._shutdown_deadline:
                    raise
                await trio.sleep(SPACE_RETRY_DELAY)
            else:
                return

    async def _flush_last_writes(self) -> None:
        """Writes that found no space wait in the buffers until now, and would then be lost."""
        try:
            await self._writeback.flush_all()
        except FsError as no_space:
            if no_space.errno != errno.ENOSPC or self.session.disk_full_reason:
                raise
            try:
                with using_reserve(self._chunks, LAST_WRITES_SHARE):
                    await self._writeback.flush_all()
            except FsError as e:
                raise no_space from e

    async def sync(self) -> None:
        """Make all earlier changes durable, as syncfs(2) does.

        Raises the first write error, or EIO for lost changes that no call has reported. Each file
        still reports its own error.
        """
        try:
            await self._writeback.commit_all()
        finally:
            await self.session.sync()
        self._errors.raise_unreported()

    def statistics(self) -> FileSystemStatistics:
        """Return counters for metrics and tests."""
        return {
            "session": self.session.statistics(),
            "files": self.files.statistics(),
            "handles": len(self.handles),
        }

    def is_orphan(self, ino: int) -> bool:
        """Whether this client has the file open and the file has no name."""
        return ino in self.files.table.open_orphans

    def _open_orphans(self) -> tuple[int, ...]:
        """List this client's open orphans for the leader; inode 0 stands for any."""
        table = self.files.table
        if table.orphans_uncertain or len(table.open_orphans) > HELD:
            return (0,)
        return (*table.open_orphans, *self._removals.orphaning)

    def _require_writable(self, ino: int, other: int = 0) -> None:
        """Raise EROFS if the volume is read-only, or an inode belongs to a restore point."""
        if self.read_only or ino >= HISTORY_INO or other >= HISTORY_INO:
            raise fs_error(errno.EROFS)

    def _require_data_writable(self, ino: int) -> None:
        """Also raise ENOKEY if data of an encrypted volume would be stored as plain text."""
        self._require_writable(ino)
        if self._encrypted and not self._chunks.encrypts:
            raise FsError(
                "the volume is encrypted, and this file system does not have its key: open the"
                " volume with `dfs.open_volume`, whose result has the file system as `fs`",
                errno.ENOKEY,
            )

    # ------------------------------------------------------------------ attributes

    async def getattr(self, ino: int) -> Attr:
        """Return the attributes, including the effects of this client's uncommitted writes."""
        attr = self.session.read_nowait(attributes.get_attr, ino)
        if attr is None:
            attr = await self.session.read(partial(attributes.get_attr, ino=ino))
        return self.files.overlay(attr)

    async def setattr(
        self,
        ino: int,
        *,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        size: int | None = None,
        atime: int | None = None,
        mtime: int | None = None,
        ctime: int | None = None,
        through: int | None = None,
    ) -> Attr:
        """chmod, chown, truncate and utimens in one call. None leaves a field unchanged.

        Every call changes ctime, even one that sets nothing, such as a chown to (-1, -1). `through`
        is the handle of an ftruncate(2).
        """
        self._require_writable(ino)
        if atime is not None:
            self.atimes.discard(ino)
        if size is not None:
            check = None
            if through is not None:
                h = self.handles.file(through)
                self._errors.check(h)
                check = h.require_valid
            self._errors.check_inode(ino)
            if not await self.ranges.grow_into_reservation(ino, size, check):
                await self.files.truncator.truncate(ino, size, check)
            if mode is uid is gid is atime is mtime is ctime is None:
                return await self.getattr(ino)
        now = self._time_ns()

        def change(txn: Txn) -> items.Inode:
            inode = attributes.set_attr(
                txn, ino, now, mode=mode, uid=uid, gid=gid, atime=atime, mtime=mtime, ctime=ctime
            )
            if self._clear_privileges and (uid is not None or gid is not None):
                privileges.drop_capabilities(txn, ino, inode)
            return inode

        if mtime is not None or mode is not None:  # A later commit of older writes would undo it.
            inode = await self._commits.commit_and_change(ino, change)
        else:
            inode = await self.session.transact(change)
        return self.files.overlay(Attr(ino, inode))

    async def statfs(self, directory: int = ROOT_INO) -> FsStats:
        """Return the volume's usage and size. The size is its quota, or the cluster's capacity.

        If quotas apply in `directory`, the one with the least room takes the volume's place.
        """
        return FsStats(*await self.quota.statfs(self._capacity, directory))

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        """Value of an extended attribute; raises ENODATA."""
        return await self.session.read(lambda txn: attributes.get_xattr(txn, ino, name))

    async def listxattr(self, ino: int) -> builtins.list[bytes]:
        """Names of the extended attributes."""
        return await self.session.read(lambda txn: attributes.list_xattrs(txn, ino))

    async def setxattr(
        self,
        ino: int,
        name: bytes,
        value: bytes,
        flags: int = 0,
        *,
        groups: Container[int] | None = None,
    ) -> None:
        """Set an extended attribute, with the `flags` of setxattr(2).

        `groups` are the groups of an unprivileged caller, or None for a privileged one.
        """
        self._require_writable(ino)
        now = self._time_ns()
        value = bytes(immutable(value))
        if self._clear_privileges and name == privileges.CAPABILITY:
            await self._commits.commit_inode(ino)  # otherwise an earlier write would remove it

        def op(txn: Txn) -> None:
            change = partial(attributes.set_xattr, txn, ino, name, value, now, flags, groups)
            self.namespace.change_xattrs(txn, ino, [name], change)

        await self.files.orphans.retry_on_quota(partial(self.session.transact, op))

    async def removexattr(self, ino: int, name: bytes) -> None:
        """Remove an extended attribute; raises ENODATA."""
        self._require_writable(ino)
        now = self._time_ns()

        def op(txn: Txn) -> None:
            change = partial(attributes.remove_xattr, txn, ino, name, now)
            self.namespace.change_xattrs(txn, ino, [name], change)

        await self.session.transact(op)

    # ------------------------------------------------------------------ names

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """Return the attributes of a directory entry. Raises ENOENT or ENOTDIR."""
        attr = await self.find(parent, name)
        if attr is None:
            raise fs_error(errno.ENOENT, repr(name))
        return attr

    async def find(self, parent: int, name: bytes) -> Attr | None:
        """Like `lookup`, but return None if the directory has no such name."""
        attr = await self._names.find(parent, name)
        if attr is None:
            return None
        if attr.kind == DIR:
            self.known_places.note(attr.ino, parent, name)
        return self.files.overlay(attr)

    async def find_held(self, parent: int, name: bytes) -> tuple[Attr | None, OpenFile | None]:
        """`find`, and open a regular file so that it outlives an unlink; see `Files.close`."""
        while True:
            attr = await self.find(parent, name)
            if attr is None or attr.kind != REG:
                return attr, None
            removal = self._removals.deleting.get(attr.ino)
            if removal is None:
                return attr, self.files.open(attr.ino)
            await removal.wait()

    async def readlink(self, ino: int) -> bytes:
        """Target of a symbolic link."""
        return await self.session.read(lambda txn: attributes.get_target(txn, ino))

    async def _create_inode(
        self,
        parent: int,
        name: bytes,
        kind: int,
        mode: int,
        caller: Caller,
        *,
        rdev: int = 0,
        target: bytes = b"",
        ino: int = 0,
        umask: int = 0,
        prepare: Callable[[Txn, int], None] | None = None,
    ) -> Attr:
        self._require_writable(parent)
        ino = ino or await self.session.allocate_ino()
        new = parent, name, kind, mode, ino, caller, self._time_ns()
        if kind == DIR:
            self.known_places.note(ino, parent, name)

        def op(txn: Txn) -> Attr:
            attr = self.namespace.create(txn, *new, rdev=rdev, target=target, umask=umask)
            if prepare is None:
                return attr
            prepare(txn, ino)
            return attributes.get_attr(txn, ino)

        try:
            return await self.session.transact(op)
        except FsError as e:
            if not await self.files.orphans.free_quota(e):
                raise
        return await self.session.transact(op)

    async def mkdir(
        self, parent: int, name: bytes, mode: int, caller: Caller = ROOT, *, umask: int = 0
    ) -> Attr:
        """Create a directory. `umask` applies unless the parent has a default ACL."""
        return await self._create_inode(parent, name, DIR, mode, caller, umask=umask)

    async def create_prepared(
        self,
        parent: int,
        name: bytes,
        kind: int,
        caller: Caller,
        prepare: Callable[[Txn, int], None],
    ) -> Attr:
        """Create a private file or directory, and run `prepare(txn, ino)` in that transaction."""
        return await self._create_inode(parent, name, kind, 0o700, caller, prepare=prepare)

    async def mknod(
        self,
        parent: int,
        name: bytes,
        st_mode: int,
        rdev: int = 0,
        caller: Caller = ROOT,
        *,
        umask: int = 0,
    ) -> Attr:
        """Create a file, FIFO, socket or device. The type is in `st_mode`."""
        kind = (st_mode >> 12) or REG
        if kind not in items.KINDS or kind in (DIR, LNK):
            raise fs_error(errno.EINVAL, f"type of file {kind}")
        return await self._create_inode(
            parent, name, kind, st_mode & 0o7777, caller, rdev=rdev, umask=umask
        )

    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller = ROOT) -> Attr:
        """Create a symbolic link."""
        target = bytes(immutable(target))
        return await self._create_inode(parent, name, LNK, 0o777, caller, target=target)

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        """Create a hard link, or give a file from `create_unnamed` its first name."""
        self._require_writable(ino, parent)
        now = self._time_ns()
        unnamed = self.files.is_unnamed(ino)
        await self._commits.commit_inode(ino)  # see `dfs.client.data.writing.earlier_writes`
        self._errors.check_new_name(ino)
        attr = await self.session.transact(
            lambda txn: self.namespace.link(txn, ino, parent, name, now, unnamed=unnamed)
        )
        if unnamed:
            self.files.mark_linked(ino)
        return self.files.overlay(attr)

    async def unlink(self, parent: int, name: bytes) -> Attr:
        """Remove a name, and return the attributes that the file had before.

        The file exists until its last handle is closed, on any client.
        """
        self._require_writable(parent)
        now = self._time_ns()
        unlink = self.namespace.unlink
        removal = PendingRemoval(self._removals)
        try:
            attr = await self.session.transact(
                lambda txn: unlink(txn, parent, name, now, partial(removal.may_be_open, txn))
            )
            self.files.overlay(attr)
            await self.files.check_unlinked(attr.ino)
        finally:
            removal.end()
        return attr

    async def rmdir(self, parent: int, name: bytes) -> Attr:
        """Remove an empty directory, and return the attributes that it had."""
        self._require_writable(parent)
        now = self._time_ns()
        if not self.session.has_pending:
            self.known_places.forget_removed()
        attr = await self.session.transact(lambda txn: self.namespace.rmdir(txn, parent, name, now))
        self.known_places.note_removal(attr.ino)
        return attr

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int = 0,
        known: tuple[int, int] = (0, 0),
        whiteout: tuple[int, Caller] | None = None,
    ) -> tuple[int, int]:
        """rename(2), with the flags RENAME_NOREPLACE = 1, RENAME_EXCHANGE = 2 and
        RENAME_WHITEOUT = 4.

        Returns (moved inode, replaced or exchanged inode or 0). `known` are the inodes that the
        caller expects under both names, or 0 for any. Raises `Misled` if another inode would be
        moved or exchanged. `whiteout` is the number and owner of the device that RENAME_WHITEOUT
        leaves; by default, it gets a new number and belongs to root.
        """
        self._require_writable(parent, new_parent)
        if flags & namespace.RENAME_WHITEOUT and not flags & namespace.RENAME_EXCHANGE:
            flags &= ~namespace.RENAME_WHITEOUT
            whiteout = whiteout or (await self.session.allocate_ino(), ROOT)
        now = self._time_ns()
        removal = PendingRemoval(self._removals)
        earlier = EarlierWrites(self.files.dirty, self._commits, self._errors)

        def op(txn: Txn) -> tuple[int, int]:
            is_open = partial(removal.may_be_open, txn)
            rename = self.namespace.rename
            found = rename(txn, parent, name, new_parent, new_name, now, is_open, flags, known)
            exchanged = flags & namespace.RENAME_EXCHANGE and found[1]
            earlier.require_committed(txn, found if exchanged else found[:1])
            if whiteout is not None:
                self.namespace.leave_whiteout(txn, parent, name, *whiteout, now)
            return found

        try:
            moved, other = await earlier.precede(partial(self.session.transact, op))
            self.known_places.note_rename(moved, new_parent, new_name)
            if flags & namespace.RENAME_EXCHANGE:
                self.known_places.note_rename(other, parent, name)
            elif other:
                await self.files.check_unlinked(other)
            return moved, other
        finally:
            removal.end()

    async def publish[T](
        self, change: Callable[[Txn, Callable[[int], bool]], T], unnamed: int | None = None
    ) -> T:
        """Run several `Namespace` operations as one transaction, and return the result.

        `change(txn, is_open)` must pass `is_open` to the operations that remove names. `unnamed` is
        a handle from `create_unnamed`, whose file `change` must link. Its data is committed first.
        """
        self._require_writable(ROOT_INO)
        removal = PendingRemoval(self._removals)
        affected: list[int] = []

        def op(txn: Txn) -> T:
            def is_open(ino: int) -> bool:
                affected.append(ino)
                return removal.may_be_open(txn, ino)

            affected.clear()
            return change(txn, is_open)

        if unnamed is not None:
            await self.flush(unnamed)
        try:
            result = await self.files.orphans.retry_on_quota(partial(self.session.transact, op))
            if unnamed is not None:
                linked = self.handles.file(unnamed).file.ino
                self.files.mark_linked(linked)
                affected.append(linked)  # another client may have removed it already
            for ino in affected:
                await self.files.check_unlinked(ino)
            return result
        finally:
            removal.end()

    # ------------------------------------------------------------------ files

    async def create(
        self,
        parent: int,
        name: bytes,
        mode: int,
        caller: Caller = ROOT,
        *,
        exclusive: bool = True,
        truncate: bool = False,
        readable: bool = True,
        umask: int = 0,
    ) -> tuple[Attr, int]:
        """Create a file and open it for writing. Returns (attributes, handle).

        Without `exclusive`, an existing regular file is opened instead, and truncated on request.
        """
        self._require_data_writable(parent)
        ino = await self.session.allocate_ino()
        file = self.files.open(ino)  # first, because an unlink may arrive before the commit's reply
        try:
            attr = await self._create_inode(parent, name, REG, mode, caller, ino=ino, umask=umask)
        except BaseException as e:
            await self.files.close(file)
            if not isinstance(e, FsError) or exclusive or e.errno != errno.EEXIST:
                raise
            attr = await self.lookup(parent, name)
            if attr.kind != REG:
                raise fs_error(errno.EISDIR if attr.is_dir else errno.ELOOP, repr(name)) from None
            handle = await self.open(attr.ino, readable=readable, writable=True, truncate=truncate)
            try:
                return await self.getattr(attr.ino), handle
            except FsError, trio.Cancelled:
                await self.release(handle)
                raise
        self.files.table.note_inode(file)
        return attr, self.handles.add(FileHandle(file, readable=readable, writable=True))

    async def create_unnamed(
        self, parent: int, mode: int, caller: Caller = ROOT, *, umask: int = 0
    ) -> tuple[Attr, int]:
        """Create and open a file without a name (O_TMPFILE). Closing deletes it unless linked.

        The file inherits its group and ACL from `parent`, and counts towards the quota.
        """
        self._require_data_writable(parent)
        ino = await self.session.allocate_ino()
        now = self._time_ns()
        file = self.files.open_orphan(ino, unnamed=True)

        def op(txn: Txn) -> Attr:
            return self.namespace.create_unnamed(txn, parent, mode, ino, caller, now, umask)

        try:
            attr = await self.files.orphans.retry_on_quota(partial(self.session.transact, op))
        except BaseException:
            await self.files.close(file)
            raise
        return attr, self.handles.add(FileHandle(file, readable=True, writable=True))

    async def open(
        self,
        ino: int,
        *,
        readable: bool = True,
        writable: bool = False,
        truncate: bool = False,
        refreshed: bool = False,
    ) -> int:
        """Update the view, then open a regular file. Raises ESTALE if the file is deleted.

        `refreshed`: the caller has already updated the view for this open.
        """
        if writable or truncate:
            self._require_data_writable(ino)
        if not refreshed:
            await self.session.refresh(ino)
        while True:
            fields = self.session.read_nowait(attributes.get_fields, ino)
            if fields is None:
                fields = await self.session.read(partial(attributes.get_fields, ino=ino))
            removal = self._removals.deleting.get(ino)
            if removal is None:
                break
            await removal.wait()  # the file is being deleted, unless that commit fails
        if fields[items.F_KIND] == DIR:
            raise fs_error(errno.EISDIR)
        if not (fields[items.F_NLINK] or self.files.is_open(ino)):  # it may be purged at any moment
            raise fs_error(errno.ESTALE, f"inode {ino:x} was unlinked")
        if truncate:
            self._errors.check_inode(ino)
            self._errors.settle(ino)  # The program replaces all that the file has lost.
        h = FileHandle(self.files.open(ino), readable=readable, writable=writable)
        if writable:
            self.files.table.note_inode(h.file)
        self._errors.opened(h)
        handle = self.handles.add(h)
        if truncate:  # even an empty file, because its times change
            try:
                await self.files.truncator.truncate(ino, 0)
            except FsError, trio.Cancelled:
                await self.release(handle)
                raise
        return handle

    def open_file(self, handle: int) -> tuple[Session, FileHandle]:
        """Return the session that has a handle's locks, and the handle. Raises EBADF."""
        return self.session, self.handles.file(handle)

    async def read(self, handle: int, offset: int, length: int) -> Buffer:
        """Read up to `length` bytes. The result is shorter only at the end of the file."""
        h = self.handles.file(handle)
        if not h.readable:
            raise fs_error(errno.EBADF, "not open for reading")
        data = await self.files.read(h, offset, length)
        h.require_valid()
        return data

    def read_with_callback(
        self, handle: int, offset: int, length: int, then: Callable[[Buffer | None], None]
    ) -> bool:
        """Start a small random read without a task, or return False if it needs `read`.

        After True, `then` is called once, perhaps at once. It gets exactly `length` bytes, or None
        if the caller must use `read` after all.
        """
        reader = self.files.page_reader
        if reader is None:
            return False
        return reader.read_with_callback(self.handles.file(handle), offset, length, then)

    def read_whole_nowait(self, handle: int, limit: int, held: int = 0) -> Buffer | None:
        """Return a whole file of up to `limit` bytes if that needs no wait, otherwise None.

        The file must be clean and have no other handles on this client, except `held` from
        `find_held`.
        """
        file = self.handles.file(handle).file
        if file.handles != 1 + held:
            return None
        return self.files.reader.read_whole_nowait(file, limit)

    def write_nowait(self, handle: int, offset: int, data: Buffer, appends: bool = False) -> bool:
        """The short path of `write`, or of an `append` to a file that ends at `offset`.

        False means that nothing was written, because the write is large, must wait, or may fail.
        Raises `FsError` only for a handle that is unknown or revoked.
        """
        h = self.handles.file(handle)
        errors = self._errors
        if not h.writable or (errors.losses and errors.is_unreported(h)):
            return False
        if self._copy_writes:
            data = immutable(data)
        if not self._writeback.write_nowait(h.file, offset, data, appends):
            return False
        if appends:
            h.file.appender = h
        return True

    async def write(self, handle: int, offset: int, data: Buffer, *, cached: bool = False) -> int:
        """Buffer all of `data` and return its length. The caller may then reuse the buffer.

        A write that fails has no effect. It fails once after a failed write-back of the file. With
        `cached`, neither an outage nor a lack of room fails it: the data comes from a page cache,
        which would discard it.
        """
        h = self._writable(handle)
        if self._copy_writes:
            data = immutable(data)
        if not cached and self.write_nowait(handle, offset, data):
            return len(data)
        check = partial(self._errors.check, h)
        return await self._writeback.write(h.file, offset, data, cached, check)

    async def append(self, handle: int, data: Buffer, *, at: int = -1, more: bool = False) -> int:
        """`write` to the end of the file, and return the provisional offset of the data.

        The commit decides the final offset, so clients that append concurrently never overwrite
        each other. The data of one call stays in one piece. A caller that is the only writer can
        pass the offset as `at`. `more`: the next call may continue the same piece, so a commit
        briefly waits for it.
        """
        h = self._writable(handle)
        if self._copy_writes:
            data = immutable(data)
        end = h.file.known_end if at == -1 else at
        if not more and self.write_nowait(handle, end, data, appends=True):
            return end
        h.file.appender = h
        check = partial(self._errors.check, h)
        return await self._writeback.append(h.file, data, at=at, more=more, check=check)

    def _writable(self, handle: int) -> FileHandle:
        h = self.handles.file(handle)
        if not h.writable:
            raise fs_error(errno.EBADF, "not open for writing")
        return h

    # ------------------------------------------------------------------ parts of files

    async def require_room(self, handle: int, start: int, end: int) -> None:
        """Raise EDQUOT or ENOSPC if the range [start, end) of a file could not be written now.

        Nothing is reserved. Data that the file has anywhere is assumed to lie in the range.
        """
        if end > attributes.MAX_SIZE:
            raise fs_error(errno.EFBIG)
        attr = await self.getattr(self._file_to_change(handle)[0].ino)
        # The range needs at least its part beyond the end of the file, and at least its length
        # minus all the data that the file has, which is `size - holes`.
        needed = max(0, end - max(start, attr.size), end - start - attr.size + attr.holes)

        def admit(txn: Txn) -> None:
            inode = attributes.get_inode(txn, attr.ino)
            more = needed - max(0, reserved_end(txn, attr.ino, inode) - attr.size)
            if self.quota.by_directory and attr.nlink:
                self.quota.admit_in(txn, inode.parent, more, 0)
            self.quota.admit(txn.get, more, 0)

        if needed:
            await self.files.orphans.retry_on_quota(partial(self.session.read_committed, admit))
        total, free = self._capacity()
        if total and needed > free:
            raise fs_error(errno.ENOSPC, f"{needed} bytes are needed, and {free} are free")

    async def allocate(
        self,
        handle: int,
        end: int,
        *,
        start: int | None = None,
        keep_size: bool = False,
        zero: bool = False,
    ) -> None:
        """Reserve quota for writes to [start, end), as fallocate(2) does. Raises EDQUOT.

        `start` is the end of the file by default. The file is extended with zeros, unless
        `keep_size` is set. `zero` also replaces the data in the range.
        """
        file, check = self._file_to_change(handle)
        if end > attributes.MAX_SIZE:
            raise fs_error(errno.EFBIG)
        if start is None:
            start = min((await self.getattr(file.ino)).size, end)
        await self.ranges.allocate(file, start, end, check, replace=zero, keep_size=keep_size)

    async def clear(self, handle: int, start: int, end: int, *, extend: bool = False) -> None:
        """Punch the hole [start, end). With `extend`, the file grows to `end` if it is shorter."""
        file, check = self._file_to_change(handle)
        await self.ranges.clear(file, start, end, end if extend else 0, check)

    async def copy(self, source: int, start: int, handle: int, at: int, length: int) -> int:
        """Copy a range between open files, or within one, and return the number of bytes copied.

        Both ranges then share the same chunks, unless that would end a lease for a small copy.
        Raises EINVAL if the ranges overlap.
        """
        h = self.handles.file(source)
        if not h.readable:
            raise fs_error(errno.EBADF, "not open for reading")
        file, check = self._file_to_change(handle)
        if (
            few := await self.ranges.cheaper_to_rewrite(h.file, start, file, at, length)
        ) is not None:
            return few and await self.write(handle, at, await self.read(source, start, few))
        return await self.ranges.copy(h.file, start, file, at, length, check)

    async def find_data(self, handle: int, start: int) -> int:
        """Return the first offset from `start` on that has data (SEEK_DATA). Raises ENXIO."""
        return await self.ranges.find(self.handles.file(handle).file, start, find_data)

    async def find_hole(self, handle: int, start: int) -> int:
        """Return the offset of the next hole, or the end of the file (SEEK_HOLE). Raises ENXIO."""
        return await self.ranges.find_hole(self.handles.file(handle).file, start)

    def _file_to_change(self, handle: int) -> tuple[OpenFile, Callable[[], None]]:
        """Return the file of a writable handle, and a check that the handle is not revoked."""
        h = self._writable(handle)
        return h.file, h.require_valid

    async def flush(self, handle: int, *, owner: int | None = None) -> None:
        """Commit the file's writes for close(2), and raise any write error.

        Under the write lease the commit may be only local, unless `durable_close` is set. `owner`
        is the closing process, whose fcntl(2) locks on the file are released.
        """
        h = self.handles.file(handle)
        if owner is not None:
            await self.locks.descriptor_closed(h, owner)
        self._commits.end_lone_append(h.file)
        try:
            if not self._commits.commit_nowait(h.file, finished=not self.durable_close):
                await self._writeback.flush(h.file)
            if self.durable_close and h.writable:
                await self._sync_session()
        except FsError as e:
            if h.writable and not h.revoked:
                self._errors.mark_reported(h.ino)
                self._writeback.note_reported_failure(h.file, e)
            raise
        if h.writable:
            self._errors.check_close(h)
            if self.kernel_times:  # Few programs sync what they write into the writeback cache.
                self._writeback.report_overdraft(h.file)

    async def fsync(self, handle: int) -> None:
        """Commit the file's writes, and wait until they are durable on a majority of the replicas.

        dfs/client/session/README.md describes the route of an fsync and its fast paths.
        """
        h = self.handles.file(handle)
        committed = self._begin_fsync(h)
        try:
            if not committed:
                await self._writeback.flush_for_sync(h.file)
            await self._sync_session()
        except FsError as e:
            if h.writable and not h.revoked:
                self._writeback.note_reported_failure(h.file, e)
                self._errors.sync_failed(h, e)
            raise
        self._errors.check_sync(h)
        self._writeback.report_overdraft(h.file)

    def fsync_with_callback(self, handle: int, then: Callable[[bool], None]) -> bool:
        """Fast path of `fsync` that needs no task, for inline data under the write lease.

        If this returns False, call `fsync`. Otherwise `then` is called once, possibly before this
        returns. Its argument is True on success, and False if `fsync` must determine the error.
        """
        h = self.handles.file(handle)

        def synced(result: bool | DfsError) -> None:
            has_loss = h.revoked or (self._errors.losses and self._errors.is_pending(h))
            then(result is True and not (has_loss or h.file.failures.overdraft))

        return self._begin_fsync(h) and self.session.sync_with_callback(synced)

    def _begin_fsync(self, h: FileHandle) -> bool:
        """Do the part of an fsync that needs no wait. Returns whether the writes are committed."""
        h.file.end_append()  # The kernel lets no fsync overlap a write(2).
        h.file.count_sync()
        return self._commits.commit_nowait(h.file, syncing=True)

    async def _sync_session(self) -> None:
        """Wait until all local commits are durable."""
        try:
            await self.session.sync()
        except FsError as e:
            will_retry = self.session.statistics()["pending"]
            if e.errno != errno.ENOSPC and self.quota.full and will_retry:
                raise fs_error(errno.ENOSPC, self.quota.full) from e
            raise

    async def release(self, handle: int) -> None:
        """Close a handle and commit the remaining writes. Errors are logged, not raised."""
        h = self.handles.pop(handle)
        if not isinstance(h, FileHandle):
            return
        if h.pattern is not None:
            self.files.reader.read_ahead.end(h.pattern)
        if h.file.append_rest is not None:
            h.end_append()
        if h.file.failures.fate is WriteFate.FAILED and not self._commits.keeps_writes:
            self._drop_failed_writes(h)
        self._errors.closed(h.ino)
        await (self.locks.close(h) if h.locks else self.files.close(h.file))

    def _drop_failed_writes(self, closed: FileHandle) -> None:
        """Give up the writes whose failure was reported, once no writer is left to sync them."""
        others = self.handles.of_inode(closed.ino)
        if not any(isinstance(other, FileHandle) and other.writable for other in others):
            self._errors.discard_writes(closed.file, "the file was closed after its commit failed")
            self._errors.mark_reported(closed.ino)

    # COMPAT(0.4): the `LockSpec` parameters keep the name `claim`, which callers may pass.
    async def lock(
        self, handle: int, claim: LockSpec, *, shared: bool = False, wait: bool = True
    ) -> None:
        """Lock a file or a byte range against all clients; see `FileLocks.lock`."""
        await self.locks.lock(self.handles.file(handle), claim, shared=shared, wait=wait)

    def unlock_nowait(self, handle: int, claim: LockSpec) -> bool:
        """Fast path of `unlock`. If it returns False, call `unlock`."""
        return self.locks.unlock_nowait(self.handles.file(handle), claim)

    async def unlock(self, handle: int, claim: LockSpec) -> None:
        """Commit the buffered writes, then unlock; see `FileLocks.unlock`."""
        await self.locks.unlock(self.handles.file(handle), claim)

    async def find_lock(
        self, handle: int, claim: LockSpec, *, shared: bool = False
    ) -> RangeLock | None:
        """Return the first lock that conflicts with this one; see `FileLocks.find`."""
        return await self.locks.find(self.handles.file(handle), claim, shared=shared)

    # ------------------------------------------------------------------ directories

    async def opendir(self, ino: int) -> int:
        """Update the view, then open a directory. Raises ENOENT or ENOTDIR."""
        h = DirHandle(ino, await self._names.open_directory(ino))
        self._errors.opened(h)
        return self.handles.add(h)

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        if (h := self.handles.pop(handle)) is not None:
            self._errors.closed(h.ino)

    async def fsyncdir(self, handle: int) -> None:
        """Wait until all operations on names are durable on a majority of the replicas.

        Raises EIO if acknowledged changes to the directory were lost.
        """
        h = self.handles.directory(handle)
        self._errors.check_sync(h)
        try:
            await self._sync_session()
        except FsError as e:
            self._errors.sync_failed(h, e)
            raise
        self._errors.check_sync(h)

    async def readdir(
        self, handle: int, cookie: int = 0, limit: int = SCAN
    ) -> builtins.list[Entry]:
        """Return the entries after `cookie` in cookie order, without `.` and `..`; none at the end.

        A name that exists throughout the listing is returned exactly once, however the directory
        changes. Call `returned` for each entry that the reader consumes, so that the listing can
        resume between names with the same cookie.
        """
        h = self.handles.directory(handle)
        return await self._entries(h, cookie, limit, h.taken(cookie))

    async def readdir_names(
        self, handle: int, cookie: int = 0, limit: int = SCAN
    ) -> builtins.list[Name]:
        """Like `readdir`, but without attributes, so that no inodes are read."""
        h = self.handles.directory(handle)
        ino = h.ino
        taken = h.taken(cookie)

        def op(txn: Txn) -> list[Name]:
            self.namespace.directory(txn, ino)
            return [*listing.names(txn, ino, cookie, limit, taken)]

        return await self.session.read(op)

    def returned(self, handle: int, name: bytes, cookie: int) -> None:
        """Record that the reader of a directory has consumed an entry."""
        self.handles.directory(handle).advance(name, cookie)

    async def list(
        self, ino: int, cookie: int = 0, limit: int = SCAN, taken: Collection[bytes] = ()
    ) -> builtins.list[Entry]:
        """Return the entries after `cookie`. With `taken`, also the other names at `cookie`."""
        h = DirHandle(ino, await self._names.open_directory(ino))
        return await self._entries(h, cookie, limit, taken)

    async def _entries(
        self, h: DirHandle, cookie: int, limit: int, taken: Collection[bytes]
    ) -> builtins.list[Entry]:
        entries = await self._names.entries(h.ino, cookie, limit, taken, h.confirmed)
        overlay = self.files.overlay
        for name, _, attr in entries:
            if attr.kind == DIR:
                self.known_places.note(attr.ino, h.ino, name)
            overlay(attr)
        return entries

    # Released names. They forward, so that they reach the overrides of subclasses.

    def fsync_soon(self, handle: int, then: Callable[[bool], None]) -> bool:
        """COMPAT(0.2): `fsync_with_callback`."""
        return self.fsync_with_callback(handle, then)

    def unlock_here(self, handle: int, claim: LockSpec) -> bool:
        """COMPAT(0.2): `unlock_nowait`."""
        return self.unlock_nowait(handle, claim)

    def whole_nowait(self, handle: int, limit: int, held: int = 0) -> Buffer | None:
        """COMPAT(0.2): `read_whole_nowait`."""
        return self.read_whole_nowait(handle, limit, held)


__all__ = ["ROOT_INO", "Attr", "Caller", "Entry", "FileSystem", "FsStats"]
if TYPE_CHECKING:  # COMPAT(0.1): an import of the function would be a cycle.
    from contextlib import AbstractAsyncContextManager

    from dfs.client.connect import Cluster
    from dfs.client.options import FileSystemOptions

    def open_filesystem(
        cluster: "Cluster",
        volume: bytes,
        chunks: Callable[[Session], ChunkStore],
        *,
        mode: str = ...,
        name: str = ...,
        deadline: float = ...,
        delegate: bool = ...,
        warm: bool = ...,
        **options: Unpack["FileSystemOptions"],
    ) -> "AbstractAsyncContextManager[FileSystem]":
        """See `dfs.compat.adapters.open_filesystem`."""

else:
    __all__ += ["open_filesystem"]  # dfs.compat provides it
