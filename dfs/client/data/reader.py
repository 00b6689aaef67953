"""Reading files: committed extents, overlaid with uncommitted writes, and read-ahead.

In a scan of an aged file, one request fetches up to 256 overwritten pages or 2 MiB, also from a
local chunkserver. A chunkserver of release 0.5 gets a request for each page. A page in a chunk that
is not paged costs its block of 64 KiB.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from dfs.base.codec import Buffer
from dfs.client.data.cache import LARGE, CachedPart, ChunkCache, join
from dfs.client.data.contents import find_extents, scan_extents
from dfs.client.data.handles import FileHandle
from dfs.client.data.openfile import BufferCover, OpenFile
from dfs.client.data.readahead import SLACK, ReadAhead, ReadPattern
from dfs.client.data.writing.change_queue import wait_for_changes
from dfs.client.posix.attributes import get_fields, get_inode
from dfs.client.scheduler.lane import Lane
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError, NotFound
from dfs.volume import extents, items
from dfs.volume.items import extent_key, inode_key
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Missing, Txn

LOOKAHEAD = 32 << 20  # bytes beyond a read whose extents are looked up with it
RANDOM_LOOKAHEAD = 32  # the most extents of those bytes
MAX_CACHED_SIZE = 2 << 30  # all extents of a file are cached if it has at most this many bytes
MAX_CACHED = 1024  # and, judging by the part seen so far, at most this many extents
NO_SEARCH = 16  # so few extents are used without a binary search
SMALL_READ = 128 << 10  # a random read up to this size is fetched by its own task

_offset = attrgetter("offset")
_KnownExtents = tuple[int, int, list[extents.Extent]]  # (start, end, all extents in between)
_START: Final = 0
_END: Final = 1


class FileReader:
    """Reads the files of one session through a chunk cache."""

    def __init__(self, session: Session, cache: ChunkCache, lane: Lane) -> None:
        self._session = session
        self._cache = cache
        self.read_ahead = ReadAhead(cache, lane)

    async def read(
        self, handle: FileHandle, offset: int, length: int, *, hides_appends: bool = False
    ) -> Buffer:
        """Read up to `length` bytes at `offset`. The result is shorter only at the end of the file.

        This does not yield if the view is fresh and the bytes are in memory. `hides_appends` leaves
        out the appended data that is not committed.
        """
        file = handle.file
        # A running truncation is given up after a conflict if its caller has left. A read that
        # showed its result early would then have seen a state that the file never had.
        while file.truncating_to >= 0:
            await wait_for_changes(file)
        if file.buffer and offset + length <= _visible_end(file, hides_appends):
            dirty = file.buffer.overlapping(offset, offset + length)
            if len(dirty) == 1 and dirty[0].start <= offset and dirty[0].end >= offset + length:
                return join(dirty[0].read(offset, length), length)
        pattern = handle.pattern = handle.pattern or ReadPattern()
        ahead = self.read_ahead.plan(pattern, offset, length)
        small = pattern.sequential_reads <= 1 and length <= SMALL_READ
        wanted = length
        if not offset and pattern.sequential_reads == 1 and not pattern.announced:
            # Most files are small and are read whole, which should take one round trip.
            wanted = max(length, self.read_ahead.budget(LARGE))
        size, committed = await self._find_committed(
            file,
            offset,
            offset + length,
            reach=max(offset + wanted, ahead.stop if ahead else 0),
            random_access=not pattern.sequential_reads,
        )
        if file.truncating_to >= 0:  # It has begun during the lookup.
            return await self.read(handle, offset, length, hides_appends=hides_appends)
        # Nothing yields from here to the fetch, so the buffer and the extents are consistent.
        visible_end = _visible_end(file, hides_appends)
        length = min(length, max(size, visible_end) - offset)
        if length <= 0:
            return b""
        dirty_end = min(offset + length, visible_end)
        dirty = file.buffer.overlapping(offset, dirty_end) if dirty_end > offset else []
        if size > wanted and length < SMALL_READ:  # Many programs read only a large file's header.
            wanted = length
        if (ahead or wanted > length) and offset + length < size:
            if not ahead or ahead.start <= pattern.next_read:  # No earlier window has this read.
                self._cache.prefetch_plan(extents.plan_read(committed, offset, wanted))
            if ahead:
                self.read_ahead.start(pattern, ahead, committed)
        plan = extents.plan_read(committed, offset, length)
        fetch = self._fetch_new if self._session.retained_bytes else self.fetch
        try:
            found = await fetch(plan, small=small)
        except FsError as e:
            may_have_moved = self._session.hard or isinstance(e.__cause__, NotFound)
            # The cache misses a rewrite by this session that was committed after its caller left.
            file.cached_extents = None
            if not may_have_moved or file.truncating_to >= 0:
                raise
            # The chunks may have been replaced and collected since the extents were looked up.
            await self._session.refresh(file.ino)
            end = offset + length
            _, now = await self._find_committed(file, offset, end, reach=end, random_access=True)
            if extents.plan_read(now, offset, length) == plan:
                raise
            return await self.read(handle, offset, length, hides_appends=hides_appends)
        if not dirty:
            return join(found, length)
        whole = bytearray(b"".join(found))
        for s in dirty:
            begin = max(s.start, offset)
            end = min(s.end, dirty_end)
            whole[begin - offset : end - offset] = b"".join(s.read(begin, end - begin))
        return whole

    def read_whole_nowait(self, file: OpenFile, limit: int) -> Buffer | None:
        """Return a whole file of up to `limit` bytes if it is clean, inline and in the view."""
        if file.buffer or file.truncating_to >= 0 or not self._session.rights(file.ino).fresh:
            return None
        txn = LocalTxn(self._session.view)
        try:
            size = get_fields(txn, file.ino)[items.F_SIZE]
            if not 0 < size <= limit:
                return None
            if (first := txn.get(items.extent_key(file.ino, 0))) is not None:
                length, is_chunk, content = items.decode_extent(first)[:3]
                if length == size:  # Most small files have one extent, which needs no scan.
                    return None if is_chunk else bytes(content)
            found = scan_extents(txn, file.ino, 0, LOOKAHEAD)
        except Missing, DfsError:  # a normal read fetches the tree node or reports the error
            return None
        file.size = size
        file.cached_extents = (0, LOOKAHEAD, found)
        pieces: list[Buffer] = []
        for piece in extents.plan_read(found, 0, size):
            if piece.kind == extents.CHUNK:
                return None
            pieces.append(piece.data if piece.kind == extents.INLINE else bytes(piece.length))
        return join(pieces, size)

    async def _find_committed(
        self, file: OpenFile, start: int, end: int, *, reach: int, random_access: bool
    ) -> tuple[int, list[extents.Extent]]:
        """Return the committed size, and the extents of a range and of its read-ahead.

        Both are cached in `file` until the file changes. `reach` is the end of the read-ahead.
        """
        if not self._session.rights(file.ino).fresh:
            await self._session.read(lambda txn: txn.get(inode_key(file.ino)))
        known = _cached_extents(file, start, end, reach)
        if known is None:
            look_up = partial(_look_up, file, start, reach, random_access)
            size, found = await self._session.read(look_up)
            _remember(file, size, found, end)
            known = found
        return file.size, _select(known, start, reach)

    def find_committed_nowait(
        self, file: OpenFile, start: int, end: int
    ) -> list[extents.Extent] | None:
        """Return the extents for a random read and set `file.size`, or None if that must wait."""
        if not self._session.rights(file.ino).fresh:
            return None
        known = _cached_extents(file, start, end, end)
        if known is None:
            try:
                size, known = _look_up(file, start, end, True, LocalTxn(self._session.view))
            except Missing, DfsError:  # `read` fetches the tree node or reports the error.
                return None
            _remember(file, size, known, end)
        return _select(known, start, end)

    async def _fetch_new(self, plan: Sequence[extents.Piece], *, small: bool) -> list[memoryview]:
        """`fetch` while chunks are retained.

        After a long partition, a read can overtake the commit that puts its chunk again.
        """
        try:
            return await self.fetch(plan, small=small)
        except FsError as e:
            if not (self._session.hard or isinstance(e.__cause__, NotFound)):
                raise
        await self._session.commit_pending()
        return await self.fetch(plan, small=small)

    async def fetch(
        self, plan: Sequence[extents.Piece], *, small: bool = False
    ) -> list[memoryview]:
        """Return the bytes of a read plan as views, in order. Small pieces share requests."""
        cache = self._cache
        try:
            if len(plan) == 1 and (piece := plan[0]).kind == extents.CHUNK:
                span = piece.chunk_offset, piece.length
                return await cache.read(piece.chunk_id, *span, piece.chunk_length, small=small)
            # All fetches start before the first wait, during which the cache may evict any part.
            parts = {p: cache.find(p) for p in plan if p.kind == extents.CHUNK}
            held: dict[extents.Piece, list[CachedPart]] = {}
            if absent := [p for p, part in parts.items() if part is None]:
                cache.prefetch_plan(absent)
                for p in absent:
                    held[p] = cache.prefetch(p.chunk_id, p.chunk_offset, p.length, p.chunk_length)
            found: list[memoryview] = []
            for piece in plan:
                if piece.kind != extents.CHUNK:
                    found.append(_without_chunk(piece))
                elif (part := parts[piece]) is not None and part.data is not None:
                    start = piece.chunk_offset - part.start
                    found.append(part.data[start : start + piece.length])
                else:
                    awaited = held[piece] if part is None else [part]
                    found += await cache.collect(awaited, piece.chunk_offset, piece.length)
        except DfsError as e:
            raise self._session.unreadable(f"chunk {piece.chunk_id.hex()}", e) from e
        return found


def _cached_extents(file: OpenFile, start: int, end: int, reach: int) -> _KnownExtents | None:
    """Return the file's cached extents if they cover a range and its read-ahead up to `reach`."""
    known = file.cached_extents
    if known is None or file.size < 0 or start < known[_START]:
        return None
    return known if min(reach, max(end, file.size)) <= known[_END] else None


def _remember(file: OpenFile, size: int, known: _KnownExtents, end: int) -> None:
    """Cache the result of a lookup. Its extents are kept if they reach beyond the read's `end`."""
    file.size = size
    file.rewritten = False
    if known[_END] > end:
        file.cached_extents = known


def _select(known: _KnownExtents, start: int, end: int) -> list[extents.Extent]:
    """Return the extents that overlap a range, and perhaps a few more."""
    _, _, found = known
    if len(found) <= NO_SEARCH:
        return found
    first = max(bisect_right(found, start, key=_offset) - 1, 0)
    return found[first : bisect_left(found, end, lo=first, key=_offset)]


def _without_chunk(piece: extents.Piece) -> memoryview:
    """Return the bytes of inline data or of a hole."""
    return memoryview(piece.data if piece.kind == extents.INLINE else bytes(piece.length))


def _visible_end(file: OpenFile, hides_appends: bool) -> int:
    """Return the end of the buffered writes that a read shows."""
    if hides_appends and file.append_start >= 0 and file.cover is not BufferCover.RIGHT:
        return file.place_appended(0)
    return file.buffer.end


def _look_up(
    file: OpenFile, start: int, end: int, random_access: bool, txn: Txn
) -> tuple[int, _KnownExtents]:
    """Return the file's size, the extents of a range, and those that the next reads may need.

    The surplus is limited in extents and not only in bytes, so a lookup costs about the same
    however large and fragmented the file is.
    """
    ino = file.ino
    size = get_inode(txn, ino).size
    known = file.cached_extents
    stop = end + LOOKAHEAD
    if file.rewritten:  # It may change again before the next read, like a database.
        stop = end
    elif known is not None and random_access:
        if (wider := _widen(txn, ino, size, known, start, end)) is not None:
            return size, wider
        stop = end
    elif known is not None and known[_START] <= start < known[_END] < end:
        return size, _advance(txn, ino, known, start, end)
    found, stop = scan_ahead(txn, ino, start, end, stop, RANDOM_LOOKAHEAD)
    return size, (start, stop, found)


def _widen(
    txn: Txn, ino: int, size: int, known: _KnownExtents, start: int, end: int
) -> _KnownExtents | None:
    """Look up four times as much as is `known`, so that a few misses cover the whole file.

    Returns None for a file with many extents, of which a random reader would rarely use any again.
    """
    known_start, known_end, found = known
    width = known_end - known_start
    if size > MAX_CACHED_SIZE or len(found) * size > MAX_CACHED * width:
        return None
    width *= 4
    first = start // width * width
    stop = max(-(-end // width) * width, end + LOOKAHEAD)
    found, stop = scan_ahead(txn, ino, first, first, stop, MAX_CACHED)
    if stop < end:  # This part is more fragmented than the known one.
        first = start
        found, stop = scan_ahead(txn, ino, start, end, end + LOOKAHEAD, RANDOM_LOOKAHEAD)
    return first, stop, found


def _advance(txn: Txn, ino: int, known: _KnownExtents, start: int, end: int) -> _KnownExtents:
    """Move the known range along with a sequential reader, which thus decodes each extent once."""
    first, seam, found = known
    first = max(first, start - SLACK)
    kept = found[max(bisect_right(found, first, key=_offset) - 1, 0) :]
    more, stop = scan_ahead(txn, ino, seam, end, end + LOOKAHEAD, RANDOM_LOOKAHEAD)
    # A rewrite that keeps the contents may have merged extents across the seam meanwhile.
    if more and more[0].offset < seam and (across := more.pop(0)).end > seam:
        kept.append(across.part(seam, across.end))
    return first, stop, kept + more


def scan_ahead(
    txn: Txn, ino: int, start: int, end: int, stop: int, limit: int
) -> tuple[list[extents.Extent], int]:
    """Return the extents of [start, end), up to `limit` more before `stop`, and the end covered."""
    found = find_extents(txn, ino, start, end)
    if stop > end:
        keys = extent_key(ino, end), extent_key(ino, stop)
        more = extents.decode(txn.scan_range(*keys, limit))
        if len(more) == limit:
            stop = more[-1].end
        found += more
    return found, stop
