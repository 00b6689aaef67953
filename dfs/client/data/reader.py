"""Reading files: committed extents, overlaid with uncommitted writes, and read-ahead."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from dfs.base.codec import Buffer
from dfs.client.data.cache import LARGE, CachedPart, ChunkCache, join
from dfs.client.data.contents import find_extents, scan_extents
from dfs.client.data.handles import FileHandle
from dfs.client.data.openfile import OpenFile
from dfs.client.data.readahead import ReadAhead, ReadPattern
from dfs.client.data.writing.change_queue import wait_for_changes
from dfs.client.posix.attributes import get_fields, get_inode
from dfs.client.scheduler.lane import Lane
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.volume import extents, items
from dfs.volume.items import extent_key, inode_key
from dfs.volume.localtxn import LocalTxn
from dfs.volume.view import Missing, Txn

LOOKAHEAD = 32 << 20  # bytes beyond a read whose extents are looked up with it
RANDOM_LOOKAHEAD = 32  # extents beyond a random read that are looked up with it
MAX_CACHED_SIZE = 2 << 30  # all extents of a file are cached if it has at most this many bytes
MAX_CACHED = 1024  # and, judging by the part seen so far, at most this many extents
NO_SEARCH = 16  # so few extents are used without a binary search
SMALL_READ = 128 << 10  # a random read up to this size may bypass the cache

_offset = attrgetter("offset")
# Positions in `OpenFile.cached_extents`.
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
            reach=ahead.stop if ahead else offset + wanted,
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
            self._cache.prefetch_plan(extents.plan_read(committed, offset, wanted))
            if ahead:
                self.read_ahead.start(pattern, ahead, committed)
        plan = extents.plan_read(committed, offset, length)
        try:
            found = await self.fetch(plan, small=small)
        except FsError:
            if not self._session.hard or file.truncating_to >= 0:
                raise
            # During a long wait, another client may have replaced the chunks, which were collected.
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
        except (Missing, DfsError):  # a normal read fetches the tree node or reports the error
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
        cached = file.cached_extents
        if (
            cached is None
            or file.size < 0
            or start < cached[_START]
            or min(reach, max(end, file.size)) > cached[_END]
        ):
            ino = file.ino
            if file.rewritten:  # it may change again before the next read, like a database
                file.rewritten = False
                first = start
                stop = reach
                limit = MAX_CACHED
            else:
                first, stop, limit = self._choose_lookup(
                    file, start, end, random_access=random_access
                )

            def op(txn: Txn) -> tuple[int, list[extents.Extent], int]:
                size = get_inode(txn, ino).size
                if not limit:
                    return size, scan_extents(txn, ino, first, stop), stop
                return size, *scan_ahead(txn, ino, first, end, stop, limit)

            file.size, found, stop = await self._session.read(op)
            if stop == end:
                return file.size, found
            file.cached_extents = cached = (first, stop, found)
        _, _, found = cached
        if len(found) <= NO_SEARCH:
            return file.size, found
        i = max(bisect_right(found, start, key=_offset) - 1, 0)
        j = bisect_left(found, reach, lo=i, key=_offset)
        return file.size, found[i:j]

    def _choose_lookup(
        self, file: OpenFile, start: int, end: int, *, random_access: bool
    ) -> tuple[int, int, int]:
        """Return (start, end, limit) for the next lookup of extents; a limit of 0 means all.

        In a file with few extents, each cache miss makes the range four times wider, until it
        covers the file. In a file with many, a random reader gets only what it asks for, because it
        would rarely use the rest.
        """
        cached = file.cached_extents
        if cached is None:
            return start, end + LOOKAHEAD, RANDOM_LOOKAHEAD if random_access else 0
        cached_start, cached_end, found = cached
        width = cached_end - cached_start
        # This extrapolates from the extents in the cached range to the whole file.
        has_many_extents = len(found) * file.size > MAX_CACHED * width
        if not 0 <= file.size <= MAX_CACHED_SIZE or has_many_extents:
            if random_access:
                return start, end, RANDOM_LOOKAHEAD
            return start, end + LOOKAHEAD, 0
        width *= 4
        aligned_start = start // width * width
        aligned_end = -(-end // width) * width  # rounded up
        limit = MAX_CACHED if random_access else 0
        return aligned_start, max(aligned_end, end + LOOKAHEAD), limit

    async def fetch(
        self, plan: Sequence[extents.Piece], *, small: bool = False
    ) -> list[memoryview]:
        """Return the bytes of a read plan as views, in order."""
        cache = self._cache
        held: dict[int, list[CachedPart]] = {}  # by position in the plan
        if len(plan) > 1:
            # All fetches start before the first wait, during which the cache may evict any part.
            cache.prefetch_plan(plan)
            held = {
                i: cache.prefetch(p.chunk_id, p.chunk_offset, p.length, p.chunk_length)
                for i, p in enumerate(plan)
                if p.kind == extents.CHUNK
            }
        found: list[memoryview] = []
        for i, piece in enumerate(plan):
            if piece.kind == extents.CHUNK:
                span = piece.chunk_offset, piece.length
                try:
                    if held:
                        found += await cache.collect(held[i], *span)
                    else:
                        found += await cache.read(
                            piece.chunk_id, *span, piece.chunk_length, small=small
                        )
                except DfsError as e:
                    what = f"chunk {piece.chunk_id.hex()}"
                    raise self._session.unreadable(what, e) from e
            elif piece.kind == extents.INLINE:
                found.append(memoryview(piece.data))
            else:
                found.append(memoryview(bytes(piece.length)))
        return found


def _visible_end(file: OpenFile, hides_appends: bool) -> int:
    """Return the end of the buffered writes that a read shows."""
    if hides_appends and file.append_start >= 0:
        return file.place_appended(0)
    return file.buffer.end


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
