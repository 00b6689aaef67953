"""The last commit of a mount, and the report of what has not reached the cluster.

`daemons` gives the cluster's processes on this machine. The timeouts pause while one of them waits
for a CPU or a busy disk (`dfs.system.progress`), and while the last writes move over a slow link.
"""

import contextlib
import errno

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.hard.outage_watch import GAVE_UP
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.fuse.closing.saving import ChangeSaver
from dfs.mounts.local_waits import move_on_at_expiry, move_on_unless_starved, sampled_deadline
from dfs.system.progress import Pids, ProgressDeadline, SoftTimeout
from dfs.volume.grants.evictions import self_eviction

TIMEOUT = 60.0  # seconds for one round of attempts
COMMIT_PAUSE = 1.0  # seconds between the attempts
SAVE_PAUSE = 10.0  # seconds between the rounds, if the local disk refuses the changes too
_LOST = (
    "the exclusive session was lost, together with changes that were not yet on stable storage:"
    " mount again, and let the programs recover as after a crash"
)


class LastCommitter:
    """Commits the last changes of a mount, or has `saver` keep those that the cluster refuses."""

    def __init__(self, fs: FileSystem, daemons: Pids, saver: ChangeSaver | None = None) -> None:
        self._fs = fs
        self._daemons = daemons
        self._saver = saver
        self._stack = contextlib.ExitStack()
        self._give_up: ProgressDeadline | None = None  # of a soft mount
        self._cause = GAVE_UP  # for which the changes are saved
        if saver is not None:
            fs.outages.save_before_giving_up(saver.save, daemons)

    def begin(self) -> ProgressDeadline:
        """Start the timeouts, unless they run. The mount accepts no further changes."""
        fs = self._fs
        if self._give_up is None:
            fs.outages.limit_waiting()
            timeout = SoftTimeout(fs.session.deadline)
            deadline = sampled_deadline(timeout, self._daemons, fs.files.uploads.is_progressing)
            self._give_up = self._stack.enter_context(deadline)
        return self._give_up

    def close(self) -> None:
        """Stop the timeouts."""
        self._stack.close()

    async def make(self) -> FsError | None:
        """Commit or save the changes. Return the error of the commit, if it has failed."""
        fs = self._fs
        if fs.session.has_ended:
            return None
        error = FsError("written data could not be committed before the unmount", errno.EIO)
        with move_on_unless_starved(TIMEOUT, self._daemons, fs.files.uploads.is_progressing):
            try:
                await commit_last_writes(fs, self.begin())
            except FsError as e:
                error = e
            else:
                return None
        if self._saver is not None and not fs.session.has_ended:
            self._cause = str(error)
            self._saver.save()
        return error

    async def finish(self) -> None:
        """`make` after the unmount, for as long as the changes exist only in this process.

        Raises `FsError` unless all changes that the mount has ever accepted are in the cluster.
        """
        fs = self._fs
        session = fs.session
        saver = self._saver
        error = await self.make()
        while error is not None and saver is not None and saver.has_failed:
            await trio.sleep(SAVE_PAUSE)
            error = await self.make()
        if saver is not None and fs.outages.is_hurried:
            await saver.wait_for_applier()
        if session.exclusive and (eviction := eviction_of(session)):
            # Closing the file system fails too, and that error's cause decides the exit status.
            session.end_if_evicted(eviction)
            raise FsError(str(eviction), errno.EIO) from eviction
        lost = describe_losses(fs)  # A program may have ignored its error.
        if saver is not None and saver.message:
            report = "; ".join(filter(None, (self._cause, saver.message, lost)))
            fs.loss = FsError(report, errno.EIO)  # A further `shut_down` would name only the loss.
            raise fs.loss
        if error is not None:
            raise error
        if session.has_ended and not session.fence_reason:
            await fs.shut_down()  # Its error says why.
        if lost:
            raise FsError(lost, errno.EIO)


async def commit_last_writes(fs: FileSystem, give_up: ProgressDeadline) -> None:
    """Repeat the last commit of a soft mount until `give_up`.

    An attempt fails at once while chunkservers restart, and after the session's fixed deadline
    while daemons are starved.
    """
    error = await _try_last_commit(fs)
    with move_on_at_expiry(give_up):
        while error is not None:
            await trio.sleep(COMMIT_PAUSE)
            error = await _try_last_commit(fs)
    if error is not None:
        raise error


async def _try_last_commit(fs: FileSystem) -> FsError | None:
    """Commit everything. Return an error that another attempt may overcome, and raise any other.

    An EIO does not mean that writes are lost. They may wait in their files or in the session's
    batches, or for a new session after a lost lease. The error may also be that of an earlier
    write-back, whose data this attempt has committed. Real losses are in the loss report, which
    `finish` checks even after a success.
    """
    try:
        await fs.shut_down()
    except FsError as e:
        if e.errno != errno.EIO or fs.session.hard or fs.session.has_ended:
            raise
        errors = fs.files.errors
        unfinished = errors.uncommitted() or fs.session.has_pending
        if errors.report.summary() and not unfinished:
            raise
        return e
    return None


def describe_losses(fs: FileSystem) -> str:
    """Say what the mount has lost in its life, and what the user should do; "" if nothing."""
    if fs.session.fence_reason:
        return fs.session.fence_reason
    conflict = fs.crashes.message
    lost = fs.files.errors.report.summary()
    return conflict if lost in conflict else "; ".join(filter(None, (conflict, lost)))


def eviction_of(session: Session) -> DfsError | None:
    """Why no mount may take the place of this one under its running programs, if that is so.

    An exclusive mount whose session has ended for good counts as evicted. Its programs have lost
    changes without knowing it, and another machine may have written since.
    """
    if session.eviction is not None:
        return session.eviction
    if session.exclusive and session.has_ended and not session.gave_up:
        return self_eviction(session.fence_reason or _LOST)
    return None
