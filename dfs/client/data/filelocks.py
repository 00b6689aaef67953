"""flock(2) and fcntl(2) locks on open files, and the guarantees that they give for data.

A lock may protect any file. An unlock therefore first commits the writes to all files of this
client, so that the next owner sees them. Writes that cannot be committed must not overwrite the
next owner's data later:

- They stay buffered, and the unlock fails with their error. Unless they are appends, they are
  committed only if no other client has changed their file; see `WriteFate.GUARDED`.
- A client other than a mount discards those to the locked file, and the unlock reports that loss.
  Its program gets an exception, whereas the programs of a mount rarely check an unlock.
- A lock that ends with its handle can report no error. It therefore outlasts an outage. After
  other errors, the files that were written under it report the error, and even their appends are
  committed only if no other client has changed the file.

A lock ends at the latest when the handle through which it was taken is closed. If the session is
lost, `dfs.client.reintegration` takes the locks again or revokes the handles.
"""

import errno
import logging
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.ids import NO_SESSION
from dfs.client.data.files import Files
from dfs.client.data.handles import FileHandle, HandleTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.tasks import WaitingCaller
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.grants.lock_requests import DONE, TAKE, TEST, WAIT
from dfs.volume.grants.locks import END, EXCLUSIVE, SHARED, LockTarget, RangeLock

log = logging.getLogger(__name__)

RETRY_DELAY = 0.5  # seconds between the commits for which the lock of a closed handle waits


class LockSpec(NamedTuple):
    """The owner and the byte range of a lock."""

    owner: int  # identifies a process or an open file description
    flock: bool = False  # flock(2) locks cover the whole file and are independent of fcntl(2) locks
    start: int = 0
    end: int = END  # inclusive


class BeforeUnlock:
    """What precedes the end of a closed handle's lock. A mount collects mapped pages in it."""

    def before_unlock_nowait(self, ino: int, owner: int) -> bool:
        """Fast path of `before_unlock`. False: use that method."""
        return True

    async def before_unlock(self, ino: int, owner: int) -> None:
        """Buffer the writes that this client has not received yet."""


class FileLocks:
    """Ties the session's locks to handles and buffered writes. All methods raise `FsError`."""

    def __init__(self, session: Session, files: Files, handles: HandleTable) -> None:
        self.on_close = BeforeUnlock()
        self._locks = session.locks
        self._time_ns = session.cluster.clock.time_ns
        self._files = files
        self._errors = files.errors
        self._handles = handles
        self._closing: dict[FileHandle, trio.Event] = {}  # whose locks wait for commits

    async def lock(self, handle: FileHandle, spec: LockSpec, *, shared: bool, wait: bool) -> None:
        """Take a lock. Afterwards this client sees everything that was committed before.

        A conflict raises EAGAIN without `wait`, and EDEADLK if waiting would deadlock.
        """
        if not (spec.flock or (handle.readable if shared else handle.writable)):
            raise fs_error(errno.EBADF, "the file is not open in the mode that this lock requires")
        target, lock = _to_request(handle, spec, shared=shared)
        await self._wait_for_closing(handle)
        if not self._has_locks(handle):
            handle.locked_since = self._time_ns()
        # The kernel reuses the owner of a closed description, and may deliver that release late.
        # No wait may precede this line, or such a release could end the new lock.
        handle.locks = (handle.locks or frozenset()) | {(spec.flock, spec.owner)}
        if shared or spec.flock:  # These requests may release an exclusive lock of the owner.
            await self._commit(handle, target, spec.owner)
        outcome = await self._locks.request(WAIT if wait else TAKE, target, lock)
        handle.require_valid()
        if outcome != DONE:
            assert isinstance(outcome, int)  # noqa: S101 - only TEST returns a lock
            raise fs_error(outcome)

    def _has_locks(self, handle: FileHandle) -> bool:
        for flock, owner in handle.locks or ():
            if self._locks.holds(LockTarget(handle.ino, flock), owner):
                return True
        return False

    def unlock_nowait(self, handle: FileHandle, spec: LockSpec) -> bool:
        """Fast path of `unlock`. False: use `unlock`, which has to wait or to raise an error."""
        target, lock = _to_request(handle, spec, shared=True)
        if not self._commit_nowait(handle, target, spec.owner):
            return False
        self._locks.unlock(target, lock)
        return True

    async def unlock(self, handle: FileHandle, spec: LockSpec) -> None:
        """Commit the buffered writes, then unlock. A cancelled call keeps the lock."""
        target, lock = _to_request(handle, spec, shared=True)
        try:
            await self._commit(handle, target, spec.owner)
        except FsError:
            if not handle.revoked:  # Otherwise the owner may have a newer lock by now.
                self._locks.unlock(target, lock)
            raise
        self._locks.unlock(target, lock)

    async def find(self, handle: FileHandle, spec: LockSpec, *, shared: bool) -> RangeLock | None:
        """Return the first conflicting lock. Its owner is (0, number) or (0, `OTHER_SESSION`)."""
        await self._wait_for_closing(handle)
        outcome = await self._locks.request(TEST, *_to_request(handle, spec, shared=shared))
        if isinstance(outcome, int):
            return None
        start, end, kind, owner = outcome
        return RangeLock(start, end, kind, (NO_SESSION, owner))

    async def descriptor_closed(self, handle: FileHandle, owner: int) -> None:
        """Release all of a process's fcntl(2) locks on the file, as close(2) requires."""
        taken_here = handle.locks is not None and (False, owner) in handle.locks
        if taken_here or self._locks.holds(LockTarget(handle.file.ino, False), owner):
            await self.unlock(handle, LockSpec(owner))

    async def close(self, handle: FileHandle) -> None:
        """End the locks of a handle that has left the table, and close its file.

        The locks end after the earlier writes, even if the caller is cancelled. Errors are logged.
        """
        specs = self._held_only_by(handle)
        specs = [spec for spec in specs if not self._end_nowait(handle, spec)]
        if not specs:
            await self._files.close(handle.file)
            return
        self._closing[handle] = trio.Event()
        work = partial(self._unlock_and_close, handle, specs)
        try:
            await self._files.tasks.run_for_caller(work, lambda: self._closing.pop(handle).set())
        except FsError as e:
            log.warning("closing inode %x: %s", handle.ino, e)

    def _end_nowait(self, handle: FileHandle, spec: LockSpec) -> bool:
        is_ready = self.on_close.before_unlock_nowait(handle.ino, spec.owner)
        return is_ready and self.unlock_nowait(handle, spec)

    async def _unlock_and_close(
        self, handle: FileHandle, specs: list[LockSpec], caller: WaitingCaller
    ) -> None:
        """Unlike `unlock`, this cannot tell the program that its writes are still buffered.

        The next owner would read the old data, and then overwrite them without any error. The locks
        therefore outlast an outage, although the caller stops waiting.
        """
        for spec in specs:
            target, lock = _to_request(handle, spec, shared=True)
            await self.on_close.before_unlock(handle.ino, spec.owner)
            try:
                await self._commit(handle, target, spec.owner)
            except FsError as e:
                caller.resolve(e)
                await self._commit_despite_outage(handle)
            self._locks.unlock(target, lock)
        await self._files.close(handle.file)

    async def _commit_despite_outage(self, handle: FileHandle) -> None:
        files = self._files_to_commit(handle)
        while files:
            failures = await self._files.writeback.commit_each(files)
            files = []
            for file, error in failures.items():
                if error.errno == errno.EIO:
                    files.append(file)
                elif self._must_report(file, handle):
                    # The lock must pass on, because its next owner may be the one to free space.
                    self._files.dirty.guard(file)
                    file.failures.unlock_failed()
                    why = f"a lock has ended before they could be committed: {error}"
                    self._errors.record(file.ino, why).errno = error.errno
            if files:
                await trio.sleep(RETRY_DELAY)

    def _must_report(self, file: OpenFile, locked: FileHandle) -> bool:
        """Whether the end of a lock has to report that the file's writes do not fit.

        Such writes can stay for long, and must fail neither readers nor all later writers.
        """
        held = (lock for _, lock in self._locks.locks_on(locked.ino))
        if not (file.buffer and any(lock.kind == EXCLUSIVE for lock in held)):
            return False
        return file.mtime >= locked.locked_since or not file.failures.failure_known

    async def _wait_for_closing(self, handle: FileHandle) -> None:
        """Wait until the locks of the file's closed handles have ended.

        The kernel does not wait for the release of a handle. The program that has closed it may
        thus ask for the same lock while that release still commits, and must not get EAGAIN.
        """
        while closing := [done for h, done in self._closing.items() if h.file is handle.file]:
            await closing[0].wait()
        handle.require_valid()

    def _held_only_by(self, handle: FileHandle) -> list[LockSpec]:
        if handle.revoked or not handle.locks:
            return []
        specs = set(handle.locks)
        for other in self._handles.of_inode(handle.ino):
            if isinstance(other, FileHandle) and not other.revoked:
                specs -= other.locks or frozenset()
        return [
            LockSpec(owner, flock)
            for flock, owner in sorted(specs)
            if self._locks.holds(LockTarget(handle.ino, flock), owner)
        ]

    def _files_to_commit(self, handle: FileHandle) -> list[OpenFile]:
        if self._locks.is_local:  # No other client can be the next owner.
            return [handle.file]
        others = (file for file in self._files.dirty.files.values() if file is not handle.file)
        return [handle.file, *others]

    def _commit_nowait(self, handle: FileHandle, target: LockTarget, owner: int) -> bool:
        """Fast path of `_commit`. A local commit suffices; see `LockClient`."""
        self._files.commits.end_lone_append(handle.file)
        if not (self._files.dirty.files or self._errors.losses or handle.file.queued):
            return True
        if not self._locks.holds(target, owner):
            return True
        if handle.writable and self._errors.is_unreported(handle):
            return False
        return all(map(self._files.commits.commit_nowait, self._files_to_commit(handle)))

    async def _commit(self, handle: FileHandle, target: LockTarget, owner: int) -> None:
        """Commit the writes that precede an unlock by `owner`."""
        if self._commit_nowait(handle, target, owner):
            return
        locked = handle.file
        buffer = locked.buffer
        failures = await self._files.writeback.commit_each(self._files_to_commit(handle))
        handle.require_valid()
        own_error = None if self._files.commits.keeps_writes else failures.pop(locked, None)
        for file in failures:
            if not file.only_appends:
                self._files.dirty.guard(file)
        if own_error is not None:
            # A new buffer belongs to later owners: the old one was dropped during the wait.
            if locked.buffer is buffer:
                why = f"an unlock could not commit them: {own_error}"
                self._errors.discard_writes(locked, why, own_error.errno)
            self._errors.acknowledge(handle)
            raise own_error
        if handle.writable:  # Another owner's unlock may have discarded this owner's writes too.
            self._errors.check(handle)
        for file, error in failures.items():
            if error.errno == errno.EIO or self._must_report(file, handle):
                if handle not in self._closing:  # Otherwise no program receives the error.
                    for each in failures:
                        each.failures.unlock_failed()
                raise error


def _to_request(
    handle: FileHandle, spec: LockSpec, *, shared: bool
) -> tuple[LockTarget, RangeLock]:
    if not 0 <= spec.start <= spec.end <= END:
        raise fs_error(errno.EINVAL, f"bytes {spec.start} to {spec.end}")
    kind = SHARED if shared else EXCLUSIVE
    start, end = (0, END) if spec.flock else (spec.start, spec.end)
    return LockTarget(handle.file.ino, spec.flock), RangeLock(
        start, end, kind, (NO_SESSION, spec.owner)
    )
