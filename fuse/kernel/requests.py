"""Requests of the kernel to `Operations` and back: decode a body, call, encode the answer.

A body is only there until its handler first waits, since the next request is read into the same
memory.  So everything is decoded before anything is awaited, and what is kept is copied.
"""

import errno
import fcntl
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import nullcontext
from typing import Any, TypeVar

from dfs.base.codec import Buffer
from dfs.errors import DfsError
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.validity import ListingCache
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.handlers.wrapper import errno_through_handle, first_wait, through_handle
from dfs.fuse.kernel import replies
from dfs.fuse.locking.mount_locks import KernelLock
from dfs.fuse.locking.ofd import wait_for_lock
from dfs.fuse.protocol import InitFeature, Opcode

log = logging.getLogger(__name__)

T = TypeVar("T")
Head = tuple[int, ...]  # a `protocol.RequestHeader`
Handler = Callable[[Head, memoryview], Awaitable[Buffer | None]]  # None: there is no answer
# Begins a request that somebody else will answer; False: it is to be handled.
CallbackHandler = Callable[[Head, memoryview, Callable[[bool], None]], bool]
_EMPTY = b""
_LISTING_FLAGS = {
    ListingCache.NOTHING: 0,
    ListingCache.NEXT: wire.OPEN_CACHE_DIRECTORY,
    ListingCache.OLD: wire.OPEN_CACHE_DIRECTORY | wire.OPEN_KEEP_CACHE,
}


class _Fields:
    """Which attributes SETATTR sets, with the names of pyfuse3's `SetattrFields`."""

    __slots__ = (
        "kill_privileges", "update_atime", "update_ctime", "update_gid", "update_mode",
        "update_mtime", "update_size", "update_uid",
    )  # fmt: skip

    def __init__(self, valid: int) -> None:
        self.update_mode = bool(valid & wire.SET_MODE)
        self.update_uid = bool(valid & wire.SET_UID)
        self.update_gid = bool(valid & wire.SET_GID)
        self.update_size = bool(valid & wire.SET_SIZE)
        self.update_atime = bool(valid & wire.SET_ATIME)
        self.update_mtime = bool(valid & wire.SET_MTIME)
        self.update_ctime = bool(valid & wire.SET_CTIME)
        self.kill_privileges = bool(valid & wire.SET_KILL_PRIVILEGES)


def _caller(head: Head, umask: int = 0) -> Requester:
    return Requester(head[4], head[5], head[6], umask)


def _name(body: memoryview, start: int = 0) -> bytes:
    return bytes(body[start:-1])  # without the NUL at its end


def _names(body: memoryview, start: int = 0) -> tuple[bytes, bytes]:
    first, second = bytes(body[start:-1]).split(b"\0")
    return first, second


def _fitting(value: bytes, room: int) -> Buffer:
    """An extended attribute for who has so many bytes for it; its length if that is none."""
    if not room:
        return wire.GETXATTR_OUT.pack(len(value))
    if len(value) > room:
        raise FUSEError(errno.ERANGE)
    return value


class RequestDecoder:
    """Each kind of request by its name; `table` has them by number."""

    def __init__(self, operations: Operations) -> None:
        """Serve these."""
        self._operations = operations

    def table(self) -> list[Handler | None]:
        """Handlers by opcode; where there is none the answer is ENOSYS, and the kernel learns."""
        found: list[Handler | None] = [None] * wire.OPCODES
        for opcode in Opcode:
            found[opcode] = getattr(self, opcode.name.lower(), None)
        return found

    def callback_handlers(self) -> dict[int, CallbackHandler]:
        """What can be answered by who learns that it is done, by opcode."""
        return {Opcode.FSYNC: self.fsync_with_callback}

    def wanted(self) -> InitFeature:
        """What is asked of the kernel: what libfuse asks for, and several requests a directory.

        With AUTO_INVAL_DATA the kernel drops all pages of a file whose times have changed, also by
        our own writes.  Without, who has a file open would read old pages for as long as this
        process is stopped or cut off: it is the flag that has each read ask for valid attributes.
        """
        features = (
            InitFeature.ASYNC_READ
            | InitFeature.ATOMIC_O_TRUNC
            | InitFeature.AUTO_INVAL_DATA
            | InitFeature.BIG_WRITES
            | InitFeature.DO_READDIRPLUS
            | InitFeature.ASYNC_DIO
            | InitFeature.PARALLEL_DIROPS
            | InitFeature.MAX_PAGES
            | InitFeature.INIT_EXT
            | InitFeature.DIRECT_IO_ALLOW_MMAP  # for the handles of `AppendTracker.contested`
        )
        if self._operations.enable_acl:
            features |= InitFeature.POSIX_ACL | InitFeature.DONT_MASK  # lists are inherited instead
        if self._operations.enable_writeback_cache:
            features |= InitFeature.WRITEBACK_CACHE
        if self._operations.xattrs:
            # Else the kernel asks for `security.capability` before every write.
            features |= InitFeature.HANDLE_KILLPRIV_V2
        if self._operations.locks is not None:
            features |= InitFeature.POSIX_LOCKS | InitFeature.FLOCK_LOCKS
        if self._operations.idmappable:
            features |= InitFeature.ALLOW_IDMAP
        return features

    # ------------------------------------------------------------------ names

    async def lookup(self, head: Head, body: memoryview) -> Buffer:
        """A name; the answer is an entry."""
        found = await self._operations.lookup(head[3], _name(body), _caller(head))
        return replies.entry(found)

    async def forget(self, head: Head, body: memoryview) -> None:
        """A count of references that are given back."""
        await self._operations.forget([(head[3], wire.FORGET_IN.unpack_from(body)[0])])

    async def batch_forget(self, _head: Head, body: memoryview) -> None:
        """Many of them."""
        start = wire.BATCH_FORGET_IN.size
        end = start + wire.BATCH_FORGET_IN.unpack_from(body)[0] * wire.FORGET_ONE.size
        await self._operations.forget(list(wire.FORGET_ONE.iter_unpack(body[start:end])))

    async def mknod(self, head: Head, body: memoryview) -> Buffer:
        """A name, mode and device."""
        mode, rdev, umask = wire.MKNOD_IN.unpack_from(body)
        name, who = _name(body, wire.MKNOD_IN.size), _caller(head, umask)
        return replies.entry(await self._operations.mknod(head[3], name, mode, rdev, who))

    async def mkdir(self, head: Head, body: memoryview) -> Buffer:
        """A name and mode."""
        mode, umask = wire.MKDIR_IN.unpack_from(body)
        name, who = _name(body, wire.MKDIR_IN.size), _caller(head, umask)
        return replies.entry(await self._operations.mkdir(head[3], name, mode, who))

    async def symlink(self, head: Head, body: memoryview) -> Buffer:
        """A name and what it leads to."""
        name, target = _names(body)
        return replies.entry(await self._operations.symlink(head[3], name, target, _caller(head)))

    async def link(self, head: Head, body: memoryview) -> Buffer:
        """Another name of an inode."""
        (ino,) = wire.LINK_IN.unpack_from(body)
        name = _name(body, wire.LINK_IN.size)
        return replies.entry(await self._operations.link(ino, head[3], name, _caller(head)))

    async def readlink(self, head: Head, _body: memoryview) -> Buffer:
        """The answer is what it leads to."""
        target: bytes = await self._operations.readlink(head[3], _caller(head))
        return target

    async def unlink(self, head: Head, body: memoryview) -> Buffer:
        """A name."""
        await self._operations.unlink(head[3], _name(body), _caller(head))
        return _EMPTY

    async def rmdir(self, head: Head, body: memoryview) -> Buffer:
        """A name."""
        await self._operations.rmdir(head[3], _name(body), _caller(head))
        return _EMPTY

    async def rename(self, head: Head, body: memoryview) -> Buffer:
        """Without flags; both parents and names."""
        (parent,) = wire.RENAME_IN.unpack_from(body)
        old, new = _names(body, wire.RENAME_IN.size)
        await self._operations.rename(head[3], old, parent, new, 0, _caller(head))
        return _EMPTY

    async def rename2(self, head: Head, body: memoryview) -> Buffer:
        """With flags of renameat2(2)."""
        parent, flags = wire.RENAME2_IN.unpack_from(body)
        old, new = _names(body, wire.RENAME2_IN.size)
        await self._operations.rename(head[3], old, parent, new, flags, _caller(head))
        return _EMPTY

    # ------------------------------------------------------------------ attributes

    async def getattr(self, head: Head, body: memoryview) -> Buffer:
        """The answer is attributes."""
        opened = bool(wire.GETATTR_IN.unpack_from(body)[0] & wire.OF_HANDLE)
        try:
            found = await self._operations.getattr(head[3], _caller(head), opened)
        except FUSEError as e:
            raise FUSEError(errno_through_handle(e.errno) if opened else e.errno) from None
        return replies.attributes(found)

    async def statx(self, head: Head, _body: memoryview) -> Buffer:
        """The answer is attributes and a birth time, whatever is asked for."""
        return replies.statx(*await self._operations.statx(head[3], _caller(head)))

    async def setattr(self, head: Head, body: memoryview) -> Buffer:
        """New attributes; where a time is to be now, the kernel has filled in its own."""
        valid, handle, size, *times, mode, uid, gid = wire.SETATTR_IN.unpack_from(body)
        new: Any = replies.ReplyAttributes()
        new.st_mode, new.st_uid, new.st_gid, new.st_size = mode, uid, gid, size
        atime, mtime, ctime, atime_ns, mtime_ns, ctime_ns = times
        new.st_atime_ns = atime * replies.NS + atime_ns
        new.st_mtime_ns = mtime * replies.NS + mtime_ns
        new.st_ctime_ns = ctime * replies.NS + ctime_ns
        through = handle if valid & wire.SET_HANDLE else None
        with nullcontext() if through is None else through_handle():
            changed = await self._operations.setattr(
                head[3], new, _Fields(valid), through, _caller(head)
            )
        return replies.attributes(changed)

    async def statfs(self, head: Head, _body: memoryview) -> Buffer:
        """The answer is for statvfs(3)."""
        return replies.statfs(await self._operations.statfs(_caller(head)))

    async def access(self, head: Head, body: memoryview) -> Buffer:
        """What access(2) is asked for."""
        (mask,) = wire.ACCESS_IN.unpack_from(body)
        if not await self._operations.access(head[3], mask, _caller(head)):
            raise FUSEError(errno.EACCES)
        return _EMPTY

    async def getxattr(self, head: Head, body: memoryview) -> Buffer:
        """A name; the answer is the value, or its length if there is no room for any."""
        (room,) = wire.GETXATTR_IN.unpack_from(body)
        name = _name(body, wire.GETXATTR_IN.size)
        return _fitting(await self._operations.getxattr(head[3], name, _caller(head)), room)

    async def listxattr(self, head: Head, body: memoryview) -> Buffer:
        """The answer is all names, each with a NUL."""
        (room,) = wire.GETXATTR_IN.unpack_from(body)
        names = await self._operations.listxattr(head[3], _caller(head))
        return _fitting(b"".join(name + b"\0" for name in names), room)

    async def setxattr(self, head: Head, body: memoryview) -> Buffer:
        """A name and value, and whether it must exist or must not."""
        size, flags = wire.SETXATTR_IN.unpack_from(body)
        start, end = wire.SETXATTR_IN.size, len(body) - size
        name, value, who = bytes(body[start : end - 1]), bytes(body[end:]), _caller(head)
        await self._operations.setxattr(head[3], name, value, who, flags)
        return _EMPTY

    async def removexattr(self, head: Head, body: memoryview) -> Buffer:
        """A name."""
        await self._operations.removexattr(head[3], _name(body), _caller(head))
        return _EMPTY

    # ------------------------------------------------------------------ files

    async def open(self, head: Head, body: memoryview) -> Buffer:
        """Flags of open(2); the answer is a handle."""
        flags, _ = wire.OPEN_IN.unpack_from(body)
        return replies.opened(await self._operations.open(head[3], flags, _caller(head)))

    async def create(self, head: Head, body: memoryview) -> Buffer:
        """A name, mode and flags of open(2); the answer is an entry and a handle."""
        flags, mode, umask, _ = wire.CREATE_IN.unpack_from(body)
        name, who = _name(body, wire.CREATE_IN.size), _caller(head, umask)
        info, made = await self._operations.create(head[3], name, mode, flags, who)
        return replies.entry(made) + replies.opened(info)

    async def tmpfile(self, head: Head, body: memoryview) -> Buffer:
        """The same without a name."""
        flags, mode, umask, _ = wire.CREATE_IN.unpack_from(body)
        info, made = await self._operations.tmpfile(head[3], mode, flags, _caller(head, umask))
        return replies.entry(made) + replies.opened(info)

    async def read(self, _head: Head, body: memoryview) -> Buffer:
        """A handle, offset and length; the answer is less only at the end of the file."""
        handle, offset, size, *_ = wire.READ_IN.unpack_from(body)
        data: Buffer = await self._operations.read(handle, offset, size)
        return data

    async def write(self, head: Head, body: memoryview) -> Buffer:
        """A handle, offset and data."""
        handle, offset, _, how, _, flags, _ = wire.WRITE_IN.unpack_from(body)
        data = bytes(body[wire.WRITE_IN.size :])
        who = None if how & wire.WRITE_CACHE else _caller(head)
        kill = how & wire.WRITE_KILL_PRIVILEGES != 0
        self._operations.cache.appends.set_flags(handle, flags)
        return wire.WRITE_OUT.pack(await self._operations.write(handle, offset, data, who, kill))

    async def flush(self, head: Head, body: memoryview) -> Buffer:
        """A descriptor of a handle is closed."""
        handle, owner = wire.FLUSH_IN.unpack_from(body)
        try:
            await self._operations.flush(handle)
        finally:
            locks = self._operations.locks
            if locks is not None and not locks.has_no_locks(handle):
                await self._call_locks(locks.closed(head[3], handle, owner))
        return _EMPTY

    async def release(self, head: Head, body: memoryview) -> Buffer:
        """The last one is."""
        handle, _, _, owner = wire.RELEASE_IN.unpack_from(body)
        locks = self._operations.locks
        if locks is not None and locks.has_no_locks(handle):
            locks = None
        try:
            await self._operations.release(handle)
        finally:
            if locks is not None:
                await self._call_locks(locks.released(head[3], handle, owner))
        return _EMPTY

    def fsync_with_callback(
        self, _head: Head, body: memoryview, then: Callable[[bool], None]
    ) -> bool:
        """As `fsync`; `then` is told whether it is done, or to be handled after all."""
        return self._operations.fsync_with_callback(wire.FSYNC_IN.unpack_from(body)[0], then)

    async def fsync(self, _head: Head, body: memoryview) -> Buffer:
        """A handle, and whether its data are enough."""
        handle, flags = wire.FSYNC_IN.unpack_from(body)
        await self._operations.fsync(handle, bool(flags & wire.FSYNC_DATA))
        return _EMPTY

    async def fallocate(self, head: Head, body: memoryview) -> Buffer:
        """A handle, range and mode of fallocate(2)."""
        handle, start, length, mode = wire.FALLOCATE_IN.unpack_from(body)
        await self._operations.fallocate(handle, mode, start, length, _caller(head))
        return _EMPTY

    async def lseek(self, _head: Head, body: memoryview) -> Buffer:
        """A handle, offset, and SEEK_DATA or SEEK_HOLE; the answer is an offset."""
        return wire.LSEEK_OUT.pack(await self._operations.lseek(*wire.LSEEK_IN.unpack_from(body)))

    async def copy_file_range(self, head: Head, body: memoryview) -> Buffer:
        """Two handles and offsets, and a length; the answer is how much was copied."""
        source, start, handle, at, length = wire.COPY_IN.unpack_from(body)
        copy = self._operations.copy_file_range
        return wire.COPIED_OUT.pack(await copy(source, start, handle, at, length, _caller(head)))

    copy_file_range_64 = copy_file_range  # from Linux 6.18 on

    # ------------------------------------------------------------------ directories

    async def opendir(self, head: Head, _body: memoryview) -> Buffer:
        """The answer is a handle."""
        handle = await self._operations.opendir(head[3], _caller(head))
        return wire.OPEN_OUT.pack(handle, _LISTING_FLAGS[self._operations.listing_cache(handle)])

    async def readdirplus(self, _head: Head, body: memoryview) -> Buffer:
        """A handle, cookie and length; the answer is entries."""
        handle, cookie, room, *_ = wire.READ_IN.unpack_from(body)
        page = replies.DirectoryPage(room)
        await self._operations.readdir(handle, cookie, page)
        return b"".join(page.parts)

    async def fsyncdir(self, _head: Head, body: memoryview) -> Buffer:
        """A handle."""
        handle, flags = wire.FSYNC_IN.unpack_from(body)
        await self._operations.fsyncdir(handle, bool(flags & wire.FSYNC_DATA))
        return _EMPTY

    async def releasedir(self, _head: Head, body: memoryview) -> Buffer:
        """A handle."""
        await self._operations.releasedir(wire.HANDLE_IN.unpack_from(body)[0])
        return _EMPTY

    # ------------------------------------------------------------------ locks

    async def _call_locks(self, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the table of locks; its errors are raised as those of other handlers."""
        try:
            answer: T = await first_wait(work, self._operations.before_wait)
        except DfsError as e:
            if e.errno == errno.EIO:
                log.warning("lock request: %s", e)
            raise FUSEError(errno_through_handle(e.errno)) from None
        return answer

    async def getlk(self, head: Head, body: memoryview) -> Buffer:
        """A lock; the answer is one that is in its way, or "unlocked"."""
        handle, owner, *wanted, _, _ = wire.LOCK_IN.unpack_from(body)
        if (locks := self._operations.locks) is None:
            raise FUSEError(errno.ENOSYS)
        other = await self._call_locks(locks.test(head[3], handle, owner, KernelLock(*wanted)))
        return wire.LOCK_OUT.pack(*(other or KernelLock(0, 0, fcntl.F_UNLCK, 0)))

    async def setlk(self, head: Head, body: memoryview) -> Buffer:
        """A lock that is to be had now or not at all."""
        return await self._lock(head, body, wait=False)

    async def setlkw(self, head: Head, body: memoryview) -> Buffer:
        """A lock that is waited for; see `INTERRUPTIBLE`."""
        return await self._lock(head, body, wait=True)

    async def _lock(self, head: Head, body: memoryview, *, wait: bool) -> Buffer:
        handle, owner, *lock, flags, _ = wire.LOCK_IN.unpack_from(body)
        if (locks := self._operations.locks) is None:
            raise FUSEError(errno.ENOSYS)
        flock = bool(flags & wire.LOCK_FLOCK)

        def attempt() -> Coroutine[Any, Any, None]:
            return locks.set(head[3], handle, owner, KernelLock(*lock), flock=flock, wait=wait)

        await self._call_locks(wait_for_lock(attempt, head[6]) if wait else attempt())
        return _EMPTY


INTERRUPTIBLE = frozenset({Opcode.SETLKW})  # may take for ever, and a signal ends them
# Their handlers may have the kernel write pages or fetch attributes, and wait for those requests.
NESTING = frozenset({Opcode.LSEEK, Opcode.SETATTR, Opcode.SETLK})
