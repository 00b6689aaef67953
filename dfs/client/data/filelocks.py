"""Locks of open files, and what they promise about data.

Before a lock is given up, what was written to its file is committed: the next owner sees it.  What
cannot be committed is dropped, and that is told, once: later it would overwrite what he wrote.  The
same goes for the files that were locked when the session was lost.  Their handles are refused with
EIO until the owner has unlocked, as whoever goes on writing believes that he is alone.

A lock ends with the handle through which it was taken, at the latest.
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


class LockClaim(NamedTuple):
    """Whose lock it is, and what of a file it is about.

    `owner`: a number for a process or an open file.  `flock`: of flock(2), which knows nothing of
    those of fcntl(2) and is about whole files.  `end` is the last byte.
    """

    owner: int
    flock: bool = False
    start: int = 0
    end: int = END


class FileLocks:
    """The locks of one client's open files; all methods raise `FsError`."""

    def __init__(self, session: Session, files: Files, handles: HandleTable) -> None:
        """Compose."""
        self._locks = session.locks
        self._files = files
        self._handles = handles
        session.on_fenced(self._fenced)

    async def lock(self, handle: FileHandle, claim: LockClaim, *, shared: bool, wait: bool) -> None:
        """Lock; EAGAIN if somebody has it and we do not `wait`, EDEADLK if that would not end.

        On return all that was committed before can be seen.
        """
        self.check(handle)
        if not (claim.flock or (handle.readable if shared else handle.writable)):
            raise fs_error(errno.EBADF, "the file is not open in the mode that this lock requires")
        place, lock = _parts(handle, claim, shared=shared)
        if (shared or claim.flock) and (error := await self._commit(handle, place, claim.owner)):
            raise error  # a stronger lock would be given up
        # From now on, so that a loss of the session on the way is noticed.
        handle.locks = (handle.locks or frozenset()) | {(claim.flock, claim.owner)}
        outcome = await self._locks.request(WAIT if wait else TAKE, place, lock)
        self.check(handle)
        if outcome != DONE:
            assert isinstance(outcome, int)  # noqa: S101 - only tests are answered otherwise
            raise fs_error(outcome)

    def unlock_nowait(self, handle: FileHandle, claim: LockClaim) -> bool:
        """`unlock` without a wait; False where there is something to wait for, or to tell."""
        place, lock = _parts(handle, claim, shared=True)
        if handle.error or handle.locks_lost or not self._commit_here(handle, place, claim.owner):
            return False
        self._locks.unlock(place, lock)
        return True

    async def unlock(self, handle: FileHandle, claim: LockClaim) -> None:
        """Commit what was written, then unlock; raises what went wrong with that, once.

        Whoever is cancelled still has it.
        """
        place, lock = _parts(handle, claim, shared=True)
        error = await self._commit(handle, place, claim.owner)
        self._locks.unlock(place, lock)
        lost, handle.locks_lost = handle.locks_lost, handle.locks_lost and self._is_lost(handle)
        if error is not None:
            raise error
        if lost and not handle.locks_lost:
            handle.loss_unreported = False
            self._files.told(handle.file.ino)
            raise fs_error(errno.EIO, _LOST)

    async def find(self, handle: FileHandle, claim: LockClaim, *, shared: bool) -> RangeLock | None:
        """The first lock that would be in the way.

        Its owner is (0, number), or `ELSEWHERE` for a number if that is another client's.
        """
        self.check(handle)
        outcome = await self._locks.request(TEST, *_parts(handle, claim, shared=shared))
        if isinstance(outcome, int):
            return None
        start, end, kind, owner = outcome
        return RangeLock(start, end, kind, (0, owner))

    async def descriptor_closed(self, handle: FileHandle, owner: int) -> None:
        """A process closed one, and with it gives up its ranges, whatever it took them through."""
        taken_here = handle.locks is not None and (False, owner) in handle.locks
        if taken_here or self._locks.holds(LockTarget(handle.file.ino, False), owner):
            await self.unlock(handle, LockClaim(owner))

    async def closed(self, handle: FileHandle) -> None:
        """The handle is about to be closed; if that is cancelled, what is not committed is lost."""
        for flock, owner in sorted(handle.locks or ()):
            place = LockTarget(handle.file.ino, flock)
            shared = any(
                other is not handle and (flock, owner) in (other.locks or ())
                for other in self._handles.files()
                if other.file is handle.file
            )
            if not shared and (handle.locks_lost or self._locks.holds(place, owner)):
                try:
                    await self._commit(handle, place, owner)
                except trio.Cancelled:
                    self._files.give_up(place.ino)
                    raise
                finally:
                    self._locks.unlock(place, RangeLock(0, END, SHARED, (0, owner)))

    def check(self, handle: FileHandle) -> None:
        """Raise EIO if others may have what was locked through this handle."""
        handle.locks_lost = handle.locks_lost and self._is_lost(handle)
        if handle.locks_lost:
            raise fs_error(errno.EIO, _LOST)

    async def _commit(self, handle: FileHandle, place: LockTarget, owner: int) -> FsError | None:
        """Commit what was written to a file on which the owner has a lock; else why it is lost."""
        file, files = handle.file, self._files
        error, handle.error = handle.error, None
        if error is not None:
            handle.finish()
            handle.loss_unreported = False
            return error
        if self._commit_here(handle, place, owner):
            return None
        try:
            await files.flush(file)
        except FsError as e:
            files.give_up(file.ino)
            files.told(file.ino)
            for other in self._handles.files():  # others may have written there as well
                if other.file is file and other.locks and other is not handle:
                    other.error = e
            handle.loss_unreported = False
            return e
        return None

    def _commit_here(self, handle: FileHandle, place: LockTarget, owner: int) -> bool:
        """The same without a wait, if it can be.

        Under the delegation a few bytes are committed here: who else wants to lock waits for it.
        """
        handle.finish()
        file, commits = handle.file, self._files.commits
        if not file.buffer.size and commits.commit_nowait(file):  # there is nothing, whoever has it
            return True
        return not self._locks.holds(place, owner) or commits.commit_nowait(file)

    # ------------------------------------------------------------------ loss

    def _fenced(self, _held: bool, _inos: set[int]) -> None:
        for handle in self._handles.files():
            handle.locks_lost = handle.locks_lost or self._is_lost(handle)
        for place, _ in self._locks.lost.held():  # also where the handle is being closed
            self._files.give_up(place.ino)

    def _is_lost(self, handle: FileHandle) -> bool:
        """Whether something that was locked through it went with a session, and is not unlocked."""
        return any(
            lock.owner[1] == owner
            for flock, owner in handle.locks or ()
            for lock in self._locks.lost.at(LockTarget(handle.file.ino, flock))
        )


def _parts(handle: FileHandle, claim: LockClaim, *, shared: bool) -> tuple[LockTarget, RangeLock]:
    if not 0 <= claim.start <= claim.end <= END:
        raise fs_error(errno.EINVAL, f"bytes {claim.start} to {claim.end}")
    kind = SHARED if shared else EXCLUSIVE
    start, end = (0, END) if claim.flock else (claim.start, claim.end)
    return LockTarget(handle.file.ino, claim.flock), RangeLock(start, end, kind, (0, claim.owner))


_LOST = "the session was lost, and its locks were released: unlock or close the file"
