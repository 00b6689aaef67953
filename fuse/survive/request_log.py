"""Unanswered FUSE requests in the handoff log, and how far each of them has come.

The kernel delivers a request only once, so the next process must answer it.  Requests are read
directly into the log's inbox, and copied to a record only if their handler waits.  A namespace
change or an append must not take effect twice, so the log also records its progress.

The *handoff log* (`handoff_log.py`) is shared memory that outlives a mount process. Its *inbox*
holds only the request that was read last. A request is *parked* once it has been copied to a
record, and *traced* once it has recorded its inode, so that the commit of its change is recorded
too. It is *inherited* if a previous process has read it.
"""

import contextlib
import logging
from collections.abc import Iterable, Mapping
from enum import IntEnum
from functools import partial
from struct import Struct

import trio

from dfs.base.codec import Buffer
from dfs.client.session.commit.change_recorder import OutcomeLookup, Ranges
from dfs.client.session.commit.commit_trace import CommitTrace, was_committed
from dfs.client.session.recovery import LastCommit
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel.request_buffer import RequestBuffer
from dfs.fuse.kernel.requests import Handler, Head
from dfs.fuse.protocol import Opcode
from dfs.fuse.survive.change_log import LoggedChanges
from dfs.fuse.survive.handle_log import LoggedHandles, request_lap, request_tag
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.replay import REMOVES, RequestOutcome, replay_request

log = logging.getLogger(__name__)


class RequestProgress(IntEnum):
    """The first word of a REQUEST_PROGRESS record.

    Any other value is the number of the commit that carries the change.  The second word is then
    the change's index in that commit.
    """

    UNDER_LEASE = 0  # applied locally: done if the change log is recovered completely
    COPYING = (1 << 64) - 3  # an append: done if the second word is the number of a WRITE record
    UNKNOWN = (1 << 64) - 2  # the change may or may not have taken effect
    DONE = (1 << 64) - 1  # the change is in the journal or in the change log


_REQUEST, _INODE = RecordKind.REQUEST, RecordKind.REQUEST_INODE
_PROGRESS = RecordKind.REQUEST_PROGRESS
_UNDER_LEASE, _COPYING = RequestProgress.UNDER_LEASE, RequestProgress.COPYING
_UNKNOWN, _DONE = RequestProgress.UNKNOWN, RequestProgress.DONE
_PAIR = Struct("@QQ")
_WORD = Struct("@Q")


class LoggedRequestBuffer(RequestBuffer):
    """Keeps each request in the handoff log until it is answered; `unique` is a request's ID."""

    operations: Operations  # from `restore` on: the handlers are built after their transport

    def __init__(self, handoff: HandoffLog, handles: LoggedHandles) -> None:
        self.buffer = inbox = handoff.inbox
        # Touch every page of the inbox now.
        for at in range(0, len(inbox), 4096):  # a kill during a page fault would abort the read
            inbox[at] = inbox[at]
        self._handoff = handoff
        self._handles = handles
        self._header = inbox[: wire.HEAD.size // 8 * 8].cast("Q")  # word 1 is `unique`
        # These requests have records that `answered` must drop.
        self._recorded = {*handoff.numbers(_REQUEST), *handoff.numbers(_INODE)}
        self._parked: dict[trio.lowlevel.Task, int] = {}  # requests that have left the inbox
        self._kept: dict[int, Buffer] = {}  # the large WRITE in the inbox -> its data in a slab
        self._traced: dict[trio.lowlevel.Task, int] = {}  # requests that have named their inode
        self._sent: set[int] = set()  # requests whose change may be in the journal
        self._retries: dict[int, int] = {}  # request -> the thread that retries with it
        # The inherited requests: their inodes, their outcomes, and their handles.
        self._inodes = {n: _WORD.unpack(ino)[0] for n, ino in handoff.records(_INODE)}
        self._outcomes: dict[int, RequestOutcome] = {}
        # A handle's record has the ID of its request in two parts: `request_lap` and `request_tag`.
        self._opened = {(handle.lap, handle.request): handle.number for handle in handles.inherited}
        copied = set(handoff.numbers(RecordKind.WRITE))  # a commit would drop these records
        for unique, record in handoff.records(_PROGRESS):
            progress, number = _PAIR.unpack(record)
            if progress == _COPYING and number in copied:
                handoff.put(_PROGRESS, unique, _PAIR.pack(_DONE, 0))
        if agreed := handoff.first(RecordKind.INIT_AGREEMENT):
            minor, features = _PAIR.unpack(agreed)
            self.agreement = wire.InitAgreement(minor, wire.InitFeature(features))

    def agreed(self, agreement: wire.InitAgreement) -> None:
        """Record the result of INIT, which the kernel sends only once."""
        self._handoff.exclude_older_releases()
        self._handoff.put(RecordKind.INIT_AGREEMENT, 0, _PAIR.pack(*agreement))

    @property
    def current(self) -> int:
        """The request that the calling task handles."""
        return self._parked.get(trio.lowlevel.current_task()) or self._header[1]

    def keep(self, data: memoryview) -> Buffer:
        """Copy the data into the log."""
        copy = self._handoff.keep(data)
        if type(copy) is memoryview and data.obj is self._handoff.inbox.obj:
            self._kept[self._header[1]] = copy
        return copy

    def park(self, size: int, by: trio.lowlevel.Task | None = None) -> None:
        """Copy the request in the inbox to a record."""
        unique = self._header[1]
        if by is not None:
            self._parked[by] = unique
        data = self._kept.pop(unique, b"")
        try:
            self._handoff.put(_REQUEST, unique, self._handoff.inbox[: size - len(data)], data)
        except HandoffLogFull as e:  # after a crash its sender would hang
            log.warning("request %d is not recorded for crash recovery: %s", unique, e)
        self._recorded.add(unique)

    def answered(self, unique: int) -> None:
        """Drop the records of a request."""
        self._handles.answered()
        self._kept.clear()
        if unique in self._recorded:
            if (thread := self._retries.pop(unique, None)) is not None:
                self._handoff.drop(RecordKind.RETRYING_THREAD, thread)
            self._recorded.discard(unique)
            self._handoff.drop(_REQUEST, unique)
            self._handoff.drop(_INODE, unique)
            task = trio.lowlevel.current_task()
            for requests in (self._parked, self._traced):
                if requests.get(task) == unique:  # a task may also answer another request's fsync
                    del requests[task]
            if unique in self._sent or unique in self._outcomes:
                self._sent.discard(unique)
                self._handoff.drop(_PROGRESS, unique)

    def note_retry(self, thread: int, expected: bool) -> None:
        """Record that the current request sends ESTALE to a thread (`expected`), or is its retry.

        The kernel retries only once, so the next process must not send that thread ESTALE again.
        """
        unique = self.current
        if expected:
            self._retries.pop(unique, None)
            with contextlib.suppress(HandoffLogFull):
                self._handoff.put(RecordKind.RETRYING_THREAD, thread)
        else:
            self._retries[unique] = thread
            self._recorded.add(unique)

    # ------------------------------------------------------------------ progress

    def note_inode(self, ino: int) -> None:
        """Record the inode that the current request creates, or whose name or xattr it changes."""
        unique = self.current
        self._handoff.put(_INODE, unique, _WORD.pack(ino))
        self._recorded.add(unique)
        self._traced[trio.lowlevel.current_task()] = unique

    def trace_commit(self) -> CommitTrace | None:
        """A trace for the calling task's next commit, if that carries its request's change."""
        unique = self._traced.get(trio.lowlevel.current_task())
        if unique is None or unique in self._sent:  # later commits do not affect the answer
            return None
        return CommitTrace(partial(self._note_commit, unique))

    def note_applied(self) -> None:
        """Record that the calling task has applied its request's change under the write lease."""
        unique = self._traced.get(trio.lowlevel.current_task())
        if unique is not None and unique not in self._sent:
            self._sent.add(unique)
            self._handoff.put(_PROGRESS, unique, _PAIR.pack(_UNDER_LEASE, 0))

    def note_append(self, progress: RequestProgress, write_number: int = 0) -> None:
        """Record how far the current request has come with an append."""
        unique = self.current
        self._recorded.add(unique)
        with contextlib.suppress(HandoffLogFull):  # the data does not fit either, which is logged
            self._note_commit(unique, progress, write_number)

    def note_withdrawn(self) -> None:
        """Record that the current request's append may be gone, if it was recorded as done."""
        if self.current in self._sent:
            self.note_append(_UNKNOWN)

    def settle_commits(self, outcome: OutcomeLookup) -> None:
        """Replace the commit numbers that this process has recorded with their outcomes."""
        for unique, record in self._handoff.records(_PROGRESS):
            progress, index = _PAIR.unpack(record)
            if unique in self._sent and _UNDER_LEASE < progress < _COPYING:
                settled = {True: _DONE, False: 0, None: _UNKNOWN}[outcome(progress, index)]
                self._note_commit(unique, settled, 0)

    def _note_commit(self, unique: int, commit: int, index: int) -> None:
        """Record a commit's number or a `RequestProgress`. The number 0 drops the record."""
        if commit:
            self._sent.add(unique)
            self._handoff.put(_PROGRESS, unique, _PAIR.pack(commit, index))
        else:  # the leader has rejected the change
            self._sent.discard(unique)
            self._handoff.drop(_PROGRESS, unique)

    # ------------------------------------------------------------------ recovery

    def restore(self, operations: Operations) -> None:
        """Begin to serve `operations`, and tell them which threads are about to retry."""
        self.operations = operations
        for thread in self._handoff.numbers(RecordKind.RETRYING_THREAD):
            operations.cache.sizes.trust(thread)

    def resolve(self, last_commit: LastCommit, *, complete: bool, redone: bool) -> None:
        """Decide which inherited requests took effect, and record that without commit numbers.

        `complete` is the result of `LoggedChanges.restore`.  If that has `redone` operations, one
        of them may belong to a request whose progress the previous process had not yet recorded.
        """
        found = {unique: _PAIR.unpack(data) for unique, data in self._handoff.records(_PROGRESS)}
        if redone:
            found = dict.fromkeys(self._inodes, (_UNKNOWN, 0)) | found
        for unique, (progress, index) in found.items():
            outcome = _outcome(progress, index, last_commit, complete=complete)
            if outcome is RequestOutcome.NOT_DONE:
                self._handoff.drop(_PROGRESS, unique)
            else:
                self._outcomes[unique] = outcome
                resolved = _DONE if outcome is RequestOutcome.DONE else _UNKNOWN
                self._handoff.put(_PROGRESS, unique, _PAIR.pack(resolved, 0))

    def inherited(self) -> Iterable[bytes]:
        """The requests that the previous process had parked, and the one that it read last."""
        found = dict(self._handoff.records(_REQUEST))
        size = wire.HEAD.unpack_from(self.buffer)[0]
        last = self._header[1]
        if wire.HEAD.size <= size <= len(self.buffer):
            found.setdefault(last, bytes(self._handoff.inbox[:size]))
            self._handoff.put(_REQUEST, last, found[last])
            self._recorded.add(last)
        return [found[unique] for unique in sorted(found)]

    async def replay(self, handler: Handler, head: Head, body: memoryview) -> Buffer | None:
        """Handle an inherited request, then close any handle that its first attempt had opened."""
        opcode = head[1]
        unique = head[2]
        operations = self.operations
        self._parked[trio.lowlevel.current_task()] = unique
        ino = self._inodes.get(unique, 0)
        # The kernel does not know this handle, and will never release it.
        leaked = self._opened.pop((request_lap(unique), request_tag(unique)), 0)
        # Appends and traced changes record their progress before they can be committed.
        traced = opcode == Opcode.WRITE or unique in self._inodes
        not_begun = opcode in REMOVES and operations.reports_targets  # unless it is traced
        default = RequestOutcome.NOT_DONE if traced or not_begun else RequestOutcome.UNKNOWN
        try:
            outcome = self._outcomes.get(unique, default)
            return await replay_request(operations, handler, head, body, ino, outcome)
        finally:
            if leaked:
                close = operations.releasedir if opcode == Opcode.OPENDIR else operations.release
                with contextlib.suppress(FUSEError):
                    await close(leaked)


def _outcome(progress: int, index: int, last: LastCommit, *, complete: bool) -> RequestOutcome:
    if progress == _DONE or (progress == _UNDER_LEASE and complete):
        return RequestOutcome.DONE
    if progress == _COPYING:  # the data never reached the log
        return RequestOutcome.NOT_DONE
    if progress in (_UNDER_LEASE, _UNKNOWN) or not last:
        return RequestOutcome.UNKNOWN
    return RequestOutcome.DONE if was_committed(last, progress, index) else RequestOutcome.NOT_DONE


class TracedChanges(LoggedChanges):
    """`LoggedChanges` that also record the progress of the request that makes each change."""

    def __init__(self, handoff: HandoffLog, requests: LoggedRequestBuffer) -> None:
        super().__init__(handoff)
        self._requests = requests

    def inode_allocated(self, ino: int) -> None:
        """Record the inode that the current request creates."""
        self._requests.note_inode(ino)

    def trace_next_commit(self) -> CommitTrace | None:
        """Trace the commit that carries the current request's change."""
        return self._requests.trace_commit()

    def session_replaced(self, outcome: OutcomeLookup) -> None:
        """Settle the commits of file data and of requests."""
        super().session_replaced(outcome)
        self._requests.settle_commits(outcome)

    def data_written(self, ino: int, offset: int, data: Buffer) -> None:
        """Copy the data, and record the progress if the write may be an append."""
        if not self._requests.operations.cache.appends:
            super().data_written(ino, offset, data)
            return
        self._requests.note_append(_COPYING, self.position() + 1)
        super().data_written(ino, offset, data)
        # Without a copy in the log, a kill may lose the data.
        self._requests.note_append(_DONE if self._recording else _UNKNOWN)

    def data_withdrawing(self) -> None:
        """Keep the next process from confirming an append whose data has left the log."""
        self._requests.note_withdrawn()

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        """Record the operation first, then the request's progress."""
        super().operation_applied(batch, changes, ranges, oldest)
        self._requests.note_applied()
