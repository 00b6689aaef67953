"""What the records of all segments add up to: one function applies them, live and at recovery.

`SegmentLedger.apply` is called with every record in log order, by the running server right after it wrote
the record, and at a start with what the hints and scans say.  So a recovered server and one that
never stopped cannot disagree, and what is checked for one holds for the other.
"""

from dataclasses import dataclass, field
from itertools import islice

from dfs.chunkserver.index import ChunkEntry, ChunkIndex
from dfs.chunkserver.records import PUT, RECORD_HEADER, TOMBSTONE, TOUCH, SegmentRecord


@dataclass(slots=True)
class SegmentUsage:
    """What a segment is needed for."""

    refs: int = 0  # chunks whose bytes, and chunks whose newest stamp, are here
    live: int = 0  # bytes of their records
    answers: int = 0  # tombstones for PUTs in other segments
    killed: set[int] = field(default_factory=set)  # these segments

    @property
    def needed(self) -> int:
        """Bytes of records that the next start needs, at most."""
        return self.live + (RECORD_HEADER * self.answers if self.killed else 0)


class SegmentLedger:
    """Index, verdicts of the collector, and what each segment is still needed for.

    The next start reads every PUT that is left in a segment, so each that is dead needs an *answer*
    later in the log: a TOMBSTONE or DROP, or a newer PUT of the same chunk.  A segment may go when
    nothing refers to it and its tombstones answer no PUT that is left elsewhere.  Each names the
    segment of the PUT that it ends; those of PUTs before it are in `older` until one names them.

    Verdicts save work, nothing hangs on them: a copy of garbage that arrives after its verdict is
    forgotten is judged by the collector like any other.  So only the newest are known.
    """

    def __init__(self, remember: int) -> None:
        """Know the newest `remember` verdicts, and up to a sixteenth more."""
        self.index = ChunkIndex()
        self.dead: dict[bytes, int] = {}  # chunk id -> stamp of its tombstone, newest last
        self.segments: dict[int, SegmentUsage] = {}
        self.vanished: set[int] = set()  # segments that are gone, but whose chunks are waited for
        self.quarantined_stamps: dict[
            bytes, int
        ] = {}  # chunk id -> stamp of the copy that was set aside
        self.older: dict[bytes, tuple[int, ...]] = {}  # chunk id -> segments with more dead PUTs
        self._remember = remember

    def apply(self, number: int, record: SegmentRecord) -> ChunkEntry | None:
        """Account for one record of segment `number`; returns the entry it made garbage, if any."""
        kind, chunk_id, stamp = record.type, record.chunk_id, record.stamp
        old = self.index.get(chunk_id)
        usage = self.segments[number]
        if kind == PUT:
            self.dead.pop(chunk_id, None)
            stamp = max(stamp, self.quarantined_stamps.pop(chunk_id, 0))
            if old is not None:
                self._release(old)
                if old.segment != number:
                    self.note_dead_put(chunk_id, old.segment)
                stamp = max(stamp, old.stamp)
            new = ChunkEntry(number, record.payload, record.size, record.extra, stamp, number)
            self.index.put(chunk_id, new)
            usage.refs += 2
            usage.live += RECORD_HEADER + record.size
            return old
        if kind == TOUCH:
            if old is not None and stamp >= old.stamp:
                self._forget_stamp(old)
                usage.refs += 1
                usage.live += RECORD_HEADER if number != old.segment else 0
                self.index.put(chunk_id, old._replace(stamp=stamp, touched=number))
            return None
        if old is not None and old.segment != record.extra:  # the one it names is gone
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
                # Many at once: to find its first item a dict steps over all that were taken out.
                for oldest in [*islice(self.dead, len(self.dead) - self._remember)]:
                    del self.dead[oldest]
        elif stamp:
            self.quarantined_stamps[chunk_id] = stamp
        return self.discard(chunk_id)

    def discard(self, chunk_id: bytes) -> ChunkEntry | None:
        """Forget a chunk as if its PUT had never been written; returns its entry."""
        old = self.index.pop(chunk_id)
        if old is not None:
            self._release(old)
        return old

    def revert_to(self, chunk_id: bytes, old: ChunkEntry) -> None:
        """Forget the PUT of a held chunk, but not the one before it, which it was a copy of."""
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
        """The segments with dead PUTs that a TOMBSTONE or DROP may be the only answer to."""
        return record.extra, *self.older.get(record.chunk_id, ())

    def segments_to_name(self, chunk_id: bytes) -> tuple[int, ...]:
        """The segments that the records which end a chunk have to name; 0 if it is not here."""
        entry = self.index.get(chunk_id)
        last = 0 if entry is None else entry.segment
        return *(n for n in self.older.get(chunk_id, ()) if n != last), last

    def note_dead_put(self, chunk_id: bytes, number: int) -> None:
        """Remember a dead PUT that is answered by a newer one, or by what names another."""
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
        """Whether the next start reads a segment, or misses it."""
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
        """A segment was unlinked."""
        del self.segments[number]
        for usage in self.segments.values():
            usage.killed.discard(number)
        for chunk_id in [i for i, older in self.older.items() if number in older]:
            self._forget_older(chunk_id, number)

    def condemned(self, chunk_id: bytes, stamp: int) -> bool:
        """Whether a copy that was last put or touched at `stamp` is known to be condemned."""
        return self.dead.get(chunk_id, -1) >= stamp
