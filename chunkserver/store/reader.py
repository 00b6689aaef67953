"""Reads chunks by their IDs, while the store may move or delete them.

A read keeps its segment file open, so a concurrent unlink is harmless. A concurrent punch is not,
so a read that has yielded checks afterwards that the index still has the same record.

Like a large write, the first long read of some blocks bypasses the page cache. A stream thus saves
a copy, and evicts no data that is in use. Blocks that are soon read again enter the cache.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import starmap

from dfs.chunks.header import BLOCK
from dfs.chunkserver.store.index import ChunkEntry, ChunkIndex
from dfs.chunkserver.store.open_segments import OpenSegment
from dfs.chunkserver.store.reading import MIN_UNCACHED, read_chunk, read_range
from dfs.env import Buffer, Disk, DiskFile
from dfs.errors import Corrupt, DfsError, NotFound, StoreFailed

SEGMENTS_OF_READ = 32  # that one `read_ranges` keeps open
LONG_READS = 4096  # that are remembered; a read of a whole chunk counts as long

_ChunkRead = Callable[[DiskFile, ChunkEntry], list[Buffer]]


class StoredChunkReader:
    """The reads of one `SegmentStore`, which owns and changes the index and the segments."""

    def __init__(self, disk: Disk, index: ChunkIndex, segments: Mapping[int, OpenSegment]) -> None:
        self._disk = disk
        self._index = index
        self._segments = segments
        self._long_reads: OrderedDict[tuple[bytes, int], None] = OrderedDict()  # (ID, first block)

    async def read(
        self, chunk_id: bytes, first: int = 0, count: int = -1
    ) -> tuple[int, list[Buffer]]:
        """Read `count` blocks (-1: all) from block `first`: `(plain length, [header, blocks])`.

        The client verifies the data. Raises `NotFound`, or `Corrupt` if the header is malformed or
        the disk cannot be read. Raises `Busy` if the segment cannot be opened.
        """
        is_long = count < 0 or count * BLOCK >= MIN_UNCACHED
        cached = not is_long or self._note_long_read(chunk_id, first)
        read = partial(read_chunk, first=first, count=count, cached=cached)
        return await self._read(chunk_id, read)

    def _note_long_read(self, chunk_id: bytes, first: int) -> bool:
        """Remember a read, and return whether it repeats a recent one."""
        is_repeated = (chunk_id, first) in self._long_reads
        self._long_reads[chunk_id, first] = None
        self._long_reads.move_to_end((chunk_id, first))
        if len(self._long_reads) > LONG_READS:
            self._long_reads.popitem(last=False)
        return is_repeated

    async def read_range(
        self, chunk_id: bytes, offset: int, length: int
    ) -> tuple[int, list[Buffer]]:
        """Like `read`, for a range of plain bytes; see `reading.read_range`."""
        read = partial(read_range, chunk_id=chunk_id, offset=offset, length=length)
        return await self._read(chunk_id, read)

    async def read_ranges(
        self, ranges: Sequence[tuple[bytes, int, int]]
    ) -> list[list[Buffer] | DfsError]:
        """Read (chunk ID, offset, length) ranges on one thread, and return each result or error.

        The result ends before the range that would keep too many segments open. A chunk that moves
        meanwhile counts as absent, because the read may have met a hole.
        """
        entries: dict[bytes, ChunkEntry] = {}
        numbers: set[int] = set()
        for count, (chunk_id, _, _) in enumerate(ranges):
            if chunk_id not in entries and (known := self._index.get(chunk_id)) is not None:
                if len(numbers) == SEGMENTS_OF_READ and known.segment not in numbers:
                    ranges = ranges[:count]
                    break
                entries[chunk_id] = known
                numbers.add(known.segment)
        absent = NotFound("the chunk is not on this chunkserver")

        def read(chunk_id: bytes, offset: int, length: int) -> list[Buffer] | DfsError:
            if (entry := entries.get(chunk_id)) is None:
                return absent
            try:
                file = segments[entry.segment].open_file()
                return read_range(file, entry, chunk_id, offset, length)
            except (Corrupt, StoreFailed) as e:
                return Corrupt(f"chunk {chunk_id.hex()[:16]} cannot be read: {e}")
            except DfsError as e:
                return e

        with ExitStack() as stack:
            segments = {n: stack.enter_context(self._segments[n]) for n in numbers}
            found = await self._disk.run(lambda: [*starmap(read, ranges)])
        moved = {i for i, entry in entries.items() if not entry.same_record(self._index.get(i))}
        return [absent if i in moved else x for (i, _, _), x in zip(ranges, found, strict=True)]

    async def _read(self, chunk_id: bytes, read: _ChunkRead) -> tuple[int, list[Buffer]]:
        while True:
            entry = self._index.get(chunk_id)
            if entry is None:
                raise NotFound(f"chunk {chunk_id.hex()[:16]} is not on this chunkserver")
            with self._segments[entry.segment] as segment:
                try:
                    found = await self._disk.run(_read_from, segment, entry, read)
                except (Corrupt, StoreFailed) as e:
                    if entry.same_record(self._index.get(chunk_id)):
                        raise Corrupt(f"chunk {chunk_id.hex()[:16]} cannot be read: {e}") from e
                else:
                    if entry.same_record(self._index.get(chunk_id)):
                        return entry.plain, found
            # The chunk was moved or deleted during the read, which may have met a hole. Try again.


def _read_from(segment: OpenSegment, entry: ChunkEntry, read: _ChunkRead) -> list[Buffer]:
    return read(segment.open_file(), entry)
