"""Decides which record a requested write needs, once the append lock is held.

The index may have changed while the caller waited, so a PUT may become a TOUCH or be dropped.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.chunkserver.ledger import SegmentLedger
from dfs.chunkserver.records import DROP, PUT, TOUCH, SegmentRecord
from dfs.env import Buffer


class PendingRecord(NamedTuple):
    """A record that is waiting to be appended."""

    kind: int
    chunk_id: bytes
    extra: int
    stamp: int
    buffers: Sequence[Buffer] = ()
    size: int = 0
    pages: memoryview | None = None  # header space and payload, from `allocate_record`
    copy: bool = False  # from another server: skipped if it has been collected
    moved_from: int = 0  # the segment that compaction moves this record out of


def resolve_write(write: PendingRecord, ledger: SegmentLedger) -> PendingRecord | None:
    """Return the record to append for a write, or None if it is no longer needed."""
    if write.moved_from:
        return _resolve_moved(write, ledger)
    if write.kind not in (PUT, TOUCH):
        return write
    entry = ledger.index.get(write.chunk_id)
    if entry is None:
        garbage = write.copy and ledger.condemned(write.chunk_id, write.stamp)
        return write if write.kind == PUT and not garbage else None
    if write.stamp <= entry.stamp:
        return None
    return PendingRecord(TOUCH, write.chunk_id, 0, write.stamp)


def _resolve_moved(write: PendingRecord, ledger: SegmentLedger) -> PendingRecord | None:
    """Resolve a record that compaction moves. Return None if the next start does not need it.

    A dead PUT that only a tombstone in this segment answers needs another answer. That is a DROP,
    which does not mark the chunk as garbage, or the chunk's newer PUT.
    """
    number = write.moved_from
    entry = ledger.index.get(write.chunk_id)
    if write.kind == PUT:
        in_segment = entry is not None and entry.segment == number
        return write._replace(stamp=entry.stamp) if entry and in_segment else None
    if write.kind == TOUCH:
        in_segment = entry is not None and entry.touched == number and entry.segment != number
        return write._replace(stamp=entry.stamp) if entry and in_segment else None
    record = SegmentRecord(write.kind, 0, write.chunk_id, 0, write.extra, 0)
    left = [n for n in ledger.answers(record) if n != number and ledger.is_read_at_start(n)]
    if left and entry is None:
        return write._replace(kind=DROP, extra=left[0], stamp=0)
    for target in left:
        ledger.note_dead_put(write.chunk_id, target)
    return None
