"""`FileSystem`: the VFS of dfs, defined here and only here.

An inode-based POSIX file system on one session at one volume: no FUSE types, no paths (see
`dfs.client.paths`), no permission checks (the kernel does those for a mount; a library client has
the rights of its credentials).  Names are bytes, times nanoseconds, errors `FsError`.

Every operation on names or attributes is committed before it returns; under the volume's delegation
it is committed here, and `fsync` makes it durable (`dfs.client.session.write_lease`).  File data is
written back: it is committed by `flush`, `fsync`, `release`, or a second after it was written (see
`dfs.client.data.files`).  Looking (`lookup`, `getattr`, `readdir`) answers from the session's view,
at most 1.5 s old; `open` first brings the view up to date, so that it sees whatever was closed
before, on any client.  All of it stands in one module so that there is one place to look it up.
"""

import builtins
import errno
import logging
from collections.abc import Callable, Collection, Container
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import trio

from dfs.base.buffers import immutable
from dfs.base.codec import Buffer
from dfs.base.ids import COUNTER_BITS, HISTORY_INO, ROOT_INO
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.cache import BUDGET
from dfs.client.data.contents import find_data, find_hole
from dfs.client.data.filelocks import FileLocks, LockClaim
from dfs.client.data.files import Files
from dfs.client.data.handles import DirHandle, FileHandle, HandleTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.orphans import OrphanPurger
from dfs.client.data.quota import Quota
from dfs.client.data.ranges import RangeOperations
from dfs.client.data.removal import PendingRemoval, PendingRemovals
from dfs.client.data.write_errors import WriteErrors
from dfs.client.posix import attributes, listing, namespace, privileges
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.listing import Entry, Name
from dfs.client.posix.namespace import Caller, Namespace
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.volume import items
from dfs.volume.items import DIR, LNK, REG
from dfs.volume.locks import RangeLock
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

ROOT = Caller(0, 0)
ROOM_INTERVAL = 0.5  # seconds between attempts of an unmount that waits for room
NEWS = 1_500_000_000  # nanoseconds, for which a view may be old (`dfs.client.session.freshness`)
HELD = 4096  # orphans that are named to the home; if there are more, it is told of any
SCAN = 256  # entries that one look into a directory reads


class FsStats(NamedTuple):
    """What `statfs` shows, in bytes and inodes; 0 in a total = no limit known."""

    total: int
    free: int
    used: int
    inodes: int
    free_inodes: int


class FileSystem:
    """The file system of one volume; see the module's docstring.

    `clear_privileges`: whether a change clears set-ID bits and file capabilities here; a FUSE mount
    decides that by the caller.  `kernel_times`: whether a write leaves the times of its
    file alone; a kernel with a writeback cache writes later than the program did, and sets them.
    `copy_writes`: whether `write` and `append` copy mutable buffers.  A caller that turns this off
    must pass flat byte buffers and must never change them afterwards.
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
        hash_bits: int = items.HASH_BITS,
        capacity: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        """Compose on a running session; `capacity` returns (total, free) bytes of the cluster."""
        params = session.params
        self.session = session
        self.read_only = session.mode != "rw"
        self.quota = quota = Quota(params, session)
        self.namespace = Namespace(params["salt"], bits=hash_bits, quota=quota)
        self.handles = HandleTable()
        self.files = Files(
            session,
            chunks,
            self.namespace,
            quota,
            cache_bytes=cache_bytes,
            clear_privileges=clear_privileges,
            kernel_times=kernel_times,
        )
        self.ranges = RangeOperations(session, self.files)
        self.locks = FileLocks(session, self.files, self.handles)
        self._capacity = capacity
        self._chunks = chunks
        self._encrypted = False  # known once it runs, unless it is read-only
        self._copy_writes = copy_writes
        self._clear_privileges = clear_privileges
        self._removals = removals = PendingRemovals(session, self.files.is_open)
        self._leaving = removals.leaving  # inodes that are gone once a commit is answered
        self._orphans = (
            None if self.read_only else OrphanPurger(session, self.namespace, self.files)
        )
        self.purge_after: trio.Event | None = None  # see `OrphanPurger.run`; set it before `run`
        session.holds(self._holding)
        self.files.commits.lost = self.handles.lose
        self._untold = WriteErrors(session, self.files, quota)
        self._room_until: float | None = None  # when the end stops waiting for room
        self.loss: BaseException | None = None  # what `shut_down` raised last
        self._time_ns = session.cluster.clock.time_ns

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """See `dfs.client.data.quota.Quota.refuse`; the cluster is full or is not any more."""
        self.namespace.quota.refuse(full, full_of_data, coming=coming)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Background work (write-back, read-ahead, orphans); until cancelled."""
        if not self.read_only:
            secret = await self.session.read(lambda txn: txn.get(items.SECRET_KEY))
            if secret is not None:
                self._encrypted, self.files.commits.inline = True, False
        async with trio.open_nursery() as nursery:
            await nursery.start(self.files.run)
            if not self.read_only:
                self.session.on_flush(self.files.commit_all)
            if self._orphans is not None:
                self.quota.make_room = self._orphans.make_room
                nursery.start_soon(self._orphans.run, self.purge_after)
            task_status.started()

    async def shut_down(self) -> None:
        """Commit all dirty data; raises the first error after having tried everything.

        Whoever is told that the homes' disks are full cannot try again, so it waits for room as
        long as for a quorum, the first time.
        """
        clock = self.session.cluster.clock
        if self._room_until is None:
            self._room_until = clock.monotonic() + self.session.deadline
        while True:
            try:
                try:
                    await self.files.flush_all()
                finally:
                    await self.session.commit_pending()
            except FsError as e:
                self.loss = e
                if e.errno != errno.ENOSPC or not self.session.full:
                    raise
                if clock.monotonic() > self._room_until:
                    raise
                await trio.sleep(ROOM_INTERVAL)
            else:
                return

    def statistics(self) -> dict[str, Any]:
        """Counters for people."""
        return {
            "session": self.session.statistics(),
            "files": self.files.statistics(),
            "handles": len(self.handles),
        }

    def is_orphan(self, ino: int) -> bool:
        """Whether a file is open here and has no name any more."""
        return ino in self.files.orphans

    def _holding(self) -> tuple[int, ...]:
        """Files without a name that are open here; see `Session.holds`."""
        held = self.files.orphans
        if self.files.unsure or len(held) > HELD:
            return (0,)
        return (*held, *self._removals.kept)

    def _writable(self, *inodes: int) -> None:
        """Raise EROFS if the volume is read-only, or one of the inodes is of a past state."""
        if self.read_only or max(inodes) >= HISTORY_INO:
            raise fs_error(errno.EROFS)

    def _may_write_data(self, ino: int) -> None:
        """`_writable`, and raise ENOKEY if file data would be stored as plain text by mistake."""
        self._writable(ino)
        if self._encrypted and not self._chunks.encrypts:
            raise FsError(
                "the volume is encrypted, and this file system does not have its key: open the"
                " volume with `dfs.open_volume`, whose result has the file system as `fs`",
                errno.ENOKEY,
            )

    # ------------------------------------------------------------------ attributes

    async def getattr(self, ino: int) -> Attr:
        """Attributes, with what this client wrote and has not committed yet."""
        attr = await self.session.read(lambda txn: attributes.get_attr(txn, ino))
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
        """chmod, chown, truncate and utimens; None leaves a field as it is.

        Whatever is asked for changes ctime, nothing at all (a chown to -1, -1) included.
        `through`: the handle by which a file is truncated, if it is.
        """
        self._writable(ino)
        if size is not None:
            h = None if through is None else self.handles.file(through)
            await self.files.truncate(ino, size, partial(self.locks.check, h) if h else None)
        if size is None or not (mode is uid is gid is atime is mtime is ctime is None):
            if mtime is not None or mode is not None:
                await self.files.commit(ino)
            now = self._time_ns()

            def change(txn: Txn) -> items.Inode:
                inode = attributes.set_attr(
                    txn,
                    ino,
                    now,
                    mode=mode,
                    uid=uid,
                    gid=gid,
                    atime=atime,
                    mtime=mtime,
                    ctime=ctime,
                )
                if self._clear_privileges and (uid is not None or gid is not None):
                    privileges.drop_capabilities(txn, ino, inode)
                return inode

            inode = await self.session.transact(change)
            if mtime is not None:
                self.files.timed(ino)
            return self.files.overlay(Attr(ino, inode))
        return await self.getattr(ino)

    async def statfs(self) -> FsStats:
        """Size and use of the volume: its quota, or else the cluster's capacity."""
        quota = self.namespace.quota
        value, limits = await self.session.read(
            lambda txn: (txn.get(items.USAGE_KEY), quota.limits(txn.get))
        )
        used, inodes = items.decode_usage(value) if value is not None else (0, 0)
        total, free = self._capacity()
        if limits[0]:
            room = max(0, limits[0] - used - quota.reserved)
            total, free = limits[0], min(free, room) if total else room
        free_inodes = max(0, (limits[1] or 1 << 40) - inodes)
        if quota.full or quota.full_of_data:
            total, free = total or used, 0
        return FsStats(total, free, used, inodes, 0 if quota.full else free_inodes)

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
        """Set an extended attribute; `flags` as of setxattr(2).

        `groups`: of a caller that may not give files to others; None = it may do everything.
        """
        self._writable(ino)
        now, value = self._time_ns(), bytes(immutable(value))
        if self._clear_privileges and name == privileges.CAPABILITY:
            await self.files.commit(ino)  # or earlier writes would remove it
        await self.session.transact(
            lambda txn: attributes.set_xattr(txn, ino, name, value, now, flags, groups)
        )

    async def removexattr(self, ino: int, name: bytes) -> None:
        """Remove an extended attribute; raises ENODATA."""
        self._writable(ino)
        now = self._time_ns()
        await self.session.transact(lambda txn: attributes.remove_xattr(txn, ino, name, now))

    # ------------------------------------------------------------------ names

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """What a name stands for; raises ENOENT, ENOTDIR."""
        attr = await self.find(parent, name)
        if attr is None:
            raise fs_error(errno.ENOENT, repr(name))
        return attr

    async def find(self, parent: int, name: bytes) -> Attr | None:
        """What a name stands for, None if nothing; raises ENOENT, ENOTDIR for the directory.

        Where others write, a name is only absent after a look at the newest state: who has been
        told that a file is there must find it.  So it is with what somebody else has just made, who
        may have set its mode or owner since: a program that is copied here can be run there.
        """
        session, lookup = self.session, self.namespace.lookup
        try:
            attr = await session.read(lambda txn: lookup(txn, parent, name))
        except FsError as e:
            if e.errno != errno.ENOENT or session.alone:
                raise
            attr = None
        if (attr is None or self._is_news(attr)) and not session.alone:
            await session.refresh()
            attr = await session.read(lambda txn: lookup(txn, parent, name))
        return self.files.overlay(attr) if attr is not None else None

    def _is_news(self, attr: Attr) -> bool:
        """Whether another client has made this a moment ago, as far as clocks agree."""
        recent = abs(self._time_ns() - attr.btime) < NEWS
        return recent and attr.ino >> COUNTER_BITS != self.session.sid

    async def find_held(self, parent: int, name: bytes) -> tuple[Attr | None, OpenFile | None]:
        """`find`, and count a regular file as open: it outlives the removal of its name from here.

        `files.close` gives up the file that is returned.
        """
        while True:
            attr = await self.find(parent, name)
            if attr is None or attr.kind != REG:
                return attr, None
            leaving = self._leaving.get(attr.ino)
            if leaving is None:
                return attr, self.files.open(attr.ino)
            await leaving.wait()

    async def readlink(self, ino: int) -> bytes:
        """Target of a symbolic link."""
        return await self.session.read(lambda txn: attributes.get_target(txn, ino))

    async def _make(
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
    ) -> Attr:
        self._writable(parent)
        ino, now = ino or self.session.mint_ino(), self._time_ns()
        create = self.namespace.create

        def op(txn: Txn) -> Attr:
            return create(
                *(txn, parent, name, kind, mode, ino, caller, now),
                rdev=rdev,
                target=target,
                umask=umask,
            )

        try:
            return await self.session.transact(op)
        except FsError as e:
            if e.errno != errno.EDQUOT or not await self.quota.reclaim():
                raise
        return await self.session.transact(op)

    async def mkdir(
        self, parent: int, name: bytes, mode: int, caller: Caller = ROOT, *, umask: int = 0
    ) -> Attr:
        """Make a directory; `umask` counts where no access control list is inherited."""
        return await self._make(parent, name, DIR, mode, caller, umask=umask)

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
        """Make a file, FIFO, socket or device; the type is in `st_mode`."""
        kind = (st_mode >> 12) or REG
        if kind not in items.KINDS or kind in (DIR, LNK):
            raise fs_error(errno.EINVAL, f"type of file {kind}")
        return await self._make(
            parent, name, kind, st_mode & 0o7777, caller, rdev=rdev, umask=umask
        )

    async def symlink(self, parent: int, name: bytes, target: bytes, caller: Caller = ROOT) -> Attr:
        """Make a symbolic link."""
        target = bytes(immutable(target))
        return await self._make(parent, name, LNK, 0o777, caller, target=target)

    async def link(self, ino: int, parent: int, name: bytes) -> Attr:
        """Give a file one more name, or its first one if it was made without."""
        self._writable(ino, parent)
        now, unnamed = self._time_ns(), self.files.is_unnamed(ino)
        attr = await self.session.transact(
            lambda txn: self.namespace.link(txn, ino, parent, name, now, unnamed=unnamed)
        )
        if unnamed:
            self.files.named(ino)
        return self.files.overlay(attr)

    async def unlink(self, parent: int, name: bytes) -> Attr:
        """Remove a name; an open file lives on until its last handle is closed, on any client.

        Returns the attributes of what the name stood for, as they were.
        """
        self._writable(parent)
        now = self._time_ns()
        unlink = self.namespace.unlink
        removal = PendingRemoval(self._removals)
        try:
            attr = await self.session.transact(
                lambda txn: unlink(txn, parent, name, now, removal.within(txn))
            )
            self.files.overlay(attr)
            await self.files.check_unlinked(attr.ino)
        finally:
            removal.end()
        return attr

    async def rmdir(self, parent: int, name: bytes) -> Attr:
        """Remove an empty directory; returns its attributes, as they were."""
        self._writable(parent)
        now = self._time_ns()
        return await self.session.transact(lambda txn: self.namespace.rmdir(txn, parent, name, now))

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int = 0,
        known: tuple[int, int] = (0, 0),
    ) -> tuple[int, int]:
        """rename(2); flags RENAME_NOREPLACE = 1, RENAME_EXCHANGE = 2.

        `known`: what the caller takes both names for, 0 if he does not care; raises `Misled` if
        what he moves, or exchanges, is something else.
        Returns (inode moved, inode replaced or exchanged or 0).
        """
        self._writable(parent, new_parent)
        now = self._time_ns()
        removal = PendingRemoval(self._removals)
        try:
            moved, other = await self.session.transact(
                lambda txn: self.namespace.rename(
                    *(txn, parent, name, new_parent, new_name, now),
                    *(removal.within(txn), flags, known),
                )
            )
            if other and not flags & namespace.RENAME_EXCHANGE:
                await self.files.check_unlinked(other)
            return moved, other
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
        """Make a file and open it for writing; returns (attributes, handle).

        Not `exclusive`: an existing regular file is opened instead, and truncated if asked.
        """
        self._may_write_data(parent)
        ino = self.session.mint_ino()
        file = self.files.open(ino)  # from now on: others may remove it before we know it is there
        try:
            attr = await self._make(parent, name, REG, mode, caller, ino=ino, umask=umask)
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
            except FsError:
                await self.release(handle)
                raise
        return attr, self.handles.add(FileHandle(file, readable=readable, writable=True))

    async def create_unnamed(
        self, parent: int, mode: int, caller: Caller = ROOT, *, umask: int = 0
    ) -> tuple[Attr, int]:
        """Make a file without a name and open it; it is gone when it is closed, unless `link`ed.

        It gets its group and access list from a directory, and counts in the quota.
        """
        self._may_write_data(parent)
        ino, now = self.session.mint_ino(), self._time_ns()
        file = self.files.open_unnamed(ino)
        create = self.namespace.create_unnamed
        try:
            attr = await self.quota.with_room(
                lambda: self.session.transact(
                    lambda txn: create(txn, parent, mode, ino, caller, now, umask)
                )
            )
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
        """Open a regular file after bringing the view up to date; raises ESTALE when it is gone.

        `refreshed`: somebody did that for this open already.
        """
        if writable or truncate:
            self._may_write_data(ino)
        if not refreshed:
            await self.session.refresh()
        while True:
            attr = await self.session.read(lambda txn: attributes.get_attr(txn, ino))
            leaving = self._leaving.get(ino)
            if leaving is None:
                break
            await leaving.wait()  # its last name is being removed: then it is gone, or stays
        if attr.kind == DIR:
            raise fs_error(errno.EISDIR)
        if not attr.nlink and not self.files.is_open(ino):  # it may be purged at any moment
            raise fs_error(errno.ESTALE, f"inode {ino:x} was unlinked")
        handle = self._open(ino, readable=readable, writable=writable)
        if truncate:  # an empty file too: its times change
            try:
                await self.files.truncate(ino, 0)
            except FsError:
                await self.release(handle)
                raise
        return handle

    def _open(self, ino: int, *, readable: bool, writable: bool) -> int:
        file = self.files.open(ino)
        return self.handles.add(FileHandle(file, readable=readable, writable=writable))

    def open_file(self, handle: int) -> tuple[Session, FileHandle]:
        """An open file, and the session that has its locks; raises EBADF."""
        return self.session, self.handles.file(handle)

    async def read(self, handle: int, offset: int, length: int) -> Buffer:
        """Up to `length` bytes; shorter only at the end of the file."""
        h = self.handles.file(handle)
        if not h.readable:
            raise fs_error(errno.EBADF, "not open for reading")
        if h.locks_lost:
            self.locks.check(h)
        data = await self.files.read(h, offset, length)
        if h.locks_lost:  # meanwhile
            self.locks.check(h)
        return data

    def read_whole_nowait(self, handle: int, limit: int, held: int = 0) -> Buffer | None:
        """All of a file of up to `limit` bytes, without a wait; None where it is not as simple.

        Which is: nobody else has it open here, all is committed, and all of it is at hand.  `held`:
        how often it is by `find_held`, which does not count.
        """
        return self.files.read_whole_nowait(self.handles.file(handle), limit, held)

    async def write(self, handle: int, offset: int, data: Buffer) -> int:
        """Write all of `data`; returns its length in bytes.  The caller may then reuse the buffer.

        Raises the error of an earlier write-back of the file, once.
        """
        h = self.handles.file(handle)
        if not h.writable:
            raise fs_error(errno.EBADF, "not open for writing")
        if h.locks_lost:
            self.locks.check(h)
        if h.loss_unreported:
            self._untold.tell(h)
        if self._copy_writes:
            data = immutable(data)
        try:
            written = await self.files.write(h.file, offset, data)
        except FsError:
            h.loss_unreported = False  # that was it, if it has been lost meanwhile
            raise
        if h.locks_lost:  # meanwhile: others may have written there
            self.files.give_up(h.file.ino)
            self.locks.check(h)
        return written

    async def append(self, handle: int, data: Buffer, *, at: int = -1, more: bool = False) -> int:
        """`write` to the end of the file; returns where that seems to be.

        Of several clients that append at once each finds its place when it commits, and none
        overwrites what another one wrote.  What is appended at once stays in one piece.

        `at`: where the file ends, or where else it belongs, for who knows that nobody else writes.
        `more`: the next call may bring the rest of the same piece; so may a moment pass.
        """
        h = self.handles.file(handle)
        if not h.writable:
            raise fs_error(errno.EBADF, "not open for writing")
        if h.locks_lost:
            self.locks.check(h)
        if h.loss_unreported:
            self._untold.tell(h)
        if self._copy_writes:
            data = immutable(data)
        h.file.grower = h
        try:
            return await self.files.append(h.file, data, at=at, more=more)
        except FsError:
            h.loss_unreported = False  # likewise
            raise

    # ------------------------------------------------------------------ parts of files

    async def allocate(self, handle: int, end: int) -> None:
        """Make a file `end` bytes long at least, with zeros; raises EDQUOT."""
        file, check = self._written(handle)
        await self.ranges.clear(file, 0, 0, end, check)

    async def clear(self, handle: int, start: int, end: int, *, extend: bool = False) -> None:
        """Make a hole of [start, end), which reads as zeros; `extend`: also beyond the end."""
        file, check = self._written(handle)
        await self.ranges.clear(file, start, end, end if extend else 0, check)

    async def copy(self, source: int, start: int, handle: int, at: int, length: int) -> int:
        """Copy a part of an open file into one, or to another place; returns how much it was.

        No bytes are moved: both refer to the same chunks from then on.  Raises EINVAL if the parts
        overlap.
        """
        h = self.handles.file(source)
        if not h.readable:
            raise fs_error(errno.EBADF, "not open for reading")
        if h.locks_lost:
            self.locks.check(h)
        file, check = self._written(handle)
        return await self.ranges.copy(h.file, start, file, at, length, check)

    async def find_data(self, handle: int, start: int) -> int:
        """Where the next data is, from `start` on; raises ENXIO if there is none."""
        return await self.ranges.find(self.handles.file(handle).file, start, find_data)

    async def find_hole(self, handle: int, start: int) -> int:
        """Where the next hole is, which is at the end of the file if nowhere else; raises ENXIO."""
        return await self.ranges.find(self.handles.file(handle).file, start, find_hole)

    def _written(self, handle: int) -> tuple[OpenFile, Callable[[], None]]:
        """The file of a handle through which it is about to be changed.

        And what raises when that may not be any more, because what was locked is lost.
        """
        h = self.handles.file(handle)
        if not h.writable:
            raise fs_error(errno.EBADF, "not open for writing")
        if h.locks_lost:
            self.locks.check(h)
        return h.file, partial(self.locks.check, h)

    async def flush(self, handle: int, *, owner: int | None = None) -> None:
        """Commit what was written: close(2) reports what goes wrong here.

        Under the delegation a few bytes are committed here, and sent later; fsync always waits.
        `owner`: a process that closes the file, which ends its locks of ranges.
        """
        h = self.handles.file(handle)
        if owner is not None:
            await self.locks.descriptor_closed(h, owner)
        file = h.file
        h.finish()
        if not self.files.commits.commit_nowait(file):
            await self._untold.during(h, self.files.flush(file))
        if h.loss_unreported and h.writable:
            self._untold.tell(h)

    def _flush_here(self, h: FileHandle) -> bool:
        """Commit what was written under the delegation, for who is about to settle; or not."""
        self.locks.check(h)
        h.file.whole()
        self.files.synced(h.file)
        return self.files.commits.commit_nowait(h.file, settling=True)

    def fsync_with_callback(self, handle: int, then: Callable[[bool], None]) -> bool:
        """`fsync` without a task that waits; whether it was begun.

        If so `then` is called once, perhaps before this returns, in the step in which the outcome
        is known: with True, or with False if `fsync` has to find out.
        """
        h = self.handles.file(handle)

        def settled(answer: bool | DfsError) -> None:
            then(answer is True and not (h.loss_unreported or self.files.has_loss(h.file.ino)))

        return self._flush_here(h) and self.session.sync_with_callback(settled)

    async def fsync(self, handle: int) -> None:
        """Commit what was written; on return it is on stable storage of a majority."""
        h = self.handles.file(handle)
        file = h.file
        if not self._flush_here(h):
            await self._untold.during(h, self.files.flush(file))
        await self._untold.during(h, self._untold.settle(file.ino))
        if h.loss_unreported:
            self._untold.tell(h)
        self.files.raise_loss(file.ino)

    async def release(self, handle: int) -> None:
        """Close a handle; commits what is left, whose errors are logged, not raised."""
        h = self.handles.pop(handle)
        if isinstance(h, FileHandle):
            if h.locks:
                await self.locks.closed(h)
            await self.files.close(h.file)

    async def lock(
        self, handle: int, claim: LockClaim, *, shared: bool = False, wait: bool = True
    ) -> None:
        """Lock a file or a part of it, on all clients; see `FileLocks.lock`."""
        await self.locks.lock(self.handles.file(handle), claim, shared=shared, wait=wait)

    def unlock_nowait(self, handle: int, claim: LockClaim) -> bool:
        """`unlock` without a wait; see `FileLocks.unlock_nowait`."""
        return self.locks.unlock_nowait(self.handles.file(handle), claim)

    async def unlock(self, handle: int, claim: LockClaim) -> None:
        """Commit what was written and unlock; see `FileLocks.unlock`."""
        await self.locks.unlock(self.handles.file(handle), claim)

    async def find_lock(
        self, handle: int, claim: LockClaim, *, shared: bool = False
    ) -> RangeLock | None:
        """What would be in the way of a lock; see `FileLocks.find`."""
        return await self.locks.find(self.handles.file(handle), claim, shared=shared)

    # ------------------------------------------------------------------ directories

    async def opendir(self, ino: int) -> int:
        """Open a directory; raises ENOENT, ENOTDIR."""
        await self.session.read(lambda txn: self.namespace.directory(txn, ino))
        return self.handles.add(DirHandle(ino))

    async def releasedir(self, handle: int) -> None:
        """Close a directory."""
        self.handles.pop(handle)

    async def fsyncdir(self, handle: int) -> None:
        """Wait until all operations on names are on stable storage of a majority.

        Raises EIO, once, when changes of the directory were lost since they were acknowledged.
        """
        h = self.handles.directory(handle)
        if h.loss_unreported:
            self._untold.tell(h)
        self.files.raise_loss(h.ino)
        await self._untold.during(h, self._untold.settle(h.ino))

    async def readdir(
        self, handle: int, cookie: int = 0, limit: int = SCAN
    ) -> builtins.list[Entry]:
        """Entries after a cookie, in order of the cookies, without `.` and `..`; empty at the end.

        Every name that is there throughout is returned exactly once, however the directory changes.
        Call `returned(handle, name, cookie)` for each entry that the reader took, so that it can be
        stopped between names of one bucket.
        """
        h = self.handles.directory(handle)
        return await self.list(h.ino, cookie, limit, h.names if cookie == h.cookie else ())

    async def readdir_names(
        self, handle: int, cookie: int = 0, limit: int = SCAN
    ) -> builtins.list[Name]:
        """As `readdir`, without attributes: reads none of the inodes."""
        h = self.handles.directory(handle)
        ino, taken = h.ino, h.names if cookie == h.cookie else ()

        def op(txn: Txn) -> list[Name]:
            self.namespace.directory(txn, ino)
            return [*listing.names(txn, ino, cookie, limit, taken)]

        return await self.session.read(op)

    def returned(self, handle: int, name: bytes, cookie: int) -> None:
        """Note that the reader of a directory took an entry."""
        h = self.handles.directory(handle)
        if cookie != h.cookie:
            h.cookie = cookie
            h.names = {name}
        else:
            h.names.add(name)

    async def list(
        self, ino: int, cookie: int = 0, limit: int = SCAN, taken: Collection[bytes] = ()
    ) -> builtins.list[Entry]:
        """Entries of a directory after `cookie`, or at it and not in `taken` if that is given."""

        def op(txn: Txn) -> list[Entry]:
            self.namespace.directory(txn, ino)
            return listing.entries(txn, ino, cookie, limit, taken)

        entries = await self.session.read(op)
        overlay = self.files.overlay
        for entry in entries:
            overlay(entry[2])
        return entries


__all__ = ["ROOT_INO", "Attr", "Caller", "Entry", "FileSystem", "FsStats"]
if not TYPE_CHECKING:  # COMPAT(0.1)
    __all__ += ["open_filesystem"]  # noqa: F822 - dfs.compat provides it
