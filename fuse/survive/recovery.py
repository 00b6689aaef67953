"""The mount process's side of `--survive`: recovery from the handoff log, in the right order.

Each `*_log` module records one part of the mount's state.  A starting process goes through these
steps of `MountRecovery`, which find nothing to recover in the first process:

1. `succession` names the sessions that the new session replaces, after `cache_timeout`.
2. `wrap_factory` reopens the inherited files before the file system could purge them.
3. `root`, `transport`, `hooks` and `locks` supply the parts from which the mount is built.
4. `adopt` takes over the existing mount, or `mounted` hands a new one to the supervisor.
5. `restore` redoes the uncommitted changes and takes over the locks, or fences the mount.
6. `serving` notifies the supervisor, and the request loop replays the unanswered requests.
"""

import contextlib
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from struct import Struct
from typing import NoReturn

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.state import timeline_of
from dfs.errors import FsError
from dfs.fuse.cache.coherence import RecoveryHooks
from dfs.fuse.handlers.opening import EXEC
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.processes.guard import guarded
from dfs.fuse.session_files import SessionFiles
from dfs.fuse.survive.cache_log import LoggedCacheTimeout
from dfs.fuse.survive.claim_log import restore_claims, restore_directory_claims
from dfs.fuse.survive.handle_log import LoggedHandles
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.inode_log import LoggedInodes
from dfs.fuse.survive.lock_log import LoggedLocks, note_heir
from dfs.fuse.survive.loss_log import LoggedCrashes, LoggedLosses
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.request_log import LoggedRequestBuffer, TracedChanges
from dfs.fuse.survive.session_log import LoggedSessions, is_unbroken
from dfs.fuse.survive.spares import SupervisorHandoff, exit_with_supervisor
from dfs.fuse.survive.supervisor import (
    BARRIER,
    END,
    MOUNTED,
    SERVING,
    SESSION_FILE,
    TRUSTS_PAGES,
    UNAVAILABLE,
)
from dfs.fuse.survive.takeover import cancel_recovery_timeout
from dfs.system.network.unix_sockets import close_queued, queued_descriptors
from dfs.volume.grants.evictions import rules_out_writers, self_eviction

log = logging.getLogger(__name__)

KEEP_TIMEOUT = 10.0  # seconds
_WORD = Struct("@Q")


def _exit_for_restart() -> NoReturn:
    """End the process without unwinding, which would record losses in the handoff log."""
    os._exit(UNAVAILABLE)


def logged_volume(handoff: HandoffLog) -> bytes:
    """Return the ID of the mount's volume, or b"" if no process has recorded it."""
    return (handoff.first(RecordKind.ROOT) or b"")[_WORD.size :]


class MountRecovery:
    """Connects one mount process to its supervisor and to the handoff log."""

    _sessions: LoggedSessions  # from step 1 on
    _inodes: LoggedInodes  # from step 2 on
    _crashes: LoggedCrashes  # likewise

    def __init__(
        self,
        handoff: SupervisorHandoff,
        restart: Callable[[], None] = _exit_for_restart,
        keep_copies: Callable[[HandoffLog], None] = lambda _log: None,
    ) -> None:
        """`keep_copies` gets the log while it has the changes that cannot be recovered."""
        self._keep_copies = keep_copies
        self._restart = restart
        self._supervisor = handoff
        self.device = handoff.device  # -1 unless an earlier process has mounted
        self._socket = socket.socket(fileno=handoff.supervisor_socket)
        self.log = HandoffLog(handoff.log)
        path = self.log.first(RecordKind.SESSION_FILE_PATH)
        self.session_file = (Path(os.fsdecode(path)), handoff.session_file) if path else None
        count = self.log.first(RecordKind.PROCESS_COUNT)
        starts = _WORD.unpack(count)[0] if count else 0
        self.log.put(RecordKind.PROCESS_COUNT, 0, _WORD.pack(starts + 1))
        self.handles = LoggedHandles(self.log, lambda: self.requests.current, starts)
        self.requests: LoggedRequestBuffer = LoggedRequestBuffer(self.log, self.handles)
        self.transport = KernelTransport(self.requests)
        self._changes = TracedChanges(self.log, self.requests)
        self._locks: LoggedLocks | None = None  # an exclusive mount leaves locks to the kernel
        self.cache_timeout = LoggedCacheTimeout(self.log)
        self.page_versions = self._changes.page_versions
        self._restored = trio.Event()

    def succession(self, other_mounts: SessionRecovery) -> SessionRecovery:
        """The sessions to replace: those of this mount's earlier processes, and `other_mounts`."""
        if self.session_file is None and isinstance(other_mounts, SessionFiles):
            path, descriptor = other_mounts.own_file  # its lock must outlive this process
            self.log.put(RecordKind.SESSION_FILE_PATH, 0, os.fsencode(path))
            socket.send_fds(self._socket, [SESSION_FILE], [descriptor])
        supervisor = self._supervisor.supervisor
        self._sessions = LoggedSessions(self.log, other_mounts, supervisor, self._restart)
        return self._sessions

    def wrap_factory(self, make: Callable[..., FileSystem]) -> Callable[..., FileSystem]:
        """A factory whose `FileSystem` records its changes and has the inherited files open."""

        def make_recorded(*args: object, **options: object) -> FileSystem:
            fs = make(*args, recorder=self._changes, purge_after=self._restored, **options)
            if self._sessions.last_commit and is_unbroken(fs.session):
                note_heir(self.log, fs.session.sid)
            LoggedLosses(self.log, fs.files.errors)
            self._crashes = LoggedCrashes(self.log, fs)
            if self.device >= 0:
                self.cache_timeout.delay_recalls(fs.session)
            self.handles.reopen(fs)
            self._inodes = LoggedInodes(self.log, fs)
            return fs

        return make_recorded

    async def root(self, fs: FileSystem, find: Callable[[], Awaitable[int]]) -> int:
        """The mount's root: what `find` returned to the first process, whatever its path is now.

        Raises `FsError` and ends the mount if the volume's name belongs to another volume now,
        where the kernel's inode numbers would refer to other files.
        """
        record = self.log.first(RecordKind.ROOT)
        if record is None:
            root = await find()
            self.log.put(RecordKind.ROOT, 0, _WORD.pack(root), fs.session.volume)
            return root
        if logged_volume(self.log) != fs.session.volume:
            self._socket.send(END)
            raise FsError(
                "the volume was deleted, and a different volume now has its name: mount again"
            )
        return int(_WORD.unpack_from(record)[0])

    def hooks(self) -> RecoveryHooks:
        """The callbacks that record the state of the kernel's caches."""
        return RecoveryHooks(
            on_retry=self.requests.note_retry,
            on_pin=self._inodes.note_pin,
            on_linger=self._inodes.note_lingering,
            on_removed=self._inodes.note_removed,
            on_history_inode=self._inodes.note_history_inode,
            on_exposed=self.cache_timeout.extend,
            on_shown_acl=self._inodes.note_shown_acl,
        )

    def locks(self, fs: FileSystem, barrier: LockBarrier) -> LoggedLocks:
        """Create the mount's lock table."""
        self._locks = LoggedLocks(fs, barrier, self.log)
        return self._locks

    def adopt(self, operations: Operations, mountpoint: str) -> str:
        """Take over the existing mount; returns its device number, as in /proc/self/mountinfo."""
        self.transport.adopt(operations, mountpoint, self.device)
        return self._device_number()

    def _device_number(self) -> str:
        return next(number.decode() for _, number in self.log.records(RecordKind.MOUNT_DEVICE))

    def mounted(self, device_number: str) -> None:
        """Record a new mount, and pass its /dev/fuse descriptor to the supervisor."""
        self.log.put(RecordKind.MOUNT_DEVICE, 0, device_number.encode())
        socket.send_fds(self._socket, [MOUNTED + device_number.encode()], [self.transport.device])

    async def restore(self, fs: FileSystem, operations: Operations) -> None:
        """Continue where the previous process stopped; raises `FsError` if that is impossible."""
        cache = operations.cache
        sessions = self._sessions
        self.requests.restore(operations)
        lost_exclusivity = self.device >= 0 and fs.session.exclusive and not sessions.last_commit
        was_closed = sessions.find_final_commit(fs.session)
        had_no_rival = was_closed or rules_out_writers(fs.session.params, sessions.since)
        if lost_exclusivity and not had_no_rival:
            self._end_exclusive_mount()
        await self.handles.reopen_history()
        self._inodes.restore(cache)
        if not fs.session.exclusive:
            handles = self.handles.inherited
            mappable = {h.ino for h in handles if h.flags & os.O_ACCMODE == os.O_RDWR}
            await self.page_versions.restore(fs, cache.mapped, mappable, sessions.last_commit)
        on_resolved = partial(self._changes_resolved, fs, operations)
        await self._changes.restore(
            fs,
            sessions.last_commit,
            on_resolved,
            self._crashes.note_loss,
            was_closed=was_closed,
            keep_copies=partial(self._keep_copies, self.log),
        )
        if lost_exclusivity and self._crashes.has_loss:
            self._end_exclusive_mount()
        if not fs.session.exclusive:  # All writes are buffered, so a reintegration checks them.
            fs.session.on_opened(sessions.take_ownership)
        if self._locks is not None and self._locks.ends_locks:
            # The first report of locks passes them on, and their next owner must see the writes.
            await fs.files.writeback.commit_each(fs.files.dirty.files.values())
        sessions.finish_recovery()
        fs.session.locks.wake()
        if self._locks is not None:
            await self._locks.reclaim(on_lost=self._crashes.note_loss)
        if self.device >= 0:
            cache.inherit()
        for handle in self.handles.inherited:
            cache.inherit_handle(handle.number, handle.ino, handle.flags)
            if self.page_versions.is_overtaken(handle.ino):
                cache.mapped.lose_base(handle.ino)
            if handle.number < HISTORY_INO and not handle.flags & os.O_DIRECTORY:
                await fs.files.check_unlinked(handle.ino)
                await operations.inherit_writer(handle.number, handle.ino, handle.flags)
        self.handles.inherited.clear()
        await self._inodes.repin(cache)
        self._crashes.restore()
        self._restored.set()

    def inherited_barrier(self) -> list[int]:
        """Return copies of the barrier's descriptors, if the supervisor keeps any."""
        return queued_descriptors(self._socket.fileno())

    async def keep_barrier(self, descriptors: Sequence[int]) -> None:
        """Have the supervisor keep the barrier's descriptors, and wait until it does."""
        socket.send_fds(self._socket, [BARRIER], descriptors)
        with trio.move_on_after(KEEP_TIMEOUT):  # COMPAT(0.7): its supervisor ignores the message.
            await trio.lowlevel.wait_readable(self._socket)

    def continue_durable_close(self) -> bool:
        """Record a durable `close` for a new mount. Return whether the mount began with one."""
        if self.device < 0:
            self.log.put(RecordKind.DURABLE_CLOSE, 0, b"1")
        return self.log.first(RecordKind.DURABLE_CLOSE) is not None

    def drop_barrier(self) -> None:
        """Close the supervisor's copies of the barrier's descriptors."""
        close_queued(self._socket.fileno())

    def request_last_sweep(self) -> None:
        """Ask the supervisor to drop the cached pages if it gives the mount up."""
        self._socket.send(TRUSTS_PAGES)

    def _end_exclusive_mount(self) -> NoReturn:
        self._socket.send(END)
        lost = self_eviction("the exclusive session was lost with its process: mount again")
        raise FsError(str(lost)) from lost

    def _changes_resolved(self, fs: FileSystem, operations: Operations, complete: bool) -> None:
        """Take over the locks and the log in one step, after which a lost session reintegrates.

        Locks that were taken over earlier would pass to the next session without any check.
        """
        last_commit = self._sessions.last_commit
        inherited = bool(last_commit) and is_unbroken(fs.session)
        if self._locks is not None:
            handles = self.handles.inherited
            inodes = {handle.number: handle.ino for handle in handles}
            claimed = restore_directory_claims(fs, operations.directory_locks, self.log, handles)
            if operations.claims is not None:
                claimed += restore_claims(fs, operations.claims, self.log, set(inodes.values()))
            if self._locks.restore(inodes, claimed, inherited=inherited):
                self._crashes.note_loss()
            for handle in handles:
                if handle.flags & EXEC:
                    operations.programs.adopt_runner(handle.number, handle.ino)
        self.requests.resolve(last_commit, complete=complete, redone=self._changes.redone)
        self._sessions.take_ownership()
        self._note_timeline(fs)
        fs.session.on_opened(partial(self._note_timeline, fs))
        if fs.session.exclusive:  # Its next session continues the replay, and numbers commits anew.
            fs.session.on_opened(self._sessions.take_ownership)

    def _note_timeline(self, fs: FileSystem) -> None:
        self.log.put(RecordKind.TIMELINE, 0, b"%d" % timeline_of(fs.session.params))

    def serving(self) -> None:
        """Notify the supervisor that this process answers requests from now on."""
        if self._supervisor.predecessor >= 0:
            cancel_recovery_timeout()
        self._socket.send(SERVING)

    def guarded(self, device_number: str) -> contextlib.AbstractContextManager[None]:
        """Run a guard process, which aborts the connection if the supervisor dies as well."""
        return guarded(device_number, self._supervisor.supervisor)

    async def exit_with_supervisor(self) -> None:
        """Make sure that this process does not outlive the supervisor."""
        await exit_with_supervisor(self._supervisor)

    def crashed(self) -> None:
        """Log the exception being handled and die without unwinding, which would unmount."""
        message = "unexpected error; the supervisor will start a new mount process"
        log.critical(message, exc_info=root_cause())
        os.kill(os.getpid(), signal.SIGKILL)


def root_cause() -> BaseException | None:
    """The error of a child task that has cancelled this task, or else the exception being handled.

    trio publishes a child's error only when its nursery exits, which is too late here, and
    `Cancelled.reason` lacks the traceback.  So this reads a private attribute, if it exists.
    """
    nurseries = trio.lowlevel.current_task().child_nurseries
    errors = (error for nursery in nurseries for error in getattr(nursery, "_pending_excs", ()))
    return next(errors, sys.exception())
