"""Lost changes and crashes in the handoff log, so that the next process still reports them."""

import logging
from itertools import count
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.client.data.writing.write_errors import LossAudience, WriteErrors
from dfs.client.filesystem import FileSystem
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind

log = logging.getLogger(__name__)

INHERITED = "an earlier process of this mount had recorded that"
_KINDS = (RecordKind.LOST_INODE, RecordKind.CRASHED_INODE)


class _CrashRecord(NamedTuple):
    message: str
    revoked_upto: int  # -1: there was no crash
    fenced: bool


def has_unfinished_crash(handoff: HandoffLog) -> bool:
    """Whether a process has died during a crash, which rules out a replay of the logged changes."""
    data = handoff.first(RecordKind.CRASH)
    return data is not None and not _CrashRecord(*unpack(data)).message


class LoggedLosses:
    """Restores the losses of earlier processes in `WriteErrors`, and records all further ones."""

    def __init__(self, handoff: HandoffLog, errors: WriteErrors) -> None:
        self._handoff = handoff
        self._errors = errors
        self._records: dict[int, int] = {}  # by inode, which is too wide for a record's number
        if (summary := handoff.first(RecordKind.LOSS_SUMMARY)) is not None:
            errors.report.count, *errors.report.first = unpack(summary)
        for kind in _KINDS:
            for number, data in handoff.records(kind):
                ino, description, *audience = unpack(data)
                errors.record(ino, INHERITED, description, *map(LossAudience, audience))
                self._records[ino] = number
        self._numbers = count(max(self._records.values(), default=0) + 1)
        errors.listeners.append(self._on_change)

    def _on_change(self, ino: int) -> None:
        report = self._errors.report
        loss = self._errors.losses[ino]
        number = self._records.pop(ino, 0) or next(self._numbers)
        record: tuple[object, ...] = (ino, loss.description)
        kind, other_kind = _KINDS
        if loss.audience is not LossAudience.EACH_HANDLE:
            record += (int(loss.audience),)
            other_kind, kind = _KINDS
        elif loss.settled:
            self._handoff.drop(kind, number)
            return
        self._records[ino] = number
        try:
            self._handoff.put(RecordKind.LOSS_SUMMARY, 0, pack((report.count, *report.first)))
            self._handoff.put(kind, number, pack(record))
        except HandoffLogFull as e:
            log.warning("the next mount process would not report the loss of inode %x: %s", ino, e)
        self._handoff.drop(other_kind, number)


class LoggedCrashes:
    """Keeps the revocation of handles and the fence, which must outlast the process.

    A record without a message stands for a crash that was decided on, and is not finished.
    """

    def __init__(self, handoff: HandoffLog, fs: FileSystem) -> None:
        self._handoff = handoff
        self._fs = fs
        fs.crashes.listeners.append(self._on_change)

    def note_loss(self) -> None:
        """Record that the dead process has lost changes or locks, for `restore`."""
        if not self._recorded().fenced:
            self._put(_CrashRecord("", self._fs.handles.last_number, fenced=False))

    @property
    def has_loss(self) -> bool:
        """Whether a crash is recorded."""
        return self._recorded().revoked_upto >= 0

    def restore(self) -> None:
        """Apply the recorded crash. This is the last step of a recovery, because it may fence."""
        crashes = self._fs.crashes
        record = self._recorded()
        if record.message:
            crashes.resume(record.message, record.revoked_upto, fenced=record.fenced)
        elif record.revoked_upto >= 0:
            crashes.stop_programs()
            why = "the mount process died, and its unsynced changes or its locks were lost"
            crashes.finish(why, had_locks=True)

    def _recorded(self) -> _CrashRecord:
        data = self._handoff.first(RecordKind.CRASH)
        return _CrashRecord("", -1, fenced=False) if data is None else _CrashRecord(*unpack(data))

    def _put(self, record: _CrashRecord) -> None:
        self._handoff.put(RecordKind.CRASH, 0, pack(tuple(record)))

    def _on_change(self) -> None:
        crashes = self._fs.crashes
        fenced = bool(self._fs.session.fence_reason)
        self._put(_CrashRecord(crashes.message, crashes.revoked_upto, fenced))
