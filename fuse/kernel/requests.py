"""The decoder between the kernel's request bodies and the methods of `Operations`.

A body is valid only until its handler first blocks, because the next request is read into the same
memory. Each method therefore decodes and copies all that it needs before its first `await`.
"""

import errno
import fcntl
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import lru_cache
from typing import Any

from dfs.base.codec import Buffer
from dfs.client.data.writing.writeback import MAX_SHORT_WRITE
from dfs.errors import DfsError
from dfs.fuse import protocol as wire
from dfs.fuse.barrier.page_writes import PageWrites
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.validity import ListingCache
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.attributes import KEEP_SET_GID
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.handlers.wrapper import errno_through_handle, through_handle
from dfs.fuse.kernel import replies
from dfs.fuse.locking.mount_locks import KernelLock
from dfs.fuse.locking.ofd import wait_for_lock
from dfs.fuse.protocol import InitFeature, Opcode

log = logging.getLogger(__name__)

Head = tuple[int, ...]  # a `protocol.RequestHeader`
# Positions in a `Head`. UNIQUE is the request's ID. NODE is the inode that the request is about, or
# the directory if it is about a name. UID, GID and PID describe the calling process.
OPCODE, UNIQUE, NODE, UID, GID, PID = range(1, 7)
# Returns the reply without a wait, or None if the ordinary handler must run.
NowaitHandler = Callable[[Head, memoryview], Buffer | None]
Handler = Callable[[Head, memoryview], Awaitable[Buffer | None]]  # None: no reply is sent
OnOutcome = Callable[[Buffer | None], None]  # gets the reply; None asks for the ordinary handler
# Starts a request that a callback will answer; returns False if the ordinary handler must run.
CallbackHandler = Callable[[Head, memoryview, OnOutcome], bool]
_EMPTY = b""
_LISTING_FLAGS = {
    ListingCache.NOTHING: 0,
    ListingCache.NEXT: wire.OPEN_CACHE_DIRECTORY,
    ListingCache.OLD: wire.OPEN_CACHE_DIRECTORY | wire.OPEN_KEEP_CACHE,
}


class _Fields:
    """The attributes that a SETATTR changes, with the field names of pyfuse3's `SetattrFields`."""

    __slots__ = (
        "atime_is_now", "kill_privileges", "mtime_is_now", "update_atime", "update_ctime",
        "update_gid", "update_mode", "update_mtime", "update_size", "update_uid",
    )  # fmt: skip

    def __init__(self, valid: int) -> None:
        self.update_mode = bool(valid & wire.SET_MODE)
        self.update_uid = bool(valid & wire.SET_UID)
        self.update_gid = bool(valid & wire.SET_GID)
        self.update_size = bool(valid & wire.SET_SIZE)
        self.update_atime = bool(valid & wire.SET_ATIME)
        self.update_mtime = bool(valid & wire.SET_MTIME)
        self.update_ctime = bool(valid & wire.SET_CTIME)
        self.atime_is_now = bool(valid & wire.SET_ATIME_NOW)
        self.mtime_is_now = bool(valid & wire.SET_MTIME_NOW)
        self.kill_privileges = bool(valid & wire.SET_KILL_PRIVILEGES)


# Programs repeat these values, and finding an object costs much less than building it.
_fields = lru_cache(maxsize=64)(_Fields)
_requester = lru_cache(maxsize=256)(Requester)


def flags_of_write(how: int, open_flags: int) -> int:
    """Return the flags that the handlers get with a WRITE."""
    return open_flags | wire.UNCACHED if how & wire.WRITE_LOCK_OWNER else open_flags


def _caller(head: Head, umask: int = 0) -> Requester:
    return _requester(head[UID], head[GID], head[PID], umask)


def _name(body: memoryview, start: int = 0) -> bytes:
    return bytes(body[start:-1])  # without the NUL at its end


def _names(body: memoryview, start: int = 0) -> tuple[bytes, bytes]:
    first, second = bytes(body[start:-1]).split(b"\0")
    return first, second


def _fitting(value: bytes, size: int) -> Buffer:
    """Return an xattr reply for a buffer of `size` bytes; a `size` of 0 asks for the length."""
    if not size:
        return wire.GETXATTR_OUT.pack(len(value))
    if len(value) > size:
        raise FUSEError(errno.ERANGE)
    return value


class RequestDecoder:
    """One method per opcode, which decodes the request, calls the handler and encodes the reply."""

    def __init__(
        self,
        operations: Operations,
        agreed: Callable[[], InitFeature] = lambda: InitFeature(0),
        keep: Callable[[memoryview], Buffer] = bytes,
    ) -> None:
        """`agreed` returns the features that INIT has settled, which decide some layouts.

        `keep` is `RequestBuffer.keep`.
        """
        self._keep = keep
        self._operations = operations
        self._agreed = agreed
        self.page_writes = PageWrites()

    def table(self) -> list[Handler | None]:
        """Return the methods by opcode; the loop answers ENOSYS where there is none."""
        found: list[Handler | None] = [None] * wire.OPCODES
        for opcode in Opcode:
            found[opcode] = getattr(self, opcode.name.lower(), None)
        return found

    def callback_handlers(self) -> dict[int, CallbackHandler]:
        """Return the fast paths that reply from a callback, by opcode."""
        return {Opcode.READ: self.read_with_callback, Opcode.FSYNC: self.fsync_with_callback}

    def nowait_handlers(self) -> dict[int, NowaitHandler]:
        """Return the short paths that reply at once, by opcode."""
        return {Opcode.GETATTR: self.getattr_nowait, Opcode.WRITE: self.write_nowait}

    def wanted(self) -> InitFeature:
        """Return the features to ask for: those of libfuse, plus parallel requests per directory.

        Without AUTO_INVAL_DATA, an open file returns stale pages while this process is stopped.
        `dfs.fuse.cache.pages.kept_pages` limits what that feature costs.
        """
        features = (
            InitFeature.ASYNC_READ
            | InitFeature.ATOMIC_O_TRUNC
            | InitFeature.BIG_WRITES
            | InitFeature.DO_READDIRPLUS
            | InitFeature.ASYNC_DIO
            | InitFeature.PARALLEL_DIROPS
            | InitFeature.MAX_PAGES
            | InitFeature.EXPORT_SUPPORT
            | InitFeature.HAS_SYNCFS
            | InitFeature.SETXATTR_EXT
            | InitFeature.INIT_EXT
            | InitFeature.DIRECT_IO_ALLOW_MMAP  # see `AppendTracker.bypasses_cache`
        )
        if self._operations.trusted_pages is None:
            features |= InitFeature.AUTO_INVAL_DATA
        if self._operations.enable_acl:
            features |= InitFeature.POSIX_ACL | InitFeature.DONT_MASK  # default ACLs override it
            # Else the kernel asks for `security.capability` before every write.
            features |= InitFeature.HANDLE_KILLPRIV_V2
        if self._operations.enable_writeback_cache:
            features |= InitFeature.WRITEBACK_CACHE
        if self._operations.locks is not None:
            features |= InitFeature.POSIX_LOCKS | InitFeature.FLOCK_LOCKS
        if self._operations.idmappable:
            features |= InitFeature.ALLOW_IDMAP
        return features

    # ------------------------------------------------------------------ names

    async def lookup(self, head: Head, body: memoryview) -> Buffer:
        """Look up a name in a directory."""
        found = await self._operations.lookup(head[NODE], _name(body), _caller(head))
        return replies.entry(found)

    async def forget(self, head: Head, body: memoryview) -> None:
        """Give back references to one inode; there is no reply."""
        (references,) = wire.FORGET_IN.unpack_from(body)
        await self._operations.forget([(head[NODE], references)])

    async def batch_forget(self, _head: Head, body: memoryview) -> None:
        """Give back references to several inodes; there is no reply."""
        start = wire.BATCH_FORGET_IN.size
        count, _ = wire.BATCH_FORGET_IN.unpack_from(body)
        end = start + count * wire.FORGET_ONE.size
        await self._operations.forget(list(wire.FORGET_ONE.iter_unpack(body[start:end])))

    async def mknod(self, head: Head, body: memoryview) -> Buffer:
        """Create a file, device, FIFO or socket."""
        mode, rdev, umask = wire.MKNOD_IN.unpack_from(body)
        name = _name(body, wire.MKNOD_IN.size)
        caller = _caller(head, umask)
        return replies.entry(await self._operations.mknod(head[NODE], name, mode, rdev, caller))

    async def mkdir(self, head: Head, body: memoryview) -> Buffer:
        """Create a directory."""
        mode, umask = wire.MKDIR_IN.unpack_from(body)
        name = _name(body, wire.MKDIR_IN.size)
        caller = _caller(head, umask)
        return replies.entry(await self._operations.mkdir(head[NODE], name, mode, caller))

    async def symlink(self, head: Head, body: memoryview) -> Buffer:
        """Create a symbolic link."""
        name, target = _names(body)
        return replies.entry(
            await self._operations.symlink(head[NODE], name, target, _caller(head))
        )

    async def link(self, head: Head, body: memoryview) -> Buffer:
        """Create a hard link."""
        (ino,) = wire.LINK_IN.unpack_from(body)
        name = _name(body, wire.LINK_IN.size)
        return replies.entry(await self._operations.link(ino, head[NODE], name, _caller(head)))

    async def readlink(self, head: Head, _body: memoryview) -> Buffer:
        """Return the target of a symbolic link."""
        target: bytes = await self._operations.readlink(head[NODE], _caller(head))
        return target

    async def unlink(self, head: Head, body: memoryview) -> Buffer:
        """Remove a name."""
        await self._operations.unlink(head[NODE], _name(body), _caller(head))
        return _EMPTY

    async def rmdir(self, head: Head, body: memoryview) -> Buffer:
        """Remove a directory."""
        await self._operations.rmdir(head[NODE], _name(body), _caller(head))
        return _EMPTY

    async def rename(self, head: Head, body: memoryview) -> Buffer:
        """Rename without flags."""
        (parent,) = wire.RENAME_IN.unpack_from(body)
        old, new = _names(body, wire.RENAME_IN.size)
        await self._operations.rename(head[NODE], old, parent, new, 0, _caller(head))
        return _EMPTY

    async def rename2(self, head: Head, body: memoryview) -> Buffer:
        """Rename with the flags of renameat2(2)."""
        parent, flags = wire.RENAME2_IN.unpack_from(body)
        old, new = _names(body, wire.RENAME2_IN.size)
        await self._operations.rename(head[NODE], old, parent, new, flags, _caller(head))
        return _EMPTY

    # ------------------------------------------------------------------ attributes

    def getattr_nowait(self, head: Head, body: memoryview) -> Buffer | None:
        """The short path of `getattr`."""
        flags, _ = wire.GETATTR_IN.unpack_from(body)
        if not flags & wire.OF_HANDLE:
            return None
        found = self._operations.getattr_nowait(head[NODE], head[PID])
        return None if found is None else replies.attributes(found)

    async def getattr(self, head: Head, body: memoryview) -> Buffer:
        """Return an inode's attributes."""
        flags, handle = wire.GETATTR_IN.unpack_from(body)
        opened = bool(flags & wire.OF_HANDLE)  # The kernel sets it only for regular files.
        if opened and self._operations.enable_writeback_cache:
            await self._operations.admit_attributes(handle)
        try:
            found = await self._operations.getattr(head[NODE], _caller(head), opened)
        except FUSEError as e:
            raise FUSEError(errno_through_handle(e.errno) if opened else e.errno) from None
        return replies.attributes(found)

    async def statx(self, head: Head, _body: memoryview) -> Buffer:
        """Return an inode's attributes and birth time, regardless of the requested mask."""
        return replies.statx(*await self._operations.statx(head[NODE], _caller(head)))

    async def setattr(self, head: Head, body: memoryview) -> Buffer:
        """Change attributes."""
        valid, handle, size, *times, mode, uid, gid = wire.SETATTR_IN.unpack_from(body)
        new: Any = replies.ReplyAttributes()
        new.st_mode = mode
        new.st_uid = uid
        new.st_gid = gid
        new.st_size = size
        atime, mtime, ctime, atime_ns, mtime_ns, ctime_ns = times
        new.st_atime_ns = atime * replies.NS + atime_ns
        new.st_mtime_ns = mtime * replies.NS + mtime_ns
        new.st_ctime_ns = ctime * replies.NS + ctime_ns
        through = handle if valid & wire.SET_HANDLE else None
        with nullcontext() if through is None else through_handle():
            changed = await self._operations.setattr(
                head[NODE], new, _fields(valid), through, _caller(head)
            )
        return replies.attributes(changed)

    async def statfs(self, head: Head, _body: memoryview) -> Buffer:
        """Return the volume's capacity and usage."""
        return replies.statfs(await self._operations.statfs(_caller(head), head[NODE]))

    async def access(self, head: Head, body: memoryview) -> Buffer:
        """Check a mask of access(2)."""
        (mask,) = wire.ACCESS_IN.unpack_from(body)
        if not await self._operations.access(head[NODE], mask, _caller(head)):
            raise FUSEError(errno.EACCES)
        return _EMPTY

    async def getxattr(self, head: Head, body: memoryview) -> Buffer:
        """Return the value of an extended attribute, or its length."""
        (size,) = wire.GETXATTR_IN.unpack_from(body)
        name = _name(body, wire.GETXATTR_IN.size)
        return _fitting(await self._operations.getxattr(head[NODE], name, _caller(head)), size)

    async def listxattr(self, head: Head, body: memoryview) -> Buffer:
        """Return the NUL-terminated names of all extended attributes, or their length."""
        (size,) = wire.GETXATTR_IN.unpack_from(body)
        names = await self._operations.listxattr(head[NODE], _caller(head))
        return _fitting(b"".join(name + b"\0" for name in names), size)

    async def setxattr(self, head: Head, body: memoryview) -> Buffer:
        """Set an extended attribute."""
        size, flags = wire.SETXATTR_IN.unpack_from(body)
        start = wire.SETXATTR_IN.size
        end = len(body) - size
        if self._agreed() & InitFeature.SETXATTR_EXT:
            start = wire.SETXATTR_EXT_IN.size
            _, _, extended_flags = wire.SETXATTR_EXT_IN.unpack_from(body)
            if not extended_flags & wire.ACL_KILL_SET_GID:
                flags |= KEEP_SET_GID
        name = bytes(body[start : end - 1])
        value = bytes(body[end:])
        caller = _caller(head)
        await self._operations.setxattr(head[NODE], name, value, caller, flags)
        return _EMPTY

    async def removexattr(self, head: Head, body: memoryview) -> Buffer:
        """Remove an extended attribute."""
        await self._operations.removexattr(head[NODE], _name(body), _caller(head))
        return _EMPTY

    # ------------------------------------------------------------------ files

    async def open(self, head: Head, body: memoryview) -> Buffer:
        """Open a file and return its handle."""
        flags, _ = wire.OPEN_IN.unpack_from(body)
        return replies.opened(await self._operations.open(head[NODE], flags, _caller(head)))

    async def create(self, head: Head, body: memoryview) -> Buffer:
        """Create and open a file; return its entry and handle."""
        flags, mode, umask, _ = wire.CREATE_IN.unpack_from(body)
        name = _name(body, wire.CREATE_IN.size)
        caller = _caller(head, umask)
        info, made = await self._operations.create(head[NODE], name, mode, flags, caller)
        return replies.entry(made) + replies.opened(info)

    async def tmpfile(self, head: Head, body: memoryview) -> Buffer:
        """Create and open a file without a name."""
        flags, mode, umask, _ = wire.CREATE_IN.unpack_from(body)
        info, made = await self._operations.tmpfile(head[NODE], mode, flags, _caller(head, umask))
        return replies.entry(made) + replies.opened(info)

    def read_with_callback(self, _head: Head, body: memoryview, then: OnOutcome) -> bool:
        """Start the short path of `read`."""
        handle, offset, size, _, _, flags, _ = wire.READ_IN.unpack_from(body)
        self._operations.cache.direct_reads.set_flags(handle, flags)
        return self._operations.read_with_callback(handle, offset, size, then)

    async def read(self, head: Head, body: memoryview) -> Buffer:
        """Read from a handle; the reply is short only at the end of the file."""
        handle, offset, size, how, _, flags, _ = wire.READ_IN.unpack_from(body)
        self._operations.cache.direct_reads.set_flags(handle, flags)
        direct = how & wire.READ_LOCK_OWNER != 0
        data: Buffer = await self._operations.read(handle, offset, size, head[PID], direct)
        return data

    def write_nowait(self, head: Head, body: memoryview) -> Buffer | None:
        """The short path of `write`."""
        handle, offset, _, how, _, flags, _ = wire.WRITE_IN.unpack_from(body)
        data = body[wire.WRITE_IN.size :]
        if how & wire.WRITE_CACHE or len(data) > MAX_SHORT_WRITE:
            return None
        locks = self._operations.directory_locks
        if locks.watched and not locks.admits_nowait(head[PID], head[NODE]):
            return None
        flags = flags_of_write(how, flags)
        cache = self._operations.cache
        cache.appends.set_flags(handle, flags, head[PID])
        if flags & os.O_DIRECT or cache.direct_reads.files:
            cache.direct_reads.set_flags(handle, flags)
        if not self._operations.write_nowait(handle, head[NODE], offset, bytes(data), flags):
            return None
        return wire.WRITE_OUT.pack(len(data))

    async def write(self, head: Head, body: memoryview) -> Buffer:
        """Write to a handle; each request says whether the handle is in append mode."""
        handle, offset, _, how, _, flags, _ = wire.WRITE_IN.unpack_from(body)
        data = self._keep(body[wire.WRITE_IN.size :])
        caller = None if how & wire.WRITE_CACHE else _caller(head)
        kill = how & wire.WRITE_KILL_PRIVILEGES != 0
        flags = flags_of_write(how, flags)
        if caller is not None:  # The write-back of pages carries no flags.
            self._operations.cache.appends.set_flags(handle, flags, head[PID])
            self._operations.cache.direct_reads.set_flags(handle, flags)
        writing = self._operations.write(handle, offset, data, caller, kill, flags)
        if caller is None:
            return wire.WRITE_OUT.pack(await self.page_writes.serve(len(data), writing))
        return wire.WRITE_OUT.pack(await writing)

    async def flush(self, head: Head, body: memoryview) -> Buffer:
        """Close one descriptor, which also ends its process's range locks on the file."""
        handle, owner = wire.FLUSH_IN.unpack_from(body)
        self._operations.cache.appends.note_caller(handle, head[PID])
        try:
            await self._operations.flush(handle)
        finally:
            locks = self._operations.locks
            if locks is not None and not locks.has_no_locks(handle):
                # The locks of a description end with RELEASE. By then the program may be inside
                # `munmap`, where /proc no longer shows the pages that it has yet to write.
                for each in locks.owners_of(handle) | {owner}:
                    await self._operations.mapped_writes.before_unlock(head[NODE], each)
                await self._call_locks(locks.closed(head[NODE], handle, owner))
        return _EMPTY

    async def release(self, head: Head, body: memoryview) -> Buffer:
        """Close a handle after its last descriptor, which ends the locks taken through it."""
        handle, _, _, owner = wire.RELEASE_IN.unpack_from(body)
        locks = self._operations.locks
        if locks is not None and locks.has_no_locks(handle):
            locks = None
        try:
            await self._operations.release(handle)
        finally:
            if locks is not None:
                await self._call_locks(locks.released(head[NODE], handle, owner))
        return _EMPTY

    def fsync_with_callback(self, _head: Head, body: memoryview, then: OnOutcome) -> bool:
        """Start the fast path of `fsync`."""

        def settled(done: bool) -> None:
            then(_EMPTY if done else None)

        handle, flags = wire.FSYNC_IN.unpack_from(body)
        return self._operations.fsync_with_callback(handle, settled, bool(flags & wire.FSYNC_DATA))

    async def fsync(self, _head: Head, body: memoryview) -> Buffer:
        """Make a file durable."""
        handle, flags = wire.FSYNC_IN.unpack_from(body)
        await self._operations.fsync(handle, bool(flags & wire.FSYNC_DATA))
        return _EMPTY

    async def syncfs(self, head: Head, _body: memoryview) -> Buffer:
        """Make the whole file system durable."""
        await self._operations.syncfs(_caller(head))
        return _EMPTY

    async def destroy(self, _head: Head, _body: memoryview) -> Buffer:
        """Secure all changes. The last unmount of a `fuseblk` mount waits, and then disconnects."""
        await self._operations.destroy()
        return _EMPTY

    async def fallocate(self, head: Head, body: memoryview) -> Buffer:
        """Extend a file, or clear a range of it."""
        handle, start, length, mode = wire.FALLOCATE_IN.unpack_from(body)
        await self._operations.fallocate(handle, mode, start, length, _caller(head))
        return _EMPTY

    async def lseek(self, _head: Head, body: memoryview) -> Buffer:
        """Return the offset for SEEK_DATA or SEEK_HOLE."""
        return wire.LSEEK_OUT.pack(await self._operations.lseek(*wire.LSEEK_IN.unpack_from(body)))

    async def copy_file_range(self, head: Head, body: memoryview) -> Buffer:
        """Copy a range between two handles and return its length."""
        source, start, handle, at, length = wire.COPY_IN.unpack_from(body)
        copy = self._operations.copy_file_range
        return wire.COPIED_OUT.pack(await copy(source, start, handle, at, length, _caller(head)))

    copy_file_range_64 = copy_file_range  # from Linux 6.18 on

    # ------------------------------------------------------------------ directories

    async def opendir(self, head: Head, body: memoryview) -> Buffer:
        """Open a directory; the reply says whether the kernel may cache its listing."""
        handle = await self._operations.opendir(head[NODE], _caller(head))
        flags, _ = wire.OPEN_IN.unpack_from(body)
        allowed = self._operations.listing_cache(handle, flags)
        return wire.OPEN_OUT.pack(handle, _LISTING_FLAGS[allowed])

    async def readdirplus(self, _head: Head, body: memoryview) -> Buffer:
        """Return one page of a directory's entries."""
        handle, cookie, size, *_ = wire.READ_IN.unpack_from(body)
        page = replies.DirectoryPage(size)
        await self._operations.readdir(handle, cookie, page)
        return b"".join(page.parts)

    async def fsyncdir(self, _head: Head, body: memoryview) -> Buffer:
        """Make a directory durable."""
        handle, flags = wire.FSYNC_IN.unpack_from(body)
        await self._operations.fsyncdir(handle, bool(flags & wire.FSYNC_DATA))
        return _EMPTY

    async def releasedir(self, _head: Head, body: memoryview) -> Buffer:
        """Close a directory handle."""
        (handle,) = wire.HANDLE_IN.unpack_from(body)
        await self._operations.releasedir(handle)
        return _EMPTY

    # ------------------------------------------------------------------ locks

    async def _call_locks[T](self, work: Awaitable[T]) -> T:
        """Await a method of `MountLocks`, with the error mapping of a handler."""
        try:
            return await work
        except DfsError as e:
            if e.errno == errno.EIO:
                log.warning("lock request: %s", e)
            raise FUSEError(errno_through_handle(e.errno)) from None

    async def getlk(self, head: Head, body: memoryview) -> Buffer:
        """Return a conflicting lock, or F_UNLCK if there is none."""
        handle, owner, *wanted, _, _ = wire.LOCK_IN.unpack_from(body)
        if (locks := self._operations.locks) is None:
            raise FUSEError(errno.ENOSYS)
        other = await self._call_locks(locks.test(head[NODE], handle, owner, KernelLock(*wanted)))
        return wire.LOCK_OUT.pack(*(other or KernelLock(0, 0, fcntl.F_UNLCK, 0)))

    async def setlk(self, head: Head, body: memoryview) -> Buffer:
        """Take or release a lock without waiting."""
        return await self._lock(head, body, wait=False)

    async def setlkw(self, head: Head, body: memoryview) -> Buffer:
        """Take a lock, waiting until it is free or a signal arrives."""
        return await self._lock(head, body, wait=True)

    async def _lock(self, head: Head, body: memoryview, *, wait: bool) -> Buffer:
        handle, owner, *lock, flags, _ = wire.LOCK_IN.unpack_from(body)
        if (locks := self._operations.locks) is None:
            raise FUSEError(errno.ENOSYS)
        flock = bool(flags & wire.LOCK_FLOCK)
        self._operations.cache.appends.note_caller(handle, head[PID])
        wanted = KernelLock(*lock)
        if wanted.kind == fcntl.F_WRLCK:
            self._operations.mapped_writes.locked(owner, wanted.pid)
        else:
            await self._operations.mapped_writes.before_unlock(head[NODE], owner)

        def attempt() -> Awaitable[None]:
            return locks.set(head[NODE], handle, owner, wanted, flock=flock, wait=wait)

        await self._call_locks(wait_for_lock(attempt, head[PID]) if wait else attempt())
        return _EMPTY


INTERRUPTIBLE = frozenset({Opcode.SETLKW})  # can wait indefinitely, until a signal
# Their handlers may have the kernel write pages or fetch attributes, and wait for those requests.
NESTING = frozenset(
    {Opcode.LSEEK, Opcode.SETATTR, Opcode.SETLK, Opcode.RENAME, Opcode.RENAME2, Opcode.LINK}
    | {Opcode.SYNCFS, Opcode.DESTROY}
)
