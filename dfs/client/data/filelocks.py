"""flock(2) and fcntl(2) locks on open files, and the guarantees that they give for data.

An unlock first commits the file's writes, so the next owner sees them. Writes that cannot be
committed are discarded, because they could later overwrite the next owner's data. The unlock
reports that loss once.

When the session is lost, the uncommitted writes to locked files are discarded too. The owner still
believes that it has the lock, so its handle fails with EIO until it unlocks.

A lock ends at the latest when the handle through which it was taken is closed.
"""

import errno
from typing import NamedTuple

import trio

from dfs.client.data.files import Files
from dfs.client.data.handles import FileHandle, HandleTable
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.lock_requests import DONE, TAKE, TEST, WAIT
from dfs.volume.locks import END, EXCLUSIVE, SHARED, LockTarget, RangeLock

_LOST = "the session was lost, and its locks were released: unlock or close the file"


class LockClaim(NamedTuple):
    """The owner and the byte range of a lock."""

    owner: int  # identifies a process or an open file description
    flock: bool = False  # flock(2) locks cover the whole file and are independent of fcntl(2) locks
    start: int = 0
    end: int = END  # inclusive


class FileLocks:
    """Ties the session's locks to handles and buffered writes. All methods raise `FsError`."""

    def __init__(self, session: Session, files: Files, handles: HandleTable) -> None:
        self._locks = session.locks
        self._files = files
        self._errors = files.errors
        self._handles = handles
        session.on_fenced(self._on_session_lost)

    async def lock(self, handle: FileHandle, claim: LockClaim, *, shared: bool, wait: bool) -> None:
        """Take a lock. Afterwards this client sees everything that was committed before.

        A conflict raises EAGAIN without `wait`, and EDEADLK if waiting would deadlock.
        """
        self.check(handle)
        if not (claim.flock or (handle.readable if shared else handle.writable)):
            raise fs_error(errno.EBADF, "the file is not open in the mode that this lock requires")
        target, lock = _to_request(handle, claim, shared=shared)
        # These requests may release an exclusive lock that the owner has.
        if (shared or claim.flock) and (error := await self._commit(handle, target, claim.owner)):
            raise error
        # Recorded before the request, so that a loss of the session during it is noticed.
        handle.locks = (handle.locks or frozenset()) | {(claim.flock, claim.owner)}
        outcome = await self._locks.request(WAIT if wait else TAKE, target, lock)
        self.check(handle)
        if outcome != DONE:
            assert isinstance(outcome, int)  # noqa: S101 - only TEST returns a lock
            raise fs_error(outcome)

    def unlock_nowait(self, handle: FileHandle, claim: LockClaim) -> bool:
        """Fast path of `unlock`. False: use `unlock`, which has to wait or to raise an error."""
        target, lock = _to_request(handle, claim, shared=True)
        must_report = handle.unlock_error or handle.locks_lost
        if must_report or not self._commit_nowait(handle, target, claim.owner):
            return False
        self._locks.unlock(target, lock)
        return True

    async def unlock(self, handle: FileHandle, claim: LockClaim) -> None:
        """Commit the file's writes, then unlock. A cancelled call keeps the lock."""
        target, lock = _to_request(handle, claim, shared=True)
        error = await self._commit(handle, target, claim.owner)
        self._locks.unlock(target, lock)
        was_lost = handle.locks_lost
        handle.locks_lost = was_lost and self._has_lost_locks(handle)
        if error is not None:
            raise error
        if was_lost and not handle.locks_lost:
            handle.loss_unreported = False
            self._errors.mark_reported(handle.ino)
            raise fs_error(errno.EIO, _LOST)

    async def find(self, handle: FileHandle, claim: LockClaim, *, shared: bool) -> RangeLock | None:
        """Return the first conflicting lock. Its owner is (0, number) or (0, `OTHER_SESSION`)."""
        self.check(handle)
        outcome = await self._locks.request(TEST, *_to_request(handle, claim, shared=shared))
        if isinstance(outcome, int):
            return None
        start, end, kind, owner = outcome
        return RangeLock(start, end, kind, (0, owner))

    async def descriptor_closed(self, handle: FileHandle, owner: int) -> None:
        """Release all of a process's fcntl(2) locks on the file, as close(2) requires."""
        taken_here = handle.locks is not None and (False, owner) in handle.locks
        if taken_here or self._locks.holds(LockTarget(handle.file.ino, False), owner):
            await self.unlock(handle, LockClaim(owner))

    async def handle_closed(self, handle: FileHandle) -> None:
        """Release the locks that only this handle has. Cancellation discards the file's writes."""
        cancelled: trio.Cancelled | None = None
        for flock, owner in sorted(handle.locks or ()):
            target = LockTarget(handle.file.ino, flock)
            shared = any((flock, owner) in (other.locks or ()) for other in self._siblings(handle))
            if not shared and (handle.locks_lost or self._locks.holds(target, owner)):
                try:
                    await self._commit(handle, target, owner)
                except trio.Cancelled as e:
                    self._errors.discard_writes(target.ino)
                    cancelled = e  # The other locks must be released too.
                finally:
                    self._locks.unlock(target, RangeLock(0, END, SHARED, (0, owner)))
        if cancelled is not None:
            raise cancelled

    def check(self, handle: FileHandle) -> None:
        """Raise EIO if a lock that was taken through this handle is lost and not yet unlocked."""
        handle.locks_lost = handle.locks_lost and self._has_lost_locks(handle)
        if handle.locks_lost:
            raise fs_error(errno.EIO, _LOST)

    async def _commit(self, handle: FileHandle, target: LockTarget, owner: int) -> FsError | None:
        """Commit the file's writes before `owner` unlocks, or discard them and return the error."""
        error, handle.unlock_error = handle.unlock_error, None
        if error is not None:
            handle.end_append()
            handle.loss_unreported = False
            return error
        if self._commit_nowait(handle, target, owner):
            return None
        buffer = handle.file.buffer
        try:
            await self._files.writeback.flush(handle.file)
        except FsError as e:
            error = e
        lost = handle.loss_unreported or not self._locks.holds(target, owner)
        if lost and handle.file.buffer is not buffer:
            # The writes were dropped during the wait, and another call may have taken the file's
            # error. The new buffer belongs to later owners.
            error = error or fs_error(errno.EIO, "the written data was discarded")
        elif error is not None:
            self._errors.discard_writes(handle.ino)
            for other in self._siblings(handle):  # their writes were in the same buffer
                if other.locks:
                    other.unlock_error = error
        if error is not None:
            self._errors.mark_reported(handle.ino)
            handle.loss_unreported, handle.unlock_error = False, None
        return error

    def _commit_nowait(self, handle: FileHandle, target: LockTarget, owner: int) -> bool:
        """Fast path of `_commit`. A local commit suffices; see `LockClient`."""
        handle.end_append()
        file, commits = handle.file, self._files.commits
        if not file.buffer.size and commits.commit_nowait(file):  # nothing to commit or to report
            return True
        return not self._locks.holds(target, owner) or commits.commit_nowait(file)

    def _siblings(self, handle: FileHandle) -> list[FileHandle]:
        return [h for h in self._handles.files() if h.file is handle.file and h is not handle]

    def _on_session_lost(self, _had_lease: bool, _inos: set[int]) -> None:
        for handle in self._handles.files():
            handle.locks_lost = handle.locks_lost or self._has_lost_locks(handle)
        for target, _ in self._locks.lost.held():  # includes handles that are being closed
            self._errors.discard_writes(target.ino)

    def _has_lost_locks(self, handle: FileHandle) -> bool:
        return any(
            lock.owner[1] == owner
            for flock, owner in handle.locks or ()
            for lock in self._locks.lost.at(LockTarget(handle.file.ino, flock))
        )


def _to_request(
    handle: FileHandle, claim: LockClaim, *, shared: bool
) -> tuple[LockTarget, RangeLock]:
    if not 0 <= claim.start <= claim.end <= END:
        raise fs_error(errno.EINVAL, f"bytes {claim.start} to {claim.end}")
    kind = SHARED if shared else EXCLUSIVE
    start, end = (0, END) if claim.flock else (claim.start, claim.end)
    return LockTarget(handle.file.ino, claim.flock), RangeLock(start, end, kind, (0, claim.owner))
