"""Acknowledged but uncommitted changes in the handoff log, which the next process commits.

The *handoff log* (`handoff_log.py`) is shared memory that outlives a mount process.
`record_kinds.py` describes its records, and `ChangeRecorder` the events that cause them. This
module numbers its records from one counter, and a *position* (`upto`) is such a number. `no` is the
session's request number of a commit, and `index` selects one transaction in that commit. A *guard*
is the only version of a file's content to which its writes may be applied.

The next process first redoes, in order, the operations that were applied under the write lease.
It skips those that the leader reports to be in the journal.  No other client can have changed the
volume in between, because the lease passes directly from the dead session to its successor.

It then replays the file data that no commit carried.  The data keeps its records, and the log
belongs to the new session by then, because this process may commit a part and die as well.

If the leader has closed the dead session, other clients may have changed the volume. The leader can
rule that out for an exclusive session. Otherwise, unsynced changes are lost, which counts as a
crash (`dfs.client.reintegration.crash`). Nor does it replay the changes of a process that had found
a conflict, and died before their copies existed.
"""

import logging
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import NamedTuple

from dfs.base.codec import Buffer, pack, unpack
from dfs.client.data.writing.commits import UNKNOWN_APPEND
from dfs.client.data.writing.write_errors import LossAudience
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration.logged_operations import merge_logged, redo_logged
from dfs.client.session.commit.change_recorder import ChangeRecorder, OutcomeLookup, Ranges
from dfs.client.session.commit.commit_trace import was_committed
from dfs.client.session.commit.write_lease import inodes_of
from dfs.client.session.recovery import LastCommit
from dfs.errors import DfsError
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.loss_log import has_unfinished_crash
from dfs.fuse.survive.page_log import LoggedPageVersions
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.session_log import is_unbroken
from dfs.volume.effects import Effect
from dfs.volume.items import ENTRY, inode_key

log = logging.getLogger(__name__)

# A logged operation: its `oldest`, the ranges that it has read, and the items that it changes.
_Operation = tuple[int, Ranges, Sequence[tuple[bytes, bytes | None]]]

_WRITE, _OPERATION, _BATCH_SENT = RecordKind.WRITE, RecordKind.OPERATION, RecordKind.BATCH_SENT
_APPEND_COMMIT, _DATA_COMMIT = RecordKind.APPEND_COMMIT, RecordKind.DATA_COMMIT
WITNESSED = 0  # the number of the BATCH_SENT record that names the last witnessed operation
_COMMIT = Struct("@QQQQ")  # inode, number of its last WRITE record, commit, index in the commit
_UNKNOWN_COMMIT = (1 << 64) - 1  # a commit of an earlier session whose outcome is unknown
_PIECE = Struct("@QQQ")  # start of a WRITE record: inode, offset, whether it is a truncation
_GUARD = Struct("@Qq")  # inode, version of its content
_NUMBER = Struct("@Q")
Piece = tuple[int, int, int, bytes | None]  # number, inode, offset, data; None: a truncation


class LogBacklog(NamedTuple):
    """The changes in a handoff log, before the last commit of their session is known."""

    operations: list[tuple[int, _Operation]]  # each after the first commit that carries it
    writes: dict[int, list[tuple[int, int, bytes]]]  # see `_apply_truncations`
    commits: dict[int, tuple[int, int, int]]  # by inode: the last WRITE record, `no` and `index`
    is_exact: bool  # The log lacks nothing, and has no writes that a newer version may rule out.


class LoggedChanges(ChangeRecorder):
    """Records changes in the handoff log, once `restore` has recovered the inherited ones."""

    def __init__(self, handoff: HandoffLog) -> None:
        self._handoff = handoff
        self._last = max(handoff.numbers(_WRITE) + handoff.numbers(_OPERATION), default=0)
        self._written: dict[int, list[int]] = {}  # inode -> its uncommitted WRITE records
        for number, piece in handoff.records(_WRITE):
            self._written.setdefault(_PIECE.unpack_from(piece)[0], []).append(number)
        self._guards: dict[int, tuple[int, int]] = {}  # inode -> its record, and the version
        for number, record in handoff.records(RecordKind.GUARDED_WRITES):
            ino, version = _GUARD.unpack(record)
            self._drop_guard(ino)
            self._guards[ino] = number, version
            self._last = max(self._last, number)
        self._batches: dict[int, list[int]] = {}  # batch -> its OPERATION records
        self._committing: dict[int, tuple[RecordKind, int]] = {}  # inode -> its commit record
        self._recording = False  # set by `restore`, and cleared when the log overflows
        self._to_replay: dict[int, deque[int]] = {}  # inode -> WRITE records still to replay
        self.redone = False  # whether `restore` had to redo operations
        self.page_versions = LoggedPageVersions(handoff)

    @property
    def backlogged(self) -> bool:
        """Whether writers must wait; overwritten data also stays in the log until a commit."""
        full = self._handoff.half_full or self._handoff.over_allowance
        return full and self._recording and not self._to_replay

    def _put(self, kind: RecordKind, *parts: Buffer) -> int:
        self._last += 1
        try:
            self._handoff.put(kind, self._last, *parts)
        except HandoffLogFull as e:
            log.warning("a crash of this process would lose data: %s", e)
            self._handoff.put(RecordKind.OVERFLOW, 0)
            self._recording = False
        return self._last

    def transactions_sending(self, no: int, txns: Sequence[Sequence[Effect]]) -> None:
        """Record which versions of mapped files the commit may add."""
        self.page_versions.transactions_sending(no, txns)

    def transactions_applied(self, no: int, verdicts: Sequence[bool]) -> None:
        """Record the versions that it has added."""
        self.page_versions.transactions_applied(no, verdicts)

    # ------------------------------------------------------------------ under the write lease

    def operation_applied(
        self, batch: int, changes: Mapping[bytes, bytes | None], ranges: Ranges, oldest: int
    ) -> None:
        """Record the operation."""
        self.page_versions.operation_applied(changes)
        if self._recording:
            record = pack((oldest, tuple(ranges), tuple(changes.items())))
            self._batches.setdefault(batch, []).append(self._put(_OPERATION, record))

    def batch_sending(self, batch: int, no: int) -> None:
        """Record the number of the commit that carries the batch."""
        if numbers := self._batches.get(batch):
            self._handoff.put(_BATCH_SENT, numbers[-1], _NUMBER.pack(no))

    def operations_witnessed(self, upto: int) -> None:
        """Record that the operations up to this position are durable."""
        if self._recording:
            self._handoff.put(_BATCH_SENT, WITNESSED, _NUMBER.pack(upto))

    def batch_committed(self, batch: int) -> None:
        """Drop the batch's records."""
        if numbers := self._batches.pop(batch, None):
            self._handoff.drop(_OPERATION, *numbers)
            self._handoff.drop(_BATCH_SENT, *numbers)

    def batches_lost(self) -> None:
        """Drop the records of all batches."""
        for batch in list(self._batches):
            self.batch_committed(batch)

    # ------------------------------------------------------------------ file data

    def position(self, ino: int = 0) -> int:
        """The number of the last record, or of the last one that the file has replayed."""
        pending = self._to_replay.get(ino)
        return pending[0] - 1 if pending else self._last

    def data_written(self, ino: int, offset: int, data: Buffer) -> None:
        """Copy the data, unless it is being replayed from a record."""
        if pending := self._to_replay.get(ino):
            pending.popleft()
        elif self._recording:
            number = self._put(_WRITE, _PIECE.pack(ino, offset, False), data)
            self._written.setdefault(ino, []).append(number)

    def data_committing(self, ino: int, upto: int, appended: bool, no: int, index: int) -> None:
        """Record the commit that carries the data, so that the data is not replayed after it.

        A replay would duplicate appends, and overwrite what other clients have written since.
        """
        if self._recording:
            self._drop_commit_record(ino)
            if no and ino in self._written:  # Nothing would drop the record of a withdrawn write.
                kind = _APPEND_COMMIT if appended else _DATA_COMMIT
                self._committing[ino] = kind, self._put(kind, _COMMIT.pack(ino, upto, no, index))

    def session_replaced(self, outcome: OutcomeLookup) -> None:
        """Drop the writes that the previous session has committed, and its commit numbers."""
        self.page_versions.end_commit()  # The new session has overtaken all pages.
        if not self._recording:
            return
        for kind in (_APPEND_COMMIT, _DATA_COMMIT):
            for number, data in self._handoff.records(kind):
                ino, upto, no, index = _COMMIT.unpack(data)
                committed = None if no == _UNKNOWN_COMMIT else outcome(no, index)
                if committed is None and kind == _APPEND_COMMIT:
                    self._handoff.put(kind, number, _COMMIT.pack(ino, upto, _UNKNOWN_COMMIT, 0))
                    continue
                if committed:
                    self._drop_writes(ino, upto)
                self._drop_commit_record(ino)

    def append_placing(self, ino: int, upto: int) -> None:
        """Record that the next operation contains the data, whose own records are dropped later."""
        if self._recording:
            self._drop_commit_record(ino)
            kind = RecordKind.LEASED_APPEND
            self._committing[ino] = kind, self._put(kind, _COMMIT.pack(ino, upto, 0, 0))

    def _drop_commit_record(self, ino: int) -> None:
        record = self._committing.pop(ino, None)
        if record is not None:
            self._handoff.drop(*record)

    def data_guarded(self, ino: int, version: int) -> None:
        """Record the version, so that a replay overwrites nothing newer either."""
        if self._recording and ino in self._written:
            number = self._put(RecordKind.GUARDED_WRITES, _GUARD.pack(ino, version))
            self._drop_guard(ino)
            self._guards[ino] = number, version

    def _drop_guard(self, ino: int) -> None:
        if (guard := self._guards.pop(ino, None)) is not None:
            self._handoff.drop(RecordKind.GUARDED_WRITES, guard[0])

    def data_truncated(self, ino: int, size: int) -> None:
        """Record the truncation if the file has data in the log."""
        if self._recording and ino in self._written:
            self._written[ino].append(self._put(_WRITE, _PIECE.pack(ino, size, True)))

    def data_committed(self, ino: int, upto: int) -> None:
        """Drop the file's records up to this position."""
        if self._recording:
            self._drop_writes(ino, upto)

    def _drop_writes(self, ino: int, upto: int) -> None:
        numbers = self._written.get(ino)
        if not numbers:
            return
        covered = numbers if numbers[-1] <= upto else numbers[: bisect_right(numbers, upto)]
        if len(covered) == len(numbers):
            del self._written[ino]
        else:
            del numbers[: len(covered)]
        self._handoff.drop(_WRITE, *covered)
        self._drop_guard(ino)
        self._drop_commit_record(ino)

    # ------------------------------------------------------------------ recovery

    def backlog(self) -> LogBacklog:
        """Return the recorded changes for a process that cannot recover them."""
        handoff = self._handoff
        sent = sorted((n, _NUMBER.unpack(no)[0]) for n, no in handoff.records(_BATCH_SENT))
        operations = []
        for number, data in handoff.records(_OPERATION):
            _, no = next(iter(sent[bisect_right(sent, (number, 0)) :]), (0, _UNKNOWN_COMMIT))
            operations.append((no, unpack(data)))
        commits = {}
        for kind in (_APPEND_COMMIT, _DATA_COMMIT):
            for _, data in handoff.records(kind):
                ino, upto, no, index = _COMMIT.unpack(data)
                commits[ino] = upto, no, index
        in_operations = self._leased_appends()
        pieces = [
            piece
            for number, data in handoff.records(_WRITE)
            if number > in_operations.get((piece := _decode_piece(number, data))[1], 0)
        ]
        is_unknown = any(no == _UNKNOWN_COMMIT for _, no, _ in commits.values())
        is_exact = not (is_unknown or self._guards or handoff.numbers(RecordKind.OVERFLOW))
        is_exact = is_exact and not has_unfinished_crash(handoff)
        return LogBacklog(operations, _apply_truncations(pieces), commits, is_exact)

    async def restore(
        self,
        fs: FileSystem,
        last_commit: LastCommit,
        on_resolved: Callable[[bool], None],
        on_lost: Callable[[], None] = lambda: None,
        *,
        was_closed: bool = False,
        keep_copies: Callable[[], None] = lambda: None,
    ) -> bool:
        """Redo the previous process's changes or report them as lost, then begin to record.

        `last_commit` is that of its session, or () if unknown.  Returns whether the recovery is
        complete.  `on_resolved` gets that result as soon as no record refers to the old session.
        `keep_copies` and `on_lost` are called before the records of lost changes are dropped.
        `was_closed` is the result of `LoggedSessions.find_final_commit`.

        A known `last_commit` is (request number, journal seq, the result of each transaction).
        """
        handoff = self._handoff
        sent = [(n, _NUMBER.unpack(no)[0]) for n, no in handoff.records(_BATCH_SENT)]
        # The operations up to this record number are in the journal already.
        journaled = max((n for n, no in sent if last_commit and no <= last_commit[0]), default=0)
        operations = [(number, unpack(data)) for number, data in handoff.records(_OPERATION)]
        committed, unknown = self._committed_writes(last_commit)
        pieces = [
            piece
            for number, data in handoff.records(_WRITE)
            if number > committed.get((piece := _decode_piece(number, data))[1], 0)
        ]
        overflowed = bool(handoff.numbers(RecordKind.OVERFLOW))
        complete = bool(last_commit) and is_unbroken(fs.session) and not overflowed
        complete = complete and not has_unfinished_crash(handoff)
        missing = [operation for number, operation in operations if number > journaled]
        self.redone = bool(missing)
        if complete:
            try:
                if was_closed and missing:
                    await merge_logged(fs.session, fs.namespace, fs.chunk_store, missing)
                else:
                    await redo_logged(fs.session, fs.chunk_store, missing)
            except DfsError as e:
                log.warning("cannot replay the operations of the previous mount process: %s", e)
                complete = False
        if missing or pieces:
            log.info(
                "the previous mount process left %d operations and %d writes uncommitted",
                len(missing),
                len(pieces),
            )
        if not complete:
            durable = max(journaled, dict(sent).get(WITNESSED, 0))
            written = unknown | _apply_truncations(pieces).keys()
            if _report_losses(fs, operations, durable, written) or overflowed:
                keep_copies()
                on_lost()
            # After `on_resolved`, the next process would take these writes for those of the current
            # session, and replay them over what other clients have written.
            for ino in [*self._written]:
                self._drop_writes(ino, self._last)
        elif unknown:
            fs.files.errors.report_losses(unknown, UNKNOWN_APPEND)
        for ino in self._guards.keys() - self._written.keys():
            self._drop_guard(ino)
        for ino, upto in committed.items():  # while the commit records still cover them
            self._drop_writes(ino, upto)
        for kind in (_APPEND_COMMIT, _DATA_COMMIT, RecordKind.LEASED_APPEND):
            handoff.drop(kind, *handoff.numbers(kind))
        handoff.drop(_OPERATION, *(number for number, _ in operations))
        handoff.drop(_BATCH_SENT, *(number for number, _ in sent))
        handoff.drop(RecordKind.OVERFLOW, 0)
        self._recording = True
        on_resolved(complete)
        if complete:
            await self._replay_writes(fs, pieces, on_lost)
        for ino in [ino for ino in self._written if not fs.files.is_dirty(ino)]:
            self.data_committed(ino, self._last)
        return complete

    async def _replay_writes(
        self, fs: FileSystem, pieces: Sequence[Piece], on_lost: Callable[[], None]
    ) -> None:
        """Buffer the writes again. Any wait can outlast the session, and let another writer in."""
        files = _apply_truncations(pieces)
        self._to_replay = {ino: deque(n for n, _, _ in writes) for ino, writes in files.items()}
        for ino, writes in files.items():
            if await _exists(fs, ino):
                _, guard = self._guards.get(ino, (0, None))
                valid = ((at, data) for _, at, data in writes if is_unbroken(fs.session))
                await fs.files.replay_writes(ino, valid, guard)
            del self._to_replay[ino]
            if not is_unbroken(fs.session):
                _report_losses(fs, operations=(), durable=0, written={ino})
                on_lost()
                if (file := fs.files.dirty.files.get(ino)) is not None:
                    fs.files.dirty.drop(file)

    def _committed_writes(self, last_commit: LastCommit) -> tuple[dict[int, int], set[int]]:
        """Each inode's last committed WRITE record, and the inodes with an unknown append.

        One commit record per inode suffices: a commit is sent only after the previous result.
        """
        committed = {}
        unknown = set()
        for kind in (_APPEND_COMMIT, _DATA_COMMIT):
            for _, data in self._handoff.records(kind):
                ino, upto, no, index = _COMMIT.unpack(data)
                if kind == _APPEND_COMMIT and (not last_commit or no == _UNKNOWN_COMMIT):
                    # The append may be committed, so it is reported as lost and never replayed.
                    unknown.add(ino)
                    committed[ino] = upto
                elif was_committed(last_commit, no, index):
                    committed[ino] = upto
        return committed | self._leased_appends(), unknown

    def _leased_appends(self) -> dict[int, int]:
        """Each inode's last WRITE record whose data a recorded operation carries."""
        operations = set(self._handoff.numbers(_OPERATION))
        found = {}
        for number, data in self._handoff.records(RecordKind.LEASED_APPEND):
            if number + 1 in operations:
                ino, upto, _, _ = _COMMIT.unpack(data)
                found[ino] = upto
        return found


def _report_losses(
    fs: FileSystem, operations: Sequence[tuple[int, _Operation]], durable: int, written: set[int]
) -> bool:
    """Report the operations after number `durable` and these files; False if there are none."""
    errors = fs.files.errors
    why = "the previous mount process died"
    keys = [key for number, (*_, items) in operations if number > durable for key, _ in items]
    known = (item for _, (*_, items) in operations for item in items)
    lost = inodes_of(keys) | written
    errors.report_losses(lost, why, known, LossAudience.NO_HANDLE)
    # A key has the kind of its item after the 8 bytes of the inode.
    for directory in sorted(inodes_of(key for key in keys if key[8] == ENTRY)):
        errors.record(directory, why, audience=LossAudience.EVERY_CALL)
    return bool(lost)


async def _exists(fs: FileSystem, ino: int) -> bool:
    return await fs.session.read(lambda txn: txn.get(inode_key(ino))) is not None


def _decode_piece(number: int, data: bytes) -> Piece:
    ino, offset, truncation = _PIECE.unpack_from(data)
    return number, ino, offset, None if truncation else data[_PIECE.size :]


def _apply_truncations(pieces: Sequence[Piece]) -> dict[int, list[tuple[int, int, bytes]]]:
    """Each inode's remaining writes as (number, offset, data), in their original order."""
    found: dict[int, list[tuple[int, int, bytes]]] = {}
    for number, ino, offset, data in pieces:
        writes = found.setdefault(ino, [])
        if data is not None:
            writes.append((number, offset, data))
        else:
            found[ino] = [(n, at, old[: offset - at]) for n, at, old in writes if at < offset]
    return {ino: writes for ino, writes in found.items() if writes}
