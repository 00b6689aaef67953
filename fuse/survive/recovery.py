"""Held: a mount process whose mount outlives it, and what it leaves to the next one.

The holder (`dfs.fuse.survive.supervisor`) started it and has the device too. On the slate are the
requests that were not answered, the open handles (`dfs.fuse.survive.handle_log`), inodes that the
kernel holds (`dfs.fuse.survive.inode_log`), what is not committed (`dfs.fuse.survive.change_log`),
and by which names the volume's home knows our sessions.
"""

import contextlib
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from struct import Struct
from typing import TYPE_CHECKING, Any

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.change_recorder import Ranges
from dfs.client.session.commit_trace import CommitTrace, was_committed
from dfs.client.session.recovery import LastCommit, SessionRecovery
from dfs.errors import FsError
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.coherence import RecoveryHooks
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel.request_buffer import RequestBuffer
from dfs.fuse.kernel.requests import Handler, Head
from dfs.fuse.kernel.transport import KernelTransport
from dfs.fuse.locking.barrier import LockBarrier
from dfs.fuse.processes.guard import guarded
from dfs.fuse.protocol import Opcode
from dfs.fuse.session_files import SessionFiles
from dfs.fuse.survive.change_log import WRITTEN, LoggedChanges
from dfs.fuse.survive.handle_log import LoggedHandles, mark
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.inode_log import LoggedInodes
from dfs.fuse.survive.inode_records import InodeRecords
from dfs.fuse.survive.lock_log import LoggedLocks
from dfs.fuse.survive.replay import replay_request
from dfs.fuse.survive.spares import SupervisorHandoff, exit_with_supervisor
from dfs.fuse.survive.supervisor import END, MOUNTED, SERVING, SESSION_FILE

if TYPE_CHECKING:
    from dfs.client.data.openfile import OpenFile

log = logging.getLogger(__name__)

# Kinds of records, besides those of `unsaved`, `kepthandles`, `keptinodes` and `keptlocks`.
REQUEST, MINTED = 10, 11
NONCE, MOUNT, STARTS, AGREED, OWNER, PATH = range(13, 19)
ROOT = 19  # the inode that is the mount's root, and the ID of its volume
ASTRAY = 22  # threads that were told to look their path up again, which they do once
AWAITED = 25  # inodes that are held for who was told to look again, and found them
OLD_AWAITED = 24  # COMPAT(0.2): the same, with the inode as the number of the record
DID = 23  # requests that changed names, or appended: by which commit, and where in that
# Instead of a commit: under the delegation; it is in the journal; nobody knows.
HERE, SURE, DOUBT = 0, (1 << 64) - 1, (1 << 64) - 2
KEEPING = (1 << 64) - 3  # an append: it is SURE once there is a WRITTEN record of that number
NAMED = 4  # newest sessions that are named to the home: one may have been about to open
_PAIR = Struct("@QQ")
_WORD = Struct("@Q")


class LoggedRequestBuffer(RequestBuffer):
    """Requests lie on the slate until they are answered."""

    operations: Operations

    def __init__(self, slate: HandoffLog) -> None:
        """With what the process before left there."""
        self.buffer = slate.inbox
        for at in range(0, len(slate.inbox), 4096):  # else a kill could fail a read half way
            slate.inbox[at] = slate.inbox[at]
        self._slate = slate
        self._header = slate.inbox[: wire.HEAD.size // 8 * 8].cast("Q")
        self._noted: set[int] = {number for number, _ in slate.records(REQUEST)}
        self._minted = {n: _WORD.unpack(ino)[0] for n, ino in slate.records(MINTED)}
        self._noted.update(self._minted)
        # Requests that are being handled and are not that of the inbox, by their tasks.
        self._parked: dict[trio.lowlevel.Task, int] = {}
        self._naming: dict[trio.lowlevel.Task, int] = {}  # those that make or remove a name
        self._sent: set[int] = set()  # of those: what they changed may be in the journal
        self._done: set[int] = set()  # what the process before did, and did not answer
        self._doubted: set[int] = set()  # what it may have done
        self._unanswered: dict[int, int] = {}  # handles that requests made, by their marks
        self._back: dict[int, int] = {}  # threads that have come back, by their requests
        self._awaited = InodeRecords(slate, AWAITED)
        self.on_answered: Callable[[], None] = lambda: None
        kept = {number for number, _ in slate.records(WRITTEN)}  # before any of them is committed
        for unique, did in list(slate.records(DID)):
            no, number = _PAIR.unpack(did)
            if no == KEEPING and number in kept:
                slate.put(DID, unique, _PAIR.pack(SURE, 0))
        for _, agreed in slate.records(AGREED):
            minor, features = _PAIR.unpack(agreed)
            self.agreement = wire.InitAgreement(minor, wire.InitFeature(features))

    def agreed(self, agreement: wire.InitAgreement) -> None:
        """The kernel says INIT once."""
        self._slate.put(AGREED, 0, _PAIR.pack(*agreement))

    @property
    def at_hand(self) -> int:
        """The request that the present task handles."""
        return self._parked.get(trio.lowlevel.current_task()) or self._header[1]

    def park(self, size: int, by: trio.lowlevel.Task | None = None) -> None:
        """Copy it."""
        unique = self._header[1]
        if by is not None:
            self._parked[by] = unique
        try:
            self._slate.put(REQUEST, unique, self._slate.inbox[:size])
        except HandoffLogFull as e:  # after a crash its sender would hang
            log.warning("request %d is not recorded for crash recovery: %s", unique, e)
        self._noted.add(unique)

    def minted(self, ino: int) -> None:
        """The request at hand makes this inode, or takes a name from it."""
        unique = self.at_hand
        self._slate.put(MINTED, unique, _WORD.pack(ino))
        self._noted.add(unique)
        self._naming[trio.lowlevel.current_task()] = unique

    def trace(self) -> CommitTrace | None:
        """Notes what becomes of the change of names that this task commits, if it does."""
        unique = self._naming.get(trio.lowlevel.current_task())
        if unique is None or unique in self._sent:  # what it does after that matters to nobody
            return None
        return CommitTrace(partial(self._did, unique))

    def changed(self) -> None:
        """This task has done something under the delegation."""
        unique = self._naming.get(trio.lowlevel.current_task())
        if unique is not None and unique not in self._sent:
            self._sent.add(unique)
            self._slate.put(DID, unique, _PAIR.pack(HERE, 0))

    def appends(self, no: int, number: int = 0) -> None:
        """Note how far the request at hand has come with an append: it must not be done twice."""
        unique = self.at_hand
        self._noted.add(unique)
        with contextlib.suppress(
            HandoffLogFull
        ):  # then its data cannot be kept either, which is told
            self._did(unique, no, number)

    def _did(self, unique: int, no: int, index: int) -> None:
        if no:
            self._sent.add(unique)
            self._slate.put(DID, unique, _PAIR.pack(no, index))
        else:
            self._sent.discard(unique)
            self._slate.drop(DID, unique)

    def judge(self, outcome: LastCommit, *, known: bool, redone: bool) -> None:
        """Find out what the process before has done.

        `outcome`: of its last commit, () if nobody knows; `known`: as of `LoggedChanges.restore`;
        `redone`: that did something again.  Then one request may have been done that is not noted.
        """
        found = {unique: _PAIR.unpack(did) for unique, did in self._slate.records(DID)}
        if redone:
            found = dict.fromkeys(self._minted, (DOUBT, 0)) | found
        for unique, (no, index) in found.items():
            if no == SURE or (
                known if no == HERE else no != DOUBT and was_committed(outcome, no, index)
            ):
                self._done.add(unique)
                self._slate.put(DID, unique, _PAIR.pack(SURE, 0))
            elif no in (HERE, DOUBT) or not (outcome or no == KEEPING):
                self._doubted.add(unique)
                self._slate.put(DID, unique, _PAIR.pack(DOUBT, 0))
            else:
                self._slate.drop(DID, unique)

    @property
    def astray(self) -> list[int]:
        """Threads that were sent back, and have not been answered since: see `StaleSizes`."""
        return [thread for thread, _ in self._slate.records(ASTRAY)]

    def gone(self, thread: int, gone: bool) -> None:
        """A thread is sent back by the request at hand, or has come with it.

        Sent back a second time, by the next process, its program would be told ESTALE.
        """
        unique = self.at_hand
        if gone:
            self._back.pop(unique, None)
            with contextlib.suppress(HandoffLogFull):
                self._slate.put(ASTRAY, thread)
        else:
            self._back[unique] = thread
            self._noted.add(unique)

    def awaits(self, ino: int, held: bool) -> None:
        """An inode is held for an open that will come, or is not any more."""
        if held:
            self._awaited.put(ino)
        else:
            self._awaited.drop(ino)

    def awaited(self, fs: FileSystem) -> list["OpenFile"]:
        """Those that the process before held, opened."""
        old = [ino for ino, _ in self._slate.records(OLD_AWAITED)]
        self._slate.drop(OLD_AWAITED, *old)
        return [fs.files.open(ino) for ino in (*old, *dict(self._awaited.items()))]

    async def hold_again(self, files: Iterable["OpenFile"], fs: FileSystem) -> None:
        """Hold what is `awaited` for another moment."""
        contention = self.operations.cache.pins
        for file in files:
            contention.pin(file.ino)
            await fs.files.check_unlinked(file.ino)  # perhaps
            await fs.files.close(file)

    def answered(self, unique: int) -> None:
        """Forget it."""
        self.on_answered()
        if unique in self._noted:
            if (thread := self._back.pop(unique, None)) is not None:
                self._slate.drop(ASTRAY, thread)
            self._noted.discard(unique)
            self._slate.drop(REQUEST, unique)
            self._slate.drop(MINTED, unique)
            task = trio.lowlevel.current_task()
            for requests in (self._parked, self._naming):
                if requests.get(task) == unique:  # a task may also answer another request's fsync
                    del requests[task]
            if unique in self._sent or unique in self._done or unique in self._doubted:
                self._sent.discard(unique)
                self._slate.drop(DID, unique)

    def made(self, handles: Iterable[tuple[int, int]]) -> None:
        """The process before had these open: (`mark` of the request, number)."""
        self._unanswered = dict(handles)

    def inherited(self) -> Iterable[bytes]:
        """Those that were parked, and the one that was read last."""
        found = dict(self._slate.records(REQUEST))
        size = wire.HEAD.unpack_from(self.buffer)[0]
        if wire.HEAD.size <= size <= len(self.buffer):
            found.setdefault(self._header[1], bytes(self._slate.inbox[:size]))
            self._slate.put(REQUEST, self._header[1], found[self._header[1]])
            self._noted.add(self._header[1])
        return [found[unique] for unique in sorted(found)]

    async def replay(self, handler: Handler, head: Head, body: memoryview) -> Buffer | None:
        """Handle one of them.

        Nobody was told of a handle that it had made, so nobody will close that.
        """
        unique = head[2]
        self._parked[trio.lowlevel.current_task()] = unique
        minted = self._minted.get(unique, 0)
        unknown = self._unanswered.pop(mark(unique), 0)
        try:
            done = self._was_done(unique, head[1])
            return await replay_request(self.operations, handler, head, body, minted, done=done)
        finally:
            if unknown:
                close = self.operations.release
                if head[1] == Opcode.OPENDIR:
                    close = self.operations.releasedir
                with contextlib.suppress(FUSEError):
                    await close(unknown)

    def _was_done(self, unique: int, opcode: int) -> bool | None:
        """Whether the process before has changed the names, or appended; None if nobody knows.

        Every append is recorded before it can be committed, so one without a record was not done.
        """
        if unique in self._done:
            return True
        traced = opcode == Opcode.WRITE or unique in self._minted
        return False if traced and unique not in self._doubted else None


class _Heir(SessionRecovery):
    """Takes the place of the process before, and of mounts that died otherwise (`others`)."""

    def __init__(self, slate: HandoffLog, others: SessionRecovery) -> None:
        self._slate = slate
        self._others = others
        own = [nonce for _, nonce in slate.records(NONCE)]
        self._asked = max((number for number, _ in slate.records(NONCE)), default=0)
        # The newest first: it knows what became of the others.
        self._owner = next((nonce for _, nonce in slate.records(OWNER)), b"")
        if self._owner:  # however many have died since, before they came to serve
            own.insert(0, self._owner)
        self.predecessors = tuple(dict.fromkeys((*reversed(own), *others.predecessors)))[:16]
        self._nonce = b""
        self.recovered = not self._owner
        self.outcome: LastCommit = ()  # of the session whose changes are on the slate

    def before_open(self, nonce: bytes) -> None:
        self._asked += 1
        self._nonce = nonce
        self._slate.put(NONCE, self._asked, nonce)
        self._slate.drop(NONCE, self._asked - NAMED)
        self._others.before_open(nonce)

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        self.outcome = dict(zip(self.predecessors, outcomes, strict=False)).get(self._owner, ())
        super().after_open(outcomes)
        self._others.after_open(outcomes)
        if self.recovered:
            self.settle()

    def own(self) -> None:
        """From now on what is on the slate was done by the session that is open."""
        self._slate.put(OWNER, 0, self._nonce)

    def settle(self) -> None:
        """That, and it knows what is open."""
        self.recovered = True
        self.own()


class _Changes(LoggedChanges):
    """Those, and which request makes which inode."""

    desk: LoggedRequestBuffer

    def inode_allocated(self, ino: int) -> None:
        self.desk.minted(ino)

    def trace_next_commit(self) -> CommitTrace | None:
        return self.desk.trace()

    def data_written(self, ino: int, offset: int, data: Buffer) -> None:
        if not self.desk.operations.cache.appends:
            super().data_written(ino, offset, data)
            return
        self.desk.appends(KEEPING, self.position() + 1)
        super().data_written(ino, offset, data)
        self.desk.appends(SURE if self._keeps else DOUBT)  # without a copy, a kill may lose it

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        super().operation_applied(batch, changes, ranges, oldest)
        self.desk.changed()


class MountRecovery:
    """See the module's docstring; `device` is open already if there was a process before."""

    def __init__(self, turn: SupervisorHandoff) -> None:
        """Nothing is done about what the process before has left."""
        self._turn, self.device = turn, turn.device
        self._socket = socket.socket(fileno=turn.supervisor_socket)
        self.log = HandoffLog(turn.log)
        paths = [Path(os.fsdecode(path)) for _, path in self.log.records(PATH)]
        self.session_file = (paths[0], turn.session_file) if paths else None
        self.requests = LoggedRequestBuffer(self.log)
        self.changes = _Changes(self.log)
        self.changes.desk = self.requests
        (self._starts,) = [_WORD.unpack(n)[0] for _, n in self.log.records(STARTS)] or [0]
        self.log.put(STARTS, 0, _WORD.pack(self._starts + 1))
        self.handles = LoggedHandles(self.log, lambda: self.requests.at_hand, self._starts)
        self.requests.made((left.request, left.number) for left in self.handles.inherited)
        self.requests.on_answered = self.handles.answered
        self._references = LoggedInodes(self.log)
        self._awaited: list[OpenFile] = []
        self._restored = trio.Event()
        self._heir: _Heir
        self._transport: KernelTransport
        self._locks: LoggedLocks | None = None

    def succession(self, others: SessionRecovery) -> SessionRecovery:
        """Whose place our session takes."""
        if self.session_file is None and isinstance(others, SessionFiles):  # it says that we live
            self.log.put(PATH, 0, os.fsencode(others.own_file[0]))
            socket.send_fds(self._socket, [SESSION_FILE], [others.own_file[1]])
        self._heir = _Heir(self.log, others)
        return self._heir

    def wrap_factory(self, make: Callable[..., FileSystem]) -> Callable[..., FileSystem]:
        """Make a `FileSystem` that has open what was open; nothing may purge it before."""

        def made(*args: Any, **options: Any) -> FileSystem:
            fs = make(*args, **options)
            fs.files.dirty.unsaved = self.changes
            fs.session.keep(self.changes)
            fs.purge_after = self._restored
            self.handles.reopen(fs)
            self._references.reopen(fs)
            self._awaited = self.requests.awaited(fs)
            return fs

        return made

    async def root(self, fs: FileSystem, find: Callable[[], Awaitable[int]]) -> int:
        """The mount's root: what `find` returned to the first process, whatever its path is now.

        Raises `FsError` and ends the mount if the volume's name belongs to another volume now,
        where the kernel's inode numbers would stand for other files.
        """
        for _, kept in self.log.records(ROOT):
            if kept[_WORD.size :] != fs.session.volume:
                self._socket.send(END)
                raise FsError(
                    "the volume was deleted, and a different volume now has its name: mount again"
                )
            return int(_WORD.unpack_from(kept)[0])
        root = await find()
        self.log.put(ROOT, 0, _WORD.pack(root), fs.session.volume)
        return root

    def transport(self) -> KernelTransport:
        """The way to the kernel."""
        self._transport = KernelTransport(self.requests)
        return self._transport

    def hooks(self) -> RecoveryHooks:
        """Return the callbacks that log the state of the kernel's caches."""
        return RecoveryHooks(
            on_retry=self.requests.gone,
            on_pin=self.requests.awaits,
            on_linger=self._references.note_lingering,
            on_removed=self._references.note_removed,
            on_history_inode=self._references.note_history_inode,
        )

    def adopt(self, operations: Operations, mountpoint: str) -> str:
        """Serve what is mounted already; returns its device, as in /proc/self/mountinfo."""
        self._transport.adopt(operations, mountpoint, self.device)
        return next(at.decode() for _, at in self.log.records(MOUNT))

    def mounted(self, where: str) -> None:
        """There is a mount, at that device: the holder gets it, too."""
        self.log.put(MOUNT, 0, where.encode())
        socket.send_fds(self._socket, [MOUNTED + where.encode()], [self._transport.device])

    def locks(self, fs: FileSystem, barrier: LockBarrier) -> LoggedLocks:
        """Those of programs, which have them still."""
        self._locks = LoggedLocks(fs, barrier, self.log)
        return self._locks

    async def restore(self, fs: FileSystem, operations: Operations) -> None:
        """Go on where the process before has stopped; raises `FsError` if that cannot be."""
        self.requests.operations = operations
        cache = operations.cache
        for thread in self.requests.astray:
            cache.sizes.trust(thread)
        if self.device >= 0 and fs.session.exclusive and not self._heir.outcome:
            self._socket.send(END)
            raise FsError("the exclusive session was lost with its process: mount again")
        await self.handles.reopen_past()
        self._references.restore(fs, cache)
        if self._locks is not None:
            self._locks.restore({left.number: left.ino for left in self.handles.inherited})
        await self.changes.restore(fs, self._heir.outcome, self._own)
        self._heir.settle()
        fs.session.locks.wake()
        if self.device >= 0:
            cache.inherit()
        for left in self.handles.inherited:
            cache.inherit_handle(left.number, left.ino, left.flags)
            if left.number < HISTORY_INO and not left.flags & os.O_DIRECTORY:
                await fs.files.check_unlinked(left.ino)  # perhaps
        self.handles.inherited.clear()
        await self._references.linger(fs, cache.lingering)
        await self.requests.hold_again(self._awaited, fs)
        self._awaited.clear()
        self._restored.set()

    def _own(self, known: bool) -> None:
        self.requests.judge(self._heir.outcome, known=known, redone=self.changes.redone)
        self._heir.own()

    def crashed(self) -> None:
        """Something went wrong that nobody expects: end as if killed, so that another goes on."""
        tasks = trio.lowlevel.current_task().child_nurseries
        errors = [e for nursery in tasks for e in getattr(nursery, "_pending_excs", ())]
        log.critical(
            "unexpected error; the supervisor will start a new mount process",
            exc_info=(errors or [sys.exception()])[0],
        )
        os.kill(os.getpid(), signal.SIGKILL)

    def serving(self) -> None:
        """Requests are answered from now on."""
        self._socket.send(SERVING)

    def guarded(self, where: str) -> contextlib.AbstractContextManager[None]:
        """Have a guard, as other mounts; it is needed if the holder dies, too."""
        return guarded(where, self._turn.supervisor)

    async def exit_with_supervisor(self) -> None:
        """Until the kernel sees to that."""
        await exit_with_supervisor(self._turn)
