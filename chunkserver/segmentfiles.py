"""The files of segments: their hints, the holes in them, and their end.

What is in a segment is for `dfs.chunkserver.segments` to know; here is what is done to its files.
"""

from collections.abc import Iterable, Sequence
from contextlib import ExitStack

import trio

from dfs.chunkserver import records
from dfs.chunkserver.index import ChunkEntry
from dfs.chunkserver.recovery import SEGMENTS, OpenSegment, hint_name, segment_name
from dfs.env import Disk
from dfs.errors import DiskFull


class SegmentFiles:
    """The files of all segments of one store, which shares the table of them."""

    def __init__(self, disk: Disk, segments: dict[int, OpenSegment], notes: list[str]) -> None:
        """`notes` gets what an operator may want to know."""
        self._disk = disk
        self._segments = segments
        self._notes = notes
        self._hinting = trio.Lock()  # who writes a hint file

    async def write_hint(self, segment: OpenSegment, covered: int, entries: int) -> None:
        """Hint the first `covered` bytes, which are synced; a full disk leaves the old hint."""
        async with self._hinting:
            if covered <= segment.covered:
                return
            data = records.encode_hint(
                segment.number, segment.nonce, covered, segment.log[:entries]
            )
            try:
                await self._disk.run(self._disk.write_atomic, hint_name(segment.number), data)
            except DiskFull as e:  # costs time at the next start, nothing else
                self._notes.append(f"no hint for segment {segment.number}: {e}")
                return
            segment.covered = covered

    async def free_pages(self, dead: Iterable[ChunkEntry]) -> None:
        """Give back the whole pages of chunks that are gone; the rest is for `compaction`."""
        places: dict[int, list[records.Hole]] = {}
        for e in dead:
            first = records.aligned(e.offset)
            last = (e.offset + e.stored) // records.ALIGN * records.ALIGN
            if first < last:
                places.setdefault(e.segment, []).append(records.Hole(first, last))
        for number, holes in places.items():
            await self.punch(number, holes)

    async def punch(self, number: int, holes: Sequence[records.Hole]) -> None:
        """Give pages of a segment back; what was in them must be dead, and that durable."""
        segment = self._segments.get(number)
        if segment is None or not holes:
            return

        def punch() -> None:
            for start, end in holes:
                segment.file.punch(start, end - start)

        with segment:
            await self._disk.run(punch)

    async def allocated(self) -> dict[int, int]:
        """Bytes that each segment takes on the disk."""
        segments = list(self._segments.values())
        with ExitStack() as held:
            for segment in segments:
                held.enter_context(segment)
            return await self._disk.run(lambda: {s.number: s.file.allocated() for s in segments})

    async def unlink(self, number: int) -> None:
        """Remove the files of a segment; who reads it goes on."""
        await self._disk.run(self._unlink, number)

    def _unlink(self, number: int) -> None:
        self._disk.unlink(hint_name(number))
        self._disk.sync_dir(SEGMENTS)  # a hint without its segment would mean loss
        self._disk.unlink(segment_name(number))
        self._disk.sync_dir(SEGMENTS)

    def forget(self, number: int) -> None:
        """Take an unlinked segment off the table; the last who reads it closes it."""
        with self._segments.pop(number) as segment:
            segment.doomed = True


def create_segment(disk: Disk, number: int, nonce: bytes) -> OpenSegment:
    """Make a durable, empty segment file; blocking."""
    file = disk.open(segment_name(number), create=True, truncate=True)
    file.append([records.segment_header(number, nonce)])
    file.fdatasync()
    disk.sync_dir(SEGMENTS)
    return OpenSegment(number, file, nonce, records.SEGMENT_HEADER)
