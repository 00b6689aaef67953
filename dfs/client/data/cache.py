"""A bounded cache of verified parts of chunks.

Chunks are immutable, so the cache needs no invalidation. It fetches the *units* that are wanted and
absent, which are the pages of a paged chunk and the blocks of any other. A *part* is a series of
units that were fetched together, within one aligned MiB of a chunk. Concurrent readers of a part
share one fetch, which runs in a background task so that it survives the reader that started it.

The overhead of a request exceeds the cost of a part's bytes. Adjacent parts are therefore fetched
at once, and the short ranges of a read plan share their requests. An aged window of a file thus
costs one range of its original chunk, and one batch with the pages that were overwritten since.
"""

from bisect import bisect_right, insort
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Protocol, TypedDict

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.codec import Buffer
from dfs.chunks.format import PAGE, read_unit
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.hard.outages import OUTAGE_ERRORS
from dfs.client.scheduler.demand import Demand, Urgency, current_demand
from dfs.client.scheduler.ranges import ChunkRange, batched_reads_of
from dfs.errors import DfsError
from dfs.volume import extents
from dfs.wire.methods.chunk_rpc import DAMAGED

LARGE, SMALL = 1 << 20, 64 << 10  # bytes of the largest part, and of a block
MAX_FETCH_PARTS = 4  # the most parts in one fetch
MAX_BATCHED = 256 << 10  # bytes of the longest range that shares a request
MIN_BATCH = 4  # ranges; fewer are read singly, which can bypass a local server
BUDGET = 64 << 20
REREAD_WINDOW = 2 << 20  # bytes of the latest units that `add_if_reread` remembers

Key = tuple[bytes, int]  # (chunk ID, number of a MiB)
Pieces = list[memoryview]

_end_of = attrgetter("end")
_place_of = attrgetter("chunk_id", "chunk_offset")


class ChunkSource(Protocol):
    """The method of `dfs.client.chunks.client.ChunkClient` that the cache uses."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return verified bytes of a chunk."""


class PartPins:
    """Counts the pins of a part. Their holders lack the part itself, so an eviction frees it."""

    __slots__ = ("count", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.count = 0


class CachedPart:
    """The bytes [start, end) of a chunk. Its fetch ends with `data` or an `error`."""

    __slots__ = ("chunk_id", "data", "demand", "done", "end", "error", "pins", "start")

    def __init__(self, chunk_id: bytes, start: int, end: int) -> None:
        self.chunk_id = chunk_id
        self.start = start
        self.end = end
        self.pins = PartPins(end - start)
        self.demand = current_demand()  # of its fetch
        self.done: trio.Event | None = None  # created by the first reader that has to wait
        self.data: memoryview | None = None
        self.error: DfsError | None = None


class ChunkCacheStatistics(TypedDict):
    """The result of `ChunkCache.statistics`."""

    parts: int
    used: int
    budget: int
    hits: int
    misses: int
    fetching: int


class ChunkCache:
    """An LRU cache of chunk parts that holds up to `budget` bytes."""

    def __init__(self, chunks: ChunkSource, tasks: BackgroundTasks, budget: int = BUDGET) -> None:
        self._chunks = chunks
        self._tasks = tasks
        self.budget = budget
        self.allowance = MemoryAllowance()
        self._parts: dict[CachedPart, None] = {}  # those with data, the least recently used first
        self._by_place: dict[Key, list[CachedPart]] = {}  # also those being fetched, by offset
        self._read_once: OrderedDict[tuple[bytes, int], int] = OrderedDict()  # sizes, by start
        self._read_once_bytes = 0
        self._fetching = 0  # parts
        self.used = 0
        self.pinned = 0  # bytes, including those being fetched
        self._hits = 0
        self._misses = 0

    def statistics(self) -> ChunkCacheStatistics:
        """Return counters for metrics and tests."""
        return {
            "parts": len(self._parts),
            "used": self.used,
            "budget": self.budget,
            "hits": self._hits,
            "misses": self._misses,
            "fetching": self._fetching,
        }

    def find(self, piece: extents.Piece) -> CachedPart | None:
        """Return the one part that has a whole piece, or that is being fetched for it, if any."""
        offset = piece.chunk_offset
        part = self._first_from(piece.chunk_id, offset)
        if part is None or offset < part.start or part.end < offset + piece.length:
            return None
        if part.data is not None:
            self._hits += 1
            self._parts[part] = self._parts.pop(part)
        return part

    def absent_units(self, piece: extents.Piece) -> tuple[int, int] | None:
        """Return the start and the end of a piece's units, if they can become one new part."""
        offset = piece.chunk_offset
        unit = read_unit(piece.chunk_id)
        start, stop = _rounded(unit, offset, offset + piece.length, piece.chunk_length)
        return (start, stop) if self._is_vacant(piece.chunk_id, start, stop) else None

    def add(self, chunk_id: bytes, start: int, units: memoryview) -> None:
        """Keep units that the caller has fetched, unless another reader was faster."""
        self._misses += 1
        stop = start + len(units)
        if self._is_vacant(chunk_id, start, stop):
            self._fill(self._begin(chunk_id, start, stop), units)

    def add_if_reread(self, chunk_id: bytes, start: int, units: memoryview) -> None:
        """`add` units of a local disk at their second read, because the kernel caches them too."""
        if (chunk_id, start) in self._read_once:
            self.add(chunk_id, start, units)
            return
        self._misses += 1
        self._read_once[chunk_id, start] = len(units)
        self._read_once_bytes += len(units)
        while self._read_once_bytes > REREAD_WINDOW:
            _, size = self._read_once.popitem(last=False)
            self._read_once_bytes -= size

    async def read(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int, *, small: bool = False
    ) -> Pieces:
        """Return a range of a chunk as a list of views. Does not yield if all of it is cached.

        `small`: the read is short and random. Raises the `DfsError` of a failed fetch.
        """
        end = offset + length
        unit = read_unit(chunk_id)
        start, stop = _rounded(unit, offset, end, chunk_length)
        # Readers rarely want the same pages at the same time, so a shared task does not pay.
        if small and unit == PAGE and self._is_vacant(chunk_id, start, stop):
            data = memoryview(await self._chunks.read(chunk_id, start, stop - start))
            self.add(chunk_id, start, data)
            return [data[offset - start : end - start]]
        parts = self._prefetch_units(chunk_id, start, stop)
        return await self.collect(parts, offset, length)

    async def collect(self, parts: Iterable[CachedPart], offset: int, length: int) -> Pieces:
        """Like `read`, from the result of `prefetch`, which stays valid after an eviction."""
        end = offset + length
        pieces: Pieces = []
        for part in parts:
            if part.data is None and part.error is None:
                self._misses += 1
                if part.demand is not None:
                    _hurry(part.demand)
                if part.done is None:
                    part.done = trio.Event()
                await part.done.wait()
            else:
                self._hits += 1
            if part.error is not None:
                pieces.append(await self._read_within(part, part.error, offset, end))
            elif part.data is not None:
                pieces.append(part.data[max(0, offset - part.start) : end - part.start])
        return pieces

    async def _read_within(
        self, part: CachedPart, error: DfsError, offset: int, end: int
    ) -> memoryview:
        """Read only the wanted bytes of a failed part, since its damage may be beside them."""
        start = max(offset, part.start)
        stop = min(end, part.end)
        units = _rounded(read_unit(part.chunk_id), start, stop, part.end)
        if DAMAGED not in error.details or units == (part.start, part.end):
            raise error
        return memoryview(await self._chunks.read(part.chunk_id, start, stop - start))

    def prefetch(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int
    ) -> list[CachedPart]:
        """Return the parts of a range in order, and start fetching the absent ones."""
        start, stop = _rounded(read_unit(chunk_id), offset, offset + length, chunk_length)
        return self._prefetch_units(chunk_id, start, stop)

    def _prefetch_units(self, chunk_id: bytes, start: int, stop: int) -> list[CachedPart]:
        fetches: list[list[CachedPart]] = []
        parts = self._claim(chunk_id, start, stop, fetches)
        for adjacent in fetches:
            self._tasks.start_soon(self._fetch, adjacent)
        return parts

    def prefetch_plan(self, plan: Iterable[extents.Piece]) -> list[CachedPart]:
        """`prefetch` a read plan with few requests."""
        fetches: list[list[CachedPart]] = []
        parts: list[CachedPart] = []
        for first, end in _runs(plan):
            unit = read_unit(first.chunk_id)
            start, stop = _rounded(unit, first.chunk_offset, end, first.chunk_length)
            parts += self._claim(first.chunk_id, start, stop, fetches)
        short: dict[ChunkRange, list[CachedPart]] = {}
        for adjacent in fetches:
            start = adjacent[0].start
            if (length := adjacent[-1].end - start) <= MAX_BATCHED:
                short[adjacent[0].chunk_id, start, length] = adjacent
            else:
                self._tasks.start_soon(self._fetch, adjacent)
        if len(short) >= MIN_BATCH:
            self._tasks.start_soon(self._fetch_batch, short)
        else:
            for adjacent in short.values():
                self._tasks.start_soon(self._fetch, adjacent)
        return parts

    def _claim(
        self, chunk_id: bytes, at: int, end: int, fetches: list[list[CachedPart]]
    ) -> list[CachedPart]:
        """Return the parts of whole units in order, and add the new ones to `fetches`."""
        found: list[CachedPart] = []
        adjacent: list[CachedPart] = []
        while at < end:
            part = self._first_from(chunk_id, at)
            if part is None or part.start > at:
                gap_end = (at // LARGE + 1) * LARGE if part is None else part.start
                part = self._begin(chunk_id, at, min(end, gap_end))
                if not adjacent or adjacent[-1].end < at or len(adjacent) == MAX_FETCH_PARTS:
                    adjacent = []
                    fetches.append(adjacent)
                adjacent.append(part)
            elif part.data is not None:
                self._parts[part] = self._parts.pop(part)
            found.append(part)
            at = part.end
        return found

    def pin(self, parts: Iterable[CachedPart]) -> list[PartPins]:
        """Keep these parts until `unpin`, as long as any others can be evicted instead."""
        taken = [part.pins for part in parts]
        for pins in taken:
            if not pins.count:
                self.pinned += pins.size
            pins.count += 1
        return taken

    def unpin(self, taken: Iterable[PartPins]) -> None:
        """Release a result of `pin`."""
        for pins in taken:
            pins.count -= 1
            if not pins.count:
                self.pinned -= pins.size

    def _first_from(self, chunk_id: bytes, offset: int) -> CachedPart | None:
        """Return the part that has this offset, or else the next one in the same MiB."""
        parts = self._by_place.get((chunk_id, offset // LARGE))
        if parts is None or parts[-1].end <= offset:
            return None
        return parts[bisect_right(parts, offset, key=_end_of)]

    def _is_vacant(self, chunk_id: bytes, start: int, end: int) -> bool:
        """Whether a range can become one new part."""
        part = self._first_from(chunk_id, start)
        return end <= ((start // LARGE + 1) * LARGE if part is None else part.start)

    def _begin(self, chunk_id: bytes, start: int, end: int) -> CachedPart:
        part = CachedPart(chunk_id, start, end)
        insort(self._by_place.setdefault((chunk_id, start // LARGE), []), part, key=_end_of)
        self._fetching += 1
        return part

    async def _fetch(self, adjacent: list[CachedPart]) -> None:
        start = adjacent[0].start
        try:
            data = await self._chunks.read(adjacent[0].chunk_id, start, adjacent[-1].end - start)
        except DfsError as e:
            self._finish(adjacent, e)
        except BaseException:  # Waiting readers must fail, and not continue without data.
            self._fail(adjacent, DfsError("the client has shut down"))
            raise
        else:
            self._finish(adjacent, data)

    async def _fetch_batch(self, unfinished: dict[ChunkRange, list[CachedPart]]) -> None:
        def deliver(wanted: ChunkRange, result: Buffer | DfsError) -> None:
            self._finish(unfinished.pop(wanted), result)

        try:
            await batched_reads_of(self._chunks)([*unfinished], deliver)
        finally:
            for adjacent in unfinished.values():
                self._fail(adjacent, DfsError("the client has shut down"))

    def _finish(self, adjacent: list[CachedPart], result: Buffer | DfsError) -> None:
        if not isinstance(result, DfsError):
            start = adjacent[0].start
            for part in adjacent:
                self._fill(part, memoryview(result)[part.start - start : part.end - start])
        elif len(adjacent) == 1 or isinstance(result, OUTAGE_ERRORS):
            self._fail(adjacent, result)
        else:  # The parts may still be readable one by one.
            for part in adjacent:
                self._tasks.start_soon(self._fetch, [part])

    def _fail(self, parts: list[CachedPart], error: DfsError) -> None:
        for part in parts:
            part.error = error
            if part.done is not None:
                part.done.set()
            self._fetching -= 1
            self._forget(part)

    def _fill(self, part: CachedPart, data: memoryview) -> None:
        part.data = data
        if part.done is not None:
            part.done.set()
        self._fetching -= 1
        self._parts[part] = None
        self.used += part.end - part.start
        if not self.allowance.allows(self.used) or self.used > self.budget:
            limit = min(self.budget, self.allowance.limit)
            self.shrink(limit - (limit >> 3), keep=part)

    def _forget(self, part: CachedPart) -> None:
        key = (part.chunk_id, part.start // LARGE)
        self._by_place[key].remove(part)
        if not self._by_place[key]:
            del self._by_place[key]

    def shrink(self, size: int, keep: CachedPart | None = None) -> None:
        """Evict the least recently used parts, pinned ones last, until `size` bytes are left."""
        for part in sorted(self._parts, key=attrgetter("pins.count")):
            if self.used <= size:
                return
            if part is not keep:
                self.used -= part.end - part.start
                del self._parts[part]
                self._forget(part)


def _hurry(fetch: Demand) -> None:
    """Promote a background fetch if the running task, which waits for it, serves a program."""
    if fetch.urgency is Urgency.BACKGROUND and current_demand() is None:
        fetch.promote()


def _rounded(unit: int, start: int, end: int, chunk_length: int) -> tuple[int, int]:
    """Widen a range of a chunk to whole units."""
    return start - start % unit, min(end + -end % unit, chunk_length)


def _runs(plan: Iterable[extents.Piece]) -> Iterator[tuple[extents.Piece, int]]:
    """Yield the first piece and the end of each range of a chunk that is best fetched whole."""
    pieces = sorted([p for p in plan if p.kind == extents.CHUNK], key=_place_of)
    if not pieces:
        return
    first = last = pieces[0]
    end = first.chunk_offset
    for piece in pieces:
        if piece.chunk_id != last.chunk_id or not _continues(last, end, piece):
            yield first, end
            first = piece
            end = 0
        last = piece
        end = max(end, piece.chunk_offset + piece.length)
    yield first, end


def _continues(last: extents.Piece, end: int, piece: extents.Piece) -> bool:
    """Whether a piece belongs to the range of its chunk that has `last` and reaches to `end`.

    The remnants of an overwritten extent lie as far apart in their chunk as in the file. Only their
    gaps are bridged, because any other gap may hold data that no reader of this place wants. A
    long range is fetched in whole blocks, so a shorter gap costs less than another range would.
    """
    are_remnants = piece.offset - last.offset == piece.chunk_offset - last.chunk_offset
    if are_remnants and piece.chunk_offset - end < SMALL:
        return True
    unit = read_unit(piece.chunk_id)
    return piece.chunk_offset < end + -end % unit + unit  # No whole unit lies between them.


def join(pieces: Iterable[Buffer], length: int) -> Buffer:
    """Join pieces into one buffer of `length` bytes. A single piece is not copied."""
    found = list(pieces)
    if len(found) == 1 and len(found[0]) == length:
        return found[0]
    return b"".join(found)
