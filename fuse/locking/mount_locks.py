"""The `flock` and `fcntl` locks of a mount, which apply across all mounts of the volume.

`dfs.fuse.kernel.requests` decodes the requests, and `FileSystem` takes the locks. A program that
gets a lock must see what the previous owner wrote. The session's view has those changes when the
lock is granted, and `LockBarrier` passes them on to the kernel before the program continues.
"""

import fcntl
from typing import NamedTuple

import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.memory_files import is_on_presence_byte
from dfs.fuse.locking.shared_memory import SharedMemoryGuard
from dfs.volume.grants.locks import SHARED

MAX_PIDS = 4096  # owners whose process IDs are remembered


class KernelLock(NamedTuple):
    """A lock as the kernel describes it: a byte range for fcntl(2), or all bytes for flock(2)."""

    start: int
    end: int  # the last byte; 2**63 - 1 is the end of the file, wherever that is
    kind: int  # fcntl.F_RDLCK, F_WRLCK or F_UNLCK
    pid: int  # of the owner, on this machine


class MountLocks:
    """The handlers of lock requests; they raise `DfsError`.

    An `owner` is the kernel's ID for a process (fcntl) or for an open file description (flock and
    F_OFD_SETLK).
    """

    def __init__(self, fs: FileSystem, barrier: LockBarrier) -> None:
        self._fs = fs
        self._barrier = barrier
        self._shared_memory = SharedMemoryGuard(fs, barrier)
        self._pids: dict[int, int] = {}  # by owner
        fs.session.lock_survey.pids = self._pids

    async def test(
        self, ino: int, handle: int, owner: int, wanted: KernelLock
    ) -> KernelLock | None:
        """Return a lock that conflicts with `wanted`, or None; locks of other mounts have PID 0."""
        spec = LockSpec(owner, start=wanted.start, end=wanted.end)
        guard = self._shared_memory
        if is_on_presence_byte(spec) and await guard.may_be_locked_unseen(ino, handle, spec):
            return wanted._replace(kind=fcntl.F_WRLCK, pid=0)
        found = await self._fs.find_lock(handle, spec, shared=wanted.kind == fcntl.F_RDLCK)
        if found is None:
            return None
        kind = fcntl.F_RDLCK if found.kind == SHARED else fcntl.F_WRLCK
        return KernelLock(found.start, found.end, kind, self._pids.get(found.owner[1], 0))

    async def set(
        self, ino: int, handle: int, owner: int, lock: KernelLock, *, flock: bool, wait: bool
    ) -> None:
        """Take or release a lock; raise EAGAIN on a conflict unless `wait` is set.

        A signal cancels the wait for the lock. It cancels neither an unlock nor the barrier,
        because the program would get EINTR although the lock has changed.
        """
        spec = LockSpec(owner, flock, lock.start, lock.end)
        if lock.kind == fcntl.F_UNLCK:
            if self._fs.unlock_nowait(handle, spec):
                return
            with trio.CancelScope(shield=True):
                await self._fs.unlock(handle, spec)
            return
        self._pids.pop(owner, None)
        self._pids[owner] = lock.pid  # before the wait, because `dfs locks` shows waiters too
        if len(self._pids) > MAX_PIDS:
            del self._pids[next(iter(self._pids))]
        shared = lock.kind == fcntl.F_RDLCK
        if is_on_presence_byte(spec):
            await self._shared_memory.lock(ino, handle, spec, shared=shared, wait=wait)
        else:
            await self._fs.lock(handle, spec, shared=shared, wait=wait)
        if self._barrier.is_clear(ino):
            return
        with trio.CancelScope(shield=True):
            try:
                await self._barrier.cross(ino, lock.pid)
                self._fs.open_file(handle)  # It raises EIO if the lock was lost meanwhile.
            except FsError:
                await self._fs.unlock(handle, spec)
                raise

    def has_no_locks(self, handle: int) -> bool:
        """Return whether closing the handle ends no lock, which is the common case."""
        try:
            session, opened = self._fs.open_file(handle)
        except FsError:  # the slow path reports the error
            return False
        locks = session.locks
        if opened.locks:
            return False
        return not locks or not locks.locks_on(opened.file.ino)

    def owners_of(self, handle: int) -> frozenset[int]:
        """Return the owners that have asked for a lock through a handle."""
        try:
            _, opened = self._fs.open_file(handle)
        except FsError:  # `closed` reports the error
            return frozenset()
        return frozenset(owner for _, owner in opened.locks or ())

    async def closed(self, _ino: int, handle: int, owner: int) -> None:
        """Handle the close of a descriptor: end the range locks of `owner` on the file."""
        with trio.CancelScope(shield=True):
            await self._fs.flush(handle, owner=owner)

    async def released(self, ino: int, _handle: int, _owner: int) -> None:
        """Do nothing, as `FileSystem.release` has ended the locks; `--survive` logs that here."""
