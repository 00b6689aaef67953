"""The uncommitted writes of one file, as a map from file ranges to bytes.

Segments never overlap; a write cuts the segments that it covers. A segment's bytes are in its
source, which is either the buffer that came with the write or a `ChunkUpload`. The caller must not
change a buffer after writing it. Only tiny consecutive writes are copied, to form one segment.

Segments are grouped by aligned 4 MiB windows and split at window boundaries. The cost of a write
therefore depends only on the number of segments in its window. This module does no I/O.
"""

import sys
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain

from dfs.base.codec import Buffer
from dfs.client.chunks.store import PreparedChunk, slice_pieces
from dfs.volume.extents import plan_pack

WINDOW = 4 << 20  # aligned part of a file that is uploaded as one chunk
MAX_JOINED = 4 << 10  # bytes of a segment that consists of several writes


class ChunkUpload:
    """The data of one chunk upload, and its result: `chunk_id` on success, otherwise `error`."""

    __slots__ = (
        "chunk_id", "encoded", "error", "gc_epoch", "generation", "in_place", "length", "pieces",
        "starts",
    )  # fmt: skip

    def __init__(self, pieces: Sequence[Buffer]) -> None:
        self.pieces = [memoryview(p) for p in pieces]
        self.starts = [0, *accumulate(map(len, self.pieces))]
        self.length = self.starts.pop()
        self.in_place = False  # it overwrites parts of a file
        self.chunk_id = b""
        self.error: BaseException | None = None
        self.encoded: Sequence[Buffer] = ()  # for its batch to retain
        self.gc_epoch = 0  # as `ChunkStore.put_prepared` returns it
        self.generation = 0  # of the session in which it was sent

    def share_memory(self, prepared: PreparedChunk) -> None:
        """Use the prepared chunk's copy of the data, in which short pieces may be joined."""
        self.pieces, self.starts = prepared.pieces, prepared.starts


class DirtySegment:
    """`length` bytes at file offset `start`. They are stored at offset `at` of `source`."""

    __slots__ = ("at", "length", "source", "start")

    def __init__(self, start: int, length: int, source: Buffer | ChunkUpload, at: int) -> None:
        self.start = start
        self.length = length
        self.source = source
        self.at = at

    @property
    def end(self) -> int:
        """First offset after the segment."""
        return self.start + self.length

    def read(self, offset: int, length: int) -> list[memoryview]:
        """Return a range, given in file offsets, as views."""
        at = self.at + offset - self.start
        if isinstance(self.source, ChunkUpload):
            return slice_pieces(self.source.pieces, self.source.starts, at, length)
        return [memoryview(self.source)[at : at + length]]


class _Window:
    """The segments of one window in order, and their offsets for binary search."""

    __slots__ = ("segments", "starts")

    def __init__(self, first: DirtySegment) -> None:
        self.starts = [first.start]
        self.segments = [first]

    def touching(self, start: int, end: int) -> tuple[int, int]:
        """Indexes [i, j) of the segments that overlap a range."""
        starts = self.starts
        segments = self.segments
        i = bisect_right(starts, start)
        if i and segments[i - 1].end > start:
            i -= 1
        return i, bisect_left(starts, end, i)


class WriteBuffer:
    """The dirty segments of one file, ordered by offset."""

    __slots__ = ("_joinable", "_order", "_windows", "loose", "size")

    def __init__(self) -> None:
        self._windows: dict[int, _Window] = {}  # no window is empty
        self._order: list[int] = []  # the sorted window numbers
        # The newest segment, until the segments are listed. A commit recognizes its data by the
        # source, and would commit that data again if it had moved into a joined segment.
        self._joinable: DirtySegment | None = None
        self.size = 0  # bytes in all segments
        self.loose: dict[int, int] = {}  # window number -> its bytes that are in no upload

    def __bool__(self) -> bool:
        return bool(self._order)

    def __len__(self) -> int:
        windows = self._windows.values()
        return sum([len(window.segments) for window in windows])

    def __iter__(self) -> Iterator[DirtySegment]:
        self._joinable = None
        windows = self._windows
        return chain.from_iterable([windows[number].segments for number in self._order])

    def segments(self) -> list[DirtySegment]:
        """Return a new list of all segments."""
        self._joinable = None
        found: list[DirtySegment] = []
        for number in self._order:
            found += self._windows[number].segments
        return found

    @property
    def has_uploads(self) -> bool:
        """Whether the source of some segment is a `ChunkUpload`."""
        return self.size > sum(self.loose.values())

    @property
    def start(self) -> int:
        """The offset of the first segment. The buffer must not be empty."""
        return self._windows[self._order[0]].segments[0].start

    @property
    def end(self) -> int:
        """First offset after the last segment, 0 if there is none."""
        return self._windows[self._order[-1]].segments[-1].end if self._order else 0

    def write(self, offset: int, data: Buffer) -> None:
        """Add a write, which replaces any older data in its range."""
        length = len(data)
        if not length:
            return
        number = offset // WINDOW
        if length >= MAX_JOINED or offset + length > (number + 1) * WINDOW:
            self._place(offset, length, data, 0)
        elif not self._join(number, offset, data):
            self._joinable = DirtySegment(offset, length, data, 0)
            self._put(number, self._joinable)

    def _join(self, number: int, offset: int, data: Buffer) -> bool:
        """Add a write to the last segment of window `number`, if it continues that segment."""
        last = self._joinable
        window = self._windows.get(number)
        if last is None or window is None or window.segments[-1] is not last:
            return False
        source = last.source
        length = last.length + len(data)
        if last.start + last.length != offset or length > MAX_JOINED or type(source) is not bytes:
            return False
        self._joinable = window.segments[-1] = DirtySegment(last.start, length, source + data, 0)
        self.size += len(data)
        self.loose[number] += len(data)
        return True

    def _place(self, start: int, length: int, source: Buffer | ChunkUpload, at: int) -> None:
        """Insert data over the existing segments, split at window boundaries."""
        number = start // WINDOW
        edge = (number + 1) * WINDOW
        while start + length > edge:
            self._put(number, DirtySegment(start, edge - start, source, at))
            length -= edge - start
            at += edge - start
            start = edge
            number += 1
            edge += WINDOW
        self._put(number, DirtySegment(start, length, source, at))

    def _put(self, number: int, segment: DirtySegment) -> None:
        """Insert a segment that lies within window `number`."""
        start = segment.start
        length = segment.length
        window = self._windows.get(number)
        if window is None:
            self._windows[number] = _Window(segment)
            order = self._order
            if order and number < order[-1]:
                insort(order, number)
            else:
                order.append(number)
        else:
            starts = window.starts
            segments = window.segments
            i = bisect_left(starts, start)
            if (i and segments[i - 1].end > start) or (
                i < len(starts) and starts[i] < start + length
            ):
                self._cut(number, window, start, start + length)
                i = bisect_left(starts, start)
            starts.insert(i, start)
            segments.insert(i, segment)
        self.size += length
        if not isinstance(segment.source, ChunkUpload):
            self.loose[number] = self.loose.get(number, 0) + length

    def _window_numbers(self, start: int, end: int) -> list[int]:
        """Return the numbers of the existing windows that overlap a non-empty range."""
        first = start // WINDOW
        last = (end - 1) // WINDOW
        if first == last:
            return [first] if first in self._windows else []
        order = self._order
        return order[bisect_left(order, first) : bisect_right(order, last)]

    def cut(self, start: int, end: int) -> None:
        """Remove the bytes in [start, end)."""
        if start >= end:
            return
        for number in self._window_numbers(start, end):
            window = self._windows[number]
            self._cut(number, window, start, end)
            if not window.segments:
                self._drop_window(number)

    def _drop_window(self, number: int) -> None:
        del self._windows[number]
        del self._order[bisect_left(self._order, number)]

    def _cut(self, number: int, window: _Window, start: int, end: int) -> None:
        """Remove the bytes in [start, end) from one window, which may become empty."""
        i, j = window.touching(start, end)
        if i == j:
            return
        old = window.segments[i:j]
        first = old[0]
        last = old[-1]
        left = []
        if first.start < start:
            left.append(DirtySegment(first.start, start - first.start, first.source, first.at))
        if last.end > end:
            left.append(DirtySegment(end, last.end - end, last.source, last.at + end - last.start))
        self._replace(number, window, i, j, left)

    def _replace(
        self, number: int, window: _Window, i: int, j: int, new: Sequence[DirtySegment]
    ) -> None:
        """Replace the segments with the indexes [i, j)."""
        size = loose = 0
        for sign, segments in ((-1, window.segments[i:j]), (1, new)):
            for s in segments:
                size += sign * s.length
                if not isinstance(s.source, ChunkUpload):
                    loose += sign * s.length
        window.segments[i:j] = new
        window.starts[i:j] = [s.start for s in new]
        self.size += size
        if loose:
            loose += self.loose.get(number, 0)
            if loose:
                self.loose[number] = loose
            else:
                del self.loose[number]

    def overlapping(self, start: int, end: int) -> list[DirtySegment]:
        """Segments that overlap a range, in order."""
        found: list[DirtySegment] = []
        if start < end:
            for number in self._window_numbers(start, end):
                window = self._windows[number]
                i, j = window.touching(start, end)
                found += window.segments[i:j]
        return found

    def pack_window(self, number: int) -> ChunkUpload:
        """Move a window that is completely written, and in no upload, into a new upload."""
        pieces = [p for s in self._windows[number].segments for p in s.read(s.start, s.length)]
        upload = ChunkUpload(pieces)
        self._place(number * WINDOW, WINDOW, upload, 0)
        return upload

    def pack(self) -> list[ChunkUpload]:
        """Move all data that is in no upload into new uploads; see `extents.plan_pack`."""
        ranges: list[tuple[int, int]] = []
        begin = end = -1
        for number in self._order:
            if number not in self.loose:
                continue
            for s in self._windows[number].segments:
                if isinstance(s.source, ChunkUpload):
                    continue
                if s.start == end:
                    end += s.length
                    continue
                if end > begin:
                    ranges.append((begin, end - begin))
                begin = s.start
                end = s.end
        if end > begin:
            ranges.append((begin, end - begin))
        return [self._pack_chunk(chunk) for chunk in plan_pack(ranges, WINDOW)]

    def _pack_chunk(self, chunk: Sequence[tuple[int, int, int]]) -> ChunkUpload:
        """Move parts (start, length, offset in the chunk) into one new upload."""
        pieces: list[Buffer] = []
        filled = 0
        # Most parts are exactly one segment, which is replaced in place.
        single: list[tuple[_Window, int, int]] = []
        others: list[tuple[int, int, int]] = []
        for part in chunk:
            start, length, at = part
            if at > filled:
                pieces.append(bytes(at - filled))
            filled = at + length
            window = self._windows[start // WINDOW]
            i = bisect_left(window.starts, start)
            if i < len(window.starts):
                s = window.segments[i]
                if s.start == start and s.length == length:
                    pieces += s.read(start, length)
                    single.append((window, i, at))
                    continue
            others.append(part)
            for s in self.overlapping(start, filled - at + start):
                begin = max(s.start, start)
                pieces += s.read(begin, min(s.end, start + length) - begin)
        upload = ChunkUpload(pieces)
        loose = self.loose
        for window, i, at in single:
            s = window.segments[i]
            window.segments[i] = DirtySegment(s.start, s.length, upload, at)
            number = s.start // WINDOW
            left = loose[number] - s.length
            if left:
                loose[number] = left
            else:
                del loose[number]
        for start, length, at in others:
            self._place(start, length, upload, at)
        return upload

    def clear(self) -> None:
        """Remove all segments."""
        self._windows = {}
        self._order = []
        self.size = 0
        self.loose = {}

    def shift(self, start: int, by: int) -> None:
        """Move all data from `start` on by `by` bytes. The destination must be empty."""
        moved = self.overlapping(start, sys.maxsize) if by else []
        if moved:
            self.cut(start, sys.maxsize)
        for s in moved:
            skipped = max(0, start - s.start)
            self._place(s.start + skipped + by, s.length - skipped, s.source, s.at + skipped)

    def consists_of(self, segments: Sequence[DirtySegment]) -> bool:
        """Whether nothing was written since these segments, given in order, were in the buffer."""
        return not self.written_since(segments)

    def written_since(self, segments: Sequence[DirtySegment]) -> list[DirtySegment]:
        """Return the segments that are newer than these, which are given in order."""
        return _written_since(self.segments(), segments)

    def remove_committed(self, committed: Sequence[DirtySegment]) -> None:
        """Remove the committed segments, given in order, except where newer data was written."""
        i = 0
        count = len(committed)
        while i < count:
            number = committed[i].start // WINDOW
            edge = (number + 1) * WINDOW
            j = i
            while j < count and committed[j].start < edge:
                j += 1
            window = self._windows.get(number)
            if window is not None:
                self._remove_committed(number, window, committed[i:j])
            i = j

    def _remove_committed(
        self, number: int, window: _Window, committed: Sequence[DirtySegment]
    ) -> None:
        segments = window.segments
        left = [] if segments == committed else _written_since(segments, committed)
        if len(left) < len(segments):
            self._replace(number, window, 0, len(segments), left)
            if not left:
                self._drop_window(number)


def _written_since(
    segments: Sequence[DirtySegment], committed: Sequence[DirtySegment]
) -> list[DirtySegment]:
    """Return the segments that are not parts of committed ones.

    Segments are immutable. One with the same source at the same position is therefore a part of the
    same write, and not a later write of equal bytes.
    """
    left = []
    c = 0
    count = len(committed)
    for now in segments:
        while c < count and committed[c].end <= now.start:
            c += 1
        if c < count:
            old = committed[c]
            if now is old or (
                now.source is old.source
                and now.start - now.at == old.start - old.at
                and old.start <= now.start
                and now.end <= old.end
            ):
                continue
        left.append(now)
    return left
