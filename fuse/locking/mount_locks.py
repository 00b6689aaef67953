"""`flock` and `fcntl` locks of a mount, as the file system has them: they hold on all mounts.

A program that gets a lock sees what the last owner wrote.  The file system has that when the lock
is granted, and the kernel has to catch up before the program goes on (`dfs.fuse.locking.barrier`).
"""

import fcntl
from typing import NamedTuple

import trio

from dfs.client.data.filelocks import LockClaim
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.barrier import LockBarrier
from dfs.volume.locks import SHARED

MAX_PIDS = 4096  # processes whose numbers are remembered


class KernelLock(NamedTuple):
    """A lock on a range of bytes as fcntl(2) has it, or a flock(2) on all of a file."""

    start: int
    end: int  # the last byte; 2**63 - 1 is the end of the file, wherever that is
    kind: int  # fcntl.F_RDLCK, F_WRLCK or F_UNLCK
    pid: int  # of who has it, by the numbers of this machine


class MountLocks:
    """See `dfs.fuse.locking.kernel_lock.KernelLocks`."""

    def __init__(self, fs: FileSystem, barrier: LockBarrier) -> None:
        """Nobody has locked anything."""
        self._fs = fs
        self._barrier = barrier
        self._pids: dict[int, int] = {}  # by owner

    async def test(
        self, _ino: int, handle: int, owner: int, wanted: KernelLock
    ) -> KernelLock | None:
        """F_GETLK; processes of other mounts have the number 0."""
        claim = LockClaim(owner, start=wanted.start, end=wanted.end)
        found = await self._fs.find_lock(handle, claim, shared=wanted.kind == fcntl.F_RDLCK)
        if found is None:
            return None
        kind = fcntl.F_RDLCK if found.kind == SHARED else fcntl.F_WRLCK
        return KernelLock(found.start, found.end, kind, self._pids.get(found.owner[1], 0))

    async def set(
        self, ino: int, handle: int, owner: int, lock: KernelLock, *, flock: bool, wait: bool
    ) -> None:
        """A signal ends the wait for a lock, and nothing else."""
        claim = LockClaim(owner, flock, lock.start, lock.end)
        if lock.kind == fcntl.F_UNLCK:
            if self._fs.unlock_nowait(handle, claim):
                return
            with trio.CancelScope(shield=True):
                await self._fs.unlock(handle, claim)
            return
        await self._fs.lock(handle, claim, shared=lock.kind == fcntl.F_RDLCK, wait=wait)
        self._pids.pop(owner, None)
        self._pids[owner] = lock.pid
        if len(self._pids) > MAX_PIDS:
            del self._pids[next(iter(self._pids))]
        if self._barrier.is_clear(ino):
            return
        with trio.CancelScope(shield=True):
            try:
                await self._barrier.cross(ino, lock.pid)
            except FsError:
                await self._fs.unlock(handle, claim)
                raise

    def has_no_locks(self, handle: int) -> bool:
        """Most files are never locked, and each is closed."""
        try:
            session, opened = self._fs.open_file(handle)
        except FsError:  # whoever does the rest says so
            return False
        locks = session.locks
        return not (opened.locks or (locks and locks.locks_on(opened.file.ino)))

    async def closed(self, _ino: int, handle: int, owner: int) -> None:
        """Its range locks end."""
        with trio.CancelScope(shield=True):
            await self._fs.flush(handle, owner=owner)

    async def released(self, ino: int, _handle: int, _owner: int) -> None:
        """What was locked through it ended with the handle."""
