"""What a write comes to when it is its turn: a record of another kind, or none at all.

Whoever asked for it knew what was true before he waited.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dfs.chunkserver.ledger import SegmentLedger
from dfs.chunkserver.records import DROP, PUT, TOUCH, SegmentRecord
from dfs.env import Buffer


class PendingRecord(NamedTuple):
    """A record that somebody wants written."""

    kind: int
    chunk_id: bytes
    extra: int
    stamp: int
    buffers: Sequence[Buffer] = ()
    size: int = 0
    pages: memoryview | None = None  # the payload behind room for the header, see `allocate_record`
    copy: bool = False  # of another server's chunk: not written if that is garbage by now
    moved_from: int = 0  # a segment that is given up, and says this now


def resolve_write(write: PendingRecord, ledger: SegmentLedger) -> PendingRecord | None:
    """The record that a write comes to, now that it is its turn; None for none at all."""
    if write.moved_from:
        return _again(write, ledger)
    if write.kind not in (PUT, TOUCH):
        return write
    entry = ledger.index.get(write.chunk_id)
    if entry is None:
        garbage = write.copy and ledger.condemned(write.chunk_id, write.stamp)
        return write if write.kind == PUT and not garbage else None
    if write.stamp <= entry.stamp:
        return None
    return PendingRecord(TOUCH, write.chunk_id, 0, write.stamp)


def _again(write: PendingRecord, ledger: SegmentLedger) -> PendingRecord | None:
    """The same for what a segment that is given up says: None if the next start can do without.

    A dead PUT that only a tombstone there answers needs another answer: a DROP, which is no
    verdict, or that the chunk is held.
    """
    number = write.moved_from
    entry = ledger.index.get(write.chunk_id)
    if write.kind == PUT:
        here = entry is not None and entry.segment == number
        return write._replace(stamp=entry.stamp) if entry and here else None
    if write.kind == TOUCH:
        here = entry is not None and entry.touched == number and entry.segment != number
        return write._replace(stamp=entry.stamp) if entry and here else None
    record = SegmentRecord(write.kind, 0, write.chunk_id, 0, write.extra, 0)
    left = [n for n in ledger.answers(record) if n != number and ledger.is_read_at_start(n)]
    if left and entry is None:
        return write._replace(kind=DROP, extra=left[0], stamp=0)
    for target in left:
        ledger.note_dead_put(write.chunk_id, target)
    return None
