"""Decides which record a requested write needs, once the append lock is held.

The index may have changed while the caller waited, so a PUT may become a TOUCH or be dropped.
`dfs.chunkserver.store.records` describes the kinds of records.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.chunkserver.store.ledger import SegmentLedger
from dfs.chunkserver.store.records import DROP, PUT, TOUCH, SegmentRecord
from dfs.env import Buffer


class PendingRecord(NamedTuple):
    """A record that is waiting to be appended."""

    kind: int
    chunk_id: bytes
    extra: int  # a PUT's plain length, or the segment of the PUT that a TOMBSTONE or DROP cancels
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

    A PUT or TOUCH is needed if the index still points to it.

    The PUT of a deleted chunk stays in its segment, and the next start would bring the chunk back
    unless a TOMBSTONE or DROP cancels that PUT. While such a segment exists, the moved record needs
    a replacement. That is the chunk's newer PUT if there is one. Otherwise it is a DROP, which does
    not mark the chunk as garbage.
    """
    source = write.moved_from
    entry = ledger.index.get(write.chunk_id)
    if write.kind == PUT:
        if entry is None or entry.segment != source:
            return None
        return write._replace(stamp=entry.stamp)
    if write.kind == TOUCH:
        if entry is None or entry.touched != source:
            return None
        if entry.segment == source:  # The PUT moves too, and takes the stamp along.
            return None
        return write._replace(stamp=entry.stamp)
    record = SegmentRecord(write.kind, 0, write.chunk_id, 0, write.extra, 0)
    with_dead_puts = [
        segment
        for segment in ledger.answers(record)
        if segment != source and ledger.is_read_at_start(segment)
    ]
    if with_dead_puts and entry is None:
        return write._replace(kind=DROP, extra=with_dead_puts[0], stamp=0)
    for segment in with_dead_puts:
        ledger.note_dead_put(write.chunk_id, segment)
    return None
