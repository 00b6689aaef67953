"""The short path of a read: a small, random range of committed data, answered from a callback.

It decides without waiting, from the same state as `FileReader.read`, so both return the same bytes.
It leaves everything unusual to that general path, including every error.
"""

from functools import partial

from dfs.base.codec import Buffer
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.page_lanes import OnPages
from dfs.client.data.cache import ChunkCache
from dfs.client.data.handles import FileHandle
from dfs.client.data.readahead import ReadPattern
from dfs.client.data.reader import FileReader
from dfs.client.data.writing.write_failures import WriteFate
from dfs.volume import extents
from dfs.wire.page_records import MAX_RANGE

MAX_PIECES = 4  # extents of one read; the general path fetches more of them in one batch
_COMMIT = WriteFate.COMMIT  # An enum member is slow to look up.


class PageReader:
    """Reads from the chunk cache, or else through the lanes of a `ChunkClient`."""

    def __init__(self, reader: FileReader, cache: ChunkCache, client: ChunkClient) -> None:
        self._reader = reader
        self._cache = cache
        self._client = client
        self._fetcher = client.pages

    def read_with_callback(
        self, handle: FileHandle, offset: int, length: int, then: OnPages
    ) -> bool:
        """See `FileSystem.read_with_callback`."""
        file = handle.file
        end = offset + length
        pattern = handle.pattern = handle.pattern or ReadPattern()
        if (
            not (handle.readable and offset >= 0 and 0 < length <= MAX_RANGE)
            or self._fetcher.nursery is None
            or self._client.has_disk_cache
            or pattern.continues_run(offset, length)
            or file.truncating_to >= 0
            or file.failures.fate is not _COMMIT
            or 0 <= file.append_start < end
            or (file.buffer.size and file.buffer.overlapping(offset, end))
        ):
            return False
        committed = self._reader.find_committed_nowait(file, offset, end)
        if committed is None or end > file.size:
            return False

        def finish(data: Buffer | None) -> None:
            then(None if handle.revoked else data)

        plan = extents.plan_read(committed, offset, length)
        if len(plan) == 1:
            is_started = self._read_piece(plan[0], finish)
        else:
            is_started = len(plan) <= MAX_PIECES and self._read_pieces(plan, finish)
        if is_started:
            self._reader.read_ahead.plan(pattern, offset, length)
        return is_started

    def _read_pieces(self, plan: list[extents.Piece], then: OnPages) -> bool:
        """Start all pieces. If one cannot start, the others only fill the cache."""
        results: dict[int, Buffer | None] = {}

        def arrived(position: int, data: Buffer | None) -> None:
            results[position] = data
            if len(results) == len(plan):
                found = [data for _, data in sorted(results.items()) if data is not None]
                then(b"".join(found) if len(found) == len(plan) else None)

        return all(self._read_piece(piece, partial(arrived, i)) for i, piece in enumerate(plan))

    def _read_piece(self, piece: extents.Piece, then: OnPages) -> bool:
        if piece.kind != extents.CHUNK:
            then(piece.data if piece.kind == extents.INLINE else bytes(piece.length))
            return True
        units = self._cache.absent_units(piece)
        if units is None:
            return self._read_cached(piece, then)
        start, stop = units
        if stop - start > MAX_RANGE:
            return False

        def fetched(data: Buffer | None) -> None:
            if data is None:
                then(None)
                return
            view = memoryview(data)
            skip = piece.chunk_offset - start
            then(view[skip : skip + piece.length])
            if self._fetcher.is_local(piece.chunk_id):
                self._cache.add_if_reread(piece.chunk_id, start, view)
            else:
                self._cache.add(piece.chunk_id, start, view)

        return self._fetcher.fetch(piece.chunk_id, start, stop - start, fetched)

    def _read_cached(self, piece: extents.Piece, then: OnPages) -> bool:
        part = self._cache.find(piece)
        if part is None or part.data is None:
            return False
        skip = piece.chunk_offset - part.start
        then(part.data[skip : skip + piece.length])
        return True
