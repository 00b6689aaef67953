"""The index of the journal log: where each record is stored, and which records are still needed."""

from array import array
from collections.abc import Mapping

from dfs.env import DiskFile
from dfs.metadata.journal.records import (
    ENTRY,
    F_BALLOT,
    F_CHOSEN,
    F_KIND,
    F_PROMISED_BALLOT,
    F_SEQ,
    NO_BALLOT,
    PROMISED,
    Ballot,
    BaseRecord,
    Record,
)


class JournalSegment:
    """A segment file, and the number of bytes in it that are still needed."""

    __slots__ = ("cramped", "end", "file", "live", "name", "number", "size")

    def __init__(self, number: int, name: str, file: DiskFile, end: int) -> None:
        self.number = number
        self.name = name
        self.file = file
        self.end = end
        self.size = end  # of the file as far as it is known to be durable: zeros follow the end
        self.cramped = False  # preallocation failed, so the next batch extends the file
        self.live = 0  # bytes of entries above the base of their journal


class JournalIndex:
    """The locations of one journal's entries from seq `first` on, last promise and last base.

    `segments`, `starts` and `ends` are parallel arrays, in which entry `seq` is at `seq - first`.
    `records.py` describes the three kinds of records.
    """

    __slots__ = (
        "base", "base_at", "ends", "first", "live", "promise_at", "promised", "segments", "starts",
    )  # fmt: skip

    def __init__(self) -> None:
        self.first = 1
        self.live = 0  # bytes of the entries
        self.segments = array("Q")  # number of the segment, 0 = not known yet
        self.starts = array("Q")
        self.ends = array("Q")
        self.promised: Ballot = NO_BALLOT
        self.promise_at = 0  # number of a segment, as `base_at`
        self.base: BaseRecord | None = None
        self.base_at = 0

    def enter(
        self,
        record: Record,
        segment: JournalSegment,
        start: int,
        end: int,
        segments: Mapping[int, JournalSegment],
        *,
        loose: bool = False,
    ) -> None:
        """Index a record at start..end of `segment`, and release the records that it replaces.

        `segments` maps numbers to segments. `loose` allows entries to come out of order.
        """
        if record[F_KIND] == ENTRY:
            # An accepted entry also promises its ballot.
            if not record[F_CHOSEN] and record[F_BALLOT] >= self.promised:
                self.promised = record[F_BALLOT]
                self.promise_at = segment.number
            at = record[F_SEQ] - self.first
            if at < 0:
                return
            while loose and at > len(self.segments):  # an old segment's entries were copied here
                self.segments.append(0)
                self.starts.append(0)
                self.ends.append(0)
            if at == len(self.segments):
                self.segments.append(segment.number)
                self.starts.append(start)
                self.ends.append(end)
            else:
                self._release(at, segments)
                self.segments[at] = segment.number
                self.starts[at] = start
                self.ends[at] = end
            segment.live += end - start
            self.live += end - start
        elif record[F_KIND] == PROMISED:
            ballot = record[F_PROMISED_BALLOT]
            if ballot >= self.promised:
                self.promised = ballot
                self.promise_at = segment.number
        elif self.base is None or record[F_SEQ] >= self.base[F_SEQ]:
            # A BASE record replaces all entries up to its seq.
            self.base = record
            self.base_at = segment.number
            drop = min(record[F_SEQ] + 1 - self.first, len(self.segments))
            for at in range(drop):
                self._release(at, segments)
            del self.segments[:drop], self.starts[:drop], self.ends[:drop]
            self.first = record[F_SEQ] + 1

    def places(self) -> set[int]:
        """Numbers of the segments that hold something which is needed."""
        return {self.base_at, self.promise_at, *self.segments} - {0}

    def release(self, segments: Mapping[int, JournalSegment]) -> None:
        """Mark all records of this journal as obsolete."""
        for at in range(len(self.segments)):
            self._release(at, segments)

    def _release(self, at: int, segments: Mapping[int, JournalSegment]) -> None:
        self.live -= self.ends[at] - self.starts[at]
        old = segments.get(self.segments[at])
        if old is not None:
            old.live -= self.ends[at] - self.starts[at]
