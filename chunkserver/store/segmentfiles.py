"""File operations on segments: creating, writing hints, punching holes and unlinking.

`segments.py` decides when each operation is safe.
"""

from collections.abc import Iterable, Sequence
from contextlib import ExitStack

import trio

from dfs.chunkserver.store import records
from dfs.chunkserver.store.index import ChunkEntry
from dfs.chunkserver.store.open_segments import SEGMENTS, OpenSegment, RecentSegments, segment_name
from dfs.chunkserver.store.recovery import hint_name
from dfs.env import Disk, DiskFile
from dfs.errors import DiskFull

MAX_NOTES = 1000


class SegmentFiles:
    """The files of one store's segments. The store and this class share the segment table."""

    def __init__(
        self,
        disk: Disk,
        segments: dict[int, OpenSegment],
        notes: list[str],
        recent: RecentSegments | None = None,
    ) -> None:
        """Messages for the operator are appended to `notes`."""
        self._disk = disk
        self._segments = segments
        self._recent = recent or RecentSegments()  # COMPAT(0.3): it then has no `newest`
        self._notes = notes
        self._hinting = trio.Lock()  # one hint write at a time

    async def write_hint(self, segment: OpenSegment, covered: int, entries: int) -> None:
        """Write a hint for the first `covered` bytes, which must be synced already."""
        async with self._hinting:
            if covered <= segment.covered:
                return
            data = records.encode_hint(
                segment.number, segment.nonce, covered, segment.log[:entries]
            )
            try:
                await self._disk.run(self._disk.write_atomic, hint_name(segment.number), data)
            except DiskFull as e:  # the old hint stays, which only slows the next start
                self._notes.append(f"no hint for segment {segment.number}: {e}")
                del self._notes[:-MAX_NOTES]
                return
            segment.covered = covered

    async def free_pages(self, dead: Iterable[ChunkEntry]) -> None:
        """Punch out the whole pages of removed chunks. Compaction reclaims the rest."""
        places: dict[int, list[records.Hole]] = {}
        for e in dead:
            if hole := whole_pages(e):
                places.setdefault(e.segment, []).append(hole)
        for number, holes in places.items():
            await self.punch(number, holes)

    async def punch(self, number: int, holes: Sequence[records.Hole]) -> None:
        """Punch holes into a segment. Their contents must be durably superseded or marked."""
        segment = self._segments.get(number)
        if segment is None or not holes:
            return

        def punch() -> None:
            for start, end in holes:
                segment.open_file().punch(start, end - start)

        with segment:
            await self._disk.run(punch)

    async def allocated(self) -> dict[int, int]:
        """Bytes that each segment takes on the disk. Only open files are measured again."""
        recent = self._recent.segments
        taken = {n: 0 if n in recent else s.allocated() for n, s in self._segments.items()}
        segments = list(recent.values())
        with ExitStack() as held:
            for segment in segments:
                held.enter_context(segment)
            return taken | await self._disk.run(lambda: {s.number: s.allocated() for s in segments})

    def vanished(self) -> str:
        """Describe the loss of the newest segment's file, whose descriptor still works; or ""."""
        name = segment_name(self._recent.newest or max(self._segments, default=0))
        if not self._segments or self._disk.exists(name):
            return ""
        return f"{self._disk.path(name)} was deleted or unmounted: restart this daemon"

    async def lost(self, numbers: set[int]) -> dict[int, str]:
        """Describe those of the segments that have neither a descriptor nor a file."""
        disk = self._disk
        closed = {n: segment_name(n) for n in sorted(numbers) if n not in self._recent.segments}
        if not closed:
            return {}
        gone = await disk.run(lambda: [n for n, name in closed.items() if not disk.exists(name)])
        return {n: f"{disk.path(closed[n])} is gone; check the disk" for n in gone}

    async def unlink(self, number: int) -> None:
        """Remove the files of a segment. Reads in progress continue."""
        with self._segments[number] as segment:
            await self._disk.run(self._unlink, segment)

    def _unlink(self, segment: OpenSegment) -> None:
        segment.open_file()  # for the reads that have not reached a thread yet
        number = segment.number
        self._disk.unlink(hint_name(number))
        self._disk.sync_dir(SEGMENTS)  # a hint without its segment would mean loss
        self._disk.unlink(segment_name(number))
        self._disk.sync_dir(SEGMENTS)

    def forget(self, number: int) -> None:
        """Remove an unlinked segment from the table. Its last reader closes the file."""
        with self._segments.pop(number) as segment:
            segment.doomed = True


def whole_pages(entry: ChunkEntry) -> records.Hole | None:
    """Return the pages that only this chunk occupies, if there are any."""
    first = records.aligned(entry.offset)
    last = (entry.offset + entry.stored) // records.ALIGN * records.ALIGN
    return records.Hole(first, last) if first < last else None


def create_segment_file(disk: Disk, number: int, nonce: bytes) -> DiskFile:
    """Make a durable, empty segment file; blocking."""
    file = disk.open(segment_name(number), create=True, truncate=True)
    file.append([records.segment_header(number, nonce)])
    file.fdatasync()
    disk.sync_dir(SEGMENTS)
    return file
