"""Keeps a database that relies on shared memory on one mount at a time.

The processes of SQLite in WAL mode, and those of LMDB, coordinate through a file that they all map.
Mounts share no memory, so processes on two mounts would overwrite each other's commits.

Both libraries hold a *presence lock* on one byte of that file while they use it. The first process
locks the byte exclusively, rebuilds the memory from the database, and downgrades its lock. A later
process *joins*: it takes a shared lock, and trusts the memory. This module adds one rule:

    A process may join only while its own mount has a presence lock.

A mount's first presence lock is therefore an exclusive one, which the leader grants only if no
other mount has any. These are ordinary locks, so leases, failovers, lost sessions and older leaders
need no special case.

It would not be enough to refuse a process while another mount has the lock. That mount may die
after the process has decided to join, and leave a file that lacks the latest state of its memory.

COMPAT(0.5): its mounts do not know the rule. Each process therefore also *confines* the byte with a
second lock, for which the leader refuses their joins (`dfs.volume.grants.locks`).

`writer_guard` and `reader_guard` cover the mounts that do not receive a library's locks.
"""

import errno

import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.locking.exclusive_mounts import has_exclusive_mount
from dfs.fuse.locking.memory_files import LMDB, MemoryFile, MemoryFiles
from dfs.fuse.locking.refusals import BESIDE_EXCLUSIVE, OPEN_ELSEWHERE, RefusalLog
from dfs.volume.grants.lock_requests import OTHER_SESSION
from dfs.volume.grants.locks import CONFINING_OFFSET, EXCLUSIVE, LockTarget, RangeLock

OPEN_ATTEMPTS = 40  # on behalf of LMDB, which makes only one
RETRY_DELAY = 0.05  # seconds between them


def _confining(spec: LockSpec) -> LockSpec:
    mark = CONFINING_OFFSET + spec.start
    return spec._replace(start=mark, end=mark)


class SharedMemoryGuard:
    """Takes the locks of one mount that may be presence locks."""

    def __init__(self, fs: FileSystem, barrier: LockBarrier) -> None:
        self._fs = fs
        self._barrier = barrier
        self._files = MemoryFiles(fs, barrier)
        self._joining: list[tuple[int, LockSpec]] = []  # inodes and locks that await their check
        self._refusals = RefusalLog(fs.session.cluster.clock)

    async def lock(
        self, ino: int, handle: int, spec: LockSpec, *, shared: bool, wait: bool
    ) -> None:
        """Like `FileSystem.lock`, but also raise EAGAIN if a process may not join."""
        file = await self._files.find(ino, handle, spec.start)
        if file is None:
            await self._fs.lock(handle, spec, shared=shared, wait=wait)
        elif spec.owner in self._present(file):
            if shared:  # The downgrade would let the waiting processes of older mounts in.
                await self._confine(file, handle, spec)
            await self._fs.lock(handle, spec, shared=shared, wait=wait)
        elif shared:
            if not await self._join(file, handle, spec, wait=wait):
                await self._log_refusal(file, handle, spec)
                raise FsError("this mount does not have the database's memory", errno.EAGAIN)
        elif file.library is LMDB and not wait:
            await self._open_lmdb(file, handle, spec)
        else:
            await self._fs.lock(handle, spec, shared=False, wait=wait)

    async def may_be_locked_unseen(self, ino: int, handle: int, spec: LockSpec) -> bool:
        """Whether an exclusive mount, whose kernel keeps its locks, may have a presence lock.

        On a read-only mount, SQLite asks before each transaction whether a writer is present.
        """
        if not self._fs.read_only:
            return False
        file = await self._files.find(ino, handle, spec.start)
        if file is None or not await self._files.has_database(file):
            return False
        if not await has_exclusive_mount(self._fs.session):
            return False
        self._warn(file, BESIDE_EXCLUSIVE)
        return True

    async def _confine(self, file: MemoryFile, handle: int, spec: LockSpec) -> None:
        """Take the second lock, which ends when its process closes the file."""
        if await self._files.has_database(file):
            await self._fs.lock(handle, _confining(spec), shared=True, wait=False)

    def is_unchecked(self, target: LockTarget, lock: RangeLock) -> bool:
        """Whether a granted lock may still be taken back, and so must not let others join."""
        _, owner = lock.owner
        for ino, spec in self._joining:
            same_holder = target == LockTarget(ino, flock=False) and owner == spec.owner
            if same_holder and lock.start == lock.end == spec.start:
                return True
        return False

    def _present(self, file: MemoryFile) -> set[int]:
        """The owners on this mount that have a presence lock."""
        byte = file.library.presence_byte
        owners = set()
        for target, lock in self._fs.session.locks.locks_on(file.ino):
            if target.flock or not lock.start <= byte <= lock.end:
                continue
            # A shared lock that goes on is another program's, such as one on the whole file. One
            # that starts earlier has merged with the locks of SQLite's readers.
            is_presence = lock.kind == EXCLUSIVE or lock.end == byte
            if is_presence and not self.is_unchecked(target, lock):
                _, owner = lock.owner
                owners.add(owner)
        return owners

    async def _may_join(self, file: MemoryFile) -> bool:
        return bool(self._present(file)) or not await self._files.has_database(file)

    async def _join(self, file: MemoryFile, handle: int, spec: LockSpec, *, wait: bool) -> bool:
        """Take the shared lock; return False, without it, if the rule forbids that.

        While the request is on its way, this mount's last process can leave and another mount can
        open the database. Only the check after the grant is therefore decisive. The check before it
        keeps a refused process from obstructing the next exclusive lock.
        """
        if not await self._may_join(file):
            return False
        self._joining.append((file.ino, spec))
        try:
            await self._fs.lock(handle, spec, shared=True, wait=wait)
            with trio.CancelScope(shield=True):
                joined = await self._keep_or_unlock(file, handle, spec)
        except FsError as e:
            # The leader ends the wait for a confined byte in the same way as a deadlock.
            if e.errno != errno.EDEADLK or await self._may_join(file):
                raise
            return False
        finally:
            self._joining.remove((file.ino, spec))
        return joined

    async def _keep_or_unlock(self, file: MemoryFile, handle: int, spec: LockSpec) -> bool:
        allowed = False
        try:
            if self._present(file):
                await self._confine(file, handle, spec)
            allowed = await self._may_join(file)
        finally:
            if not allowed:
                await self._fs.unlock(handle, spec)
                await self._fs.unlock(handle, _confining(spec))
        return allowed

    async def _open_lmdb(self, file: MemoryFile, handle: int, spec: LockSpec) -> None:
        """Answer the exclusive attempt with which LMDB finds out whether it is the first process.

        After EAGAIN, LMDB asks to join. If the previous holder has left by then, the rule refuses
        it, and unlike SQLite it does not start again. The mount therefore repeats both steps here,
        and a process that may join already has its shared lock when it gets EAGAIN.
        """
        for _ in range(OPEN_ATTEMPTS):
            if await self._try_exclusive(handle, spec):
                return
            if not await self._files.has_database(file) or await self._try_join(file, handle, spec):
                break
            await trio.sleep(RETRY_DELAY)
        raise FsError("another process has the lock", errno.EAGAIN)

    async def _try_exclusive(self, handle: int, spec: LockSpec) -> bool:
        try:
            await self._fs.lock(handle, spec, shared=False, wait=False)
        except FsError as e:
            if e.errno != errno.EAGAIN:
                raise
            return False
        return True

    async def _try_join(self, file: MemoryFile, handle: int, spec: LockSpec) -> bool:
        try:
            return await self._join(file, handle, spec, wait=False)
        except FsError as e:
            if e.errno != errno.EAGAIN:
                raise
            return False

    async def _log_refusal(self, file: MemoryFile, handle: int, spec: LockSpec) -> None:
        """Log the cause, unless the holder has just left, so that the next attempt succeeds."""
        if not self._refusals.is_due(file.ino):
            return
        holder = await self._fs.find_lock(handle, spec, shared=False)
        if holder is not None and holder.owner == (0, OTHER_SESSION):
            self._warn(file, OPEN_ELSEWHERE)

    def _warn(self, file: MemoryFile, cause: str) -> None:
        path = self._barrier.path(file.ino) or file.name
        self._refusals.warn(file.ino, path, file.library.need, cause)
