"""Lost changes in the handoff log, so that the next process still reports them."""

import logging
from itertools import count

from dfs.base.codec import pack, unpack
from dfs.client.data.write_errors import WriteErrors
from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull
from dfs.fuse.survive.record_kinds import RecordKind

log = logging.getLogger(__name__)


class LoggedLosses:
    """Restores the losses of earlier processes in `WriteErrors`, and records all further ones."""

    def __init__(self, handoff: HandoffLog, errors: WriteErrors) -> None:
        self._handoff = handoff
        self._errors = errors
        self._records: dict[int, int] = {}  # by inode, which is too wide for a record's number
        if (summary := handoff.first(RecordKind.LOSS_SUMMARY)) is not None:
            errors.report.count, *errors.report.first = unpack(summary)
        for number, data in handoff.records(RecordKind.LOST_INODE):
            ino, description = unpack(data)
            errors.lost_inodes[ino], self._records[ino] = description, number
        self._numbers = count(max(self._records.values(), default=0) + 1)
        errors.listeners.append(self._on_change)

    def _on_change(self, ino: int) -> None:
        report, description = self._errors.report, self._errors.lost_inodes.get(ino)
        number = self._records.pop(ino, 0) or next(self._numbers)
        if description is None:
            self._handoff.drop(RecordKind.LOST_INODE, number)
            return
        self._records[ino] = number
        try:
            self._handoff.put(RecordKind.LOSS_SUMMARY, 0, pack((report.count, *report.first)))
            self._handoff.put(RecordKind.LOST_INODE, number, pack((ino, description)))
        except HandoffLogFull as e:
            log.warning("the next mount process would not report the loss of inode %x: %s", ino, e)
