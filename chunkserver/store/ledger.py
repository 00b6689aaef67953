"""The state that results from the records of all segments.

`SegmentLedger.apply` receives every record in log order. The running server calls it after each
write, and recovery calls it with the records from hints and scans. A recovered server therefore has
the same state as one that never stopped.

A PUT stores a chunk, and a TOUCH renews its *stamp*, the GC epoch of its last use by a writer. A
TOMBSTONE deletes a chunk as garbage, whereas a DROP removes only this server's copy. In these two,
`extra` is the segment of the PUT that they end. In a PUT, it is the plain length (`records.py`).
"""

from dataclasses import dataclass, field
from itertools import islice

from dfs.chunkserver.store.index import ChunkEntry, ChunkIndex
from dfs.chunkserver.store.records import PUT, RECORD_HEADER, TOMBSTONE, TOUCH, SegmentRecord


@dataclass(slots=True)
class SegmentUsage:
    """The reasons why a segment is still needed."""

    refs: int = 0  # chunks whose bytes, and chunks whose newest stamp, are here
    live: int = 0  # bytes of their records
    answers: int = 0  # tombstones for PUTs in other segments
    killed: set[int] = field(default_factory=set)  # the segments that hold those PUTs

    @property
    def needed(self) -> int:
        """An upper bound on the bytes of records that the next start needs."""
        return self.live + (RECORD_HEADER * self.answers if self.killed else 0)


class SegmentLedger:
    """The chunk index, the recent tombstones, and the usage of each segment.

    Recovery reads every PUT that is left in a segment, so each dead PUT needs an *answer* later in
    the log: a TOMBSTONE, a DROP or a newer PUT of the same chunk. A segment may be removed when
    nothing refers to it and its tombstones answer no PUT that is left elsewhere. A tombstone names
    the segment of the PUT that it ends. Segments with earlier PUTs stay in `older` until a record
    names them.

    Only the newest tombstones are remembered, because they merely save work. If garbage is copied
    here after its tombstone was forgotten, the collector deletes it again.
    """

    def __init__(self, remember: int) -> None:
        """Remember the newest `remember` tombstones, and up to a sixteenth more."""
        self.index = ChunkIndex()
        self.dead: dict[bytes, int] = {}  # chunk id -> stamp of its tombstone, newest last
        self.segments: dict[int, SegmentUsage] = {}
        self.vanished: set[int] = set()  # lost segments whose chunks are not yet repaired
        self.quarantined_stamps: dict[bytes, int] = {}  # by chunk ID
        self.older: dict[bytes, tuple[int, ...]] = {}  # chunk id -> segments with more dead PUTs
        self._remember = remember

    def apply(self, number: int, record: SegmentRecord) -> ChunkEntry | None:
        """Account for one record of segment `number`; returns the entry it made garbage, if any."""
        kind, offset, chunk_id, size, extra, stamp = record
        usage = self.segments[number]
        if kind == PUT:  # A start spends its time here, so a new chunk costs only one search.
            if self.dead:
                self.dead.pop(chunk_id, None)
            if self.quarantined_stamps:
                stamp = max(stamp, self.quarantined_stamps.pop(chunk_id, 0))
            payload = offset + RECORD_HEADER
            old = self.index.put(chunk_id, (number, payload, size, extra, stamp, number))
            if old is not None:
                self._release(old)
                if old.segment != number:
                    self.note_dead_put(chunk_id, old.segment)
                if old.stamp > stamp:
                    self.index.put(chunk_id, (number, payload, size, extra, old.stamp, number))
            usage.refs += 2  # one for the bytes and one for the stamp
            usage.live += RECORD_HEADER + size
            return old
        old = self.index.get(chunk_id)
        if kind == TOUCH:
            if old is not None and stamp >= old.stamp:
                self._forget_stamp(old)
                usage.refs += 1
                usage.live += RECORD_HEADER if number != old.segment else 0
                self.index.put(chunk_id, old._replace(stamp=stamp, touched=number))
            return None
        # The record is a TOMBSTONE or a DROP.
        if old is not None and old.segment != record.extra:  # the named PUT is gone
            self.note_dead_put(chunk_id, old.segment)
        elsewhere = [n for n in self.answers(record) if n != number]
        usage.killed.update(elsewhere)
        usage.answers += bool(elsewhere)
        self._forget_older(chunk_id, record.extra)
        if kind == TOMBSTONE:
            self.quarantined_stamps.pop(chunk_id, None)
            self.dead.pop(chunk_id, None)
            self.dead[chunk_id] = stamp
            if len(self.dead) > self._remember + (self._remember >> 4):
                # Trim in batches: a dict steps over all removed items to find its first one.
                for oldest in [*islice(self.dead, len(self.dead) - self._remember)]:
                    del self.dead[oldest]
        elif stamp:  # The DROP of a quarantined copy saves its stamp for the next PUT.
            self.quarantined_stamps[chunk_id] = stamp
            if not self.condemned(chunk_id, stamp):  # An adopted copy can follow a tombstone.
                self.dead.pop(chunk_id, None)
        return self.discard(chunk_id)

    def discard(self, chunk_id: bytes) -> ChunkEntry | None:
        """Forget a chunk as if its PUT had never been written; returns its entry."""
        old = self.index.pop(chunk_id)
        if old is not None:
            self._release(old)
        return old

    def revert_to(self, chunk_id: bytes, old: ChunkEntry) -> None:
        """Undo the newest PUT of a chunk, and use the earlier record `old` again."""
        new = self.index.get(chunk_id)
        if new is None:
            return
        self._release(new)
        touched = new.touched if new.stamp > old.stamp else old.touched
        self.index.put(chunk_id, old._replace(stamp=new.stamp, touched=touched))
        self.segments[old.segment].refs += 1
        self.segments[old.segment].live += RECORD_HEADER + old.stored
        self.segments[touched].refs += 1
        self.segments[touched].live += RECORD_HEADER if touched != old.segment else 0
        self._forget_older(chunk_id, old.segment)

    def _release(self, entry: ChunkEntry) -> None:
        self._forget_stamp(entry)
        self._unref(entry.segment, RECORD_HEADER + entry.stored)

    def _forget_stamp(self, entry: ChunkEntry) -> None:
        self._unref(entry.touched, RECORD_HEADER if entry.touched != entry.segment else 0)

    def _unref(self, number: int, size: int) -> None:
        usage = self.segments.get(number)
        if usage is not None:
            usage.refs -= 1
            usage.live -= size

    # ------------------------------------------------------------------------- answers to dead PUTs

    def answers(self, record: SegmentRecord) -> tuple[int, ...]:
        """Return the segments with dead PUTs that only this TOMBSTONE or DROP may answer."""
        return record.extra, *self.older.get(record.chunk_id, ())

    def segments_to_name(self, chunk_id: bytes) -> tuple[int, ...]:
        """Return the segments that a deletion must name. The last is 0 for an absent chunk."""
        entry = self.index.get(chunk_id)
        last = 0 if entry is None else entry.segment
        return *(n for n in self.older.get(chunk_id, ()) if n != last), last

    def note_dead_put(self, chunk_id: bytes, number: int) -> None:
        """Remember that a segment has a dead PUT that no TOMBSTONE or DROP names yet."""
        older = self.older.get(chunk_id, ())
        if number not in older:
            self.older[chunk_id] = (*older, number)

    def _forget_older(self, chunk_id: bytes, number: int) -> None:
        left = tuple(n for n in self.older.get(chunk_id, ()) if n != number)
        if left:
            self.older[chunk_id] = left
        else:
            self.older.pop(chunk_id, None)

    def is_read_at_start(self, number: int) -> bool:
        """Whether the next start reads a segment, or reports it as missing."""
        return number in self.segments or number in self.vanished

    # --------------------------------------------------------------------------------------- space

    def removable(self, active: int) -> list[int]:
        """Numbers of segments that may be unlinked, oldest first."""
        idle = sorted(n for n, u in self.segments.items() if u.refs == 0 and n != active)
        left = self.vanished.union(self.segments) if idle else set()
        out = []
        for number in idle:
            if left.isdisjoint(self.segments[number].killed):
                out.append(number)
                left.discard(number)
        return out

    def forget(self, number: int) -> None:
        """Drop the state of a segment that was unlinked."""
        del self.segments[number]
        for usage in self.segments.values():
            usage.killed.discard(number)
        for chunk_id in [i for i, older in self.older.items() if number in older]:
            self._forget_older(chunk_id, number)

    def condemned(self, chunk_id: bytes, stamp: int) -> bool:
        """Whether the collector is known to have deleted the chunk at or after `stamp`."""
        return self.dead.get(chunk_id, -1) >= stamp
