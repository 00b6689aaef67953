"""A bounded cache of verified parts of chunks.

Chunks are immutable, so the cache needs no invalidation. It fetches exactly the 64 KiB blocks that
are wanted and absent. A *part* is a series of blocks that were fetched together, within one aligned
MiB of a chunk. Concurrent readers of a part share one fetch, which runs in a background task so
that it survives the reader that started it. Adjacent parts are fetched at once, because the
overhead of a fetch exceeds the cost of a part's bytes.
"""

from bisect import insort
from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import Protocol, TypedDict

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.codec import Buffer
from dfs.client.data.tasks import BackgroundTasks
from dfs.client.hard.outages import OUTAGE_ERRORS
from dfs.client.scheduler.demand import Demand, Urgency, current_demand
from dfs.errors import DfsError
from dfs.volume import extents

LARGE, SMALL = 1 << 20, 64 << 10  # bytes of the largest part, and of a block
MAX_FETCH_PARTS = 4  # the most parts in one fetch
READ_ONCE = 32  # blocks that are remembered as read but not cached
BUDGET = 64 << 20

Key = tuple[bytes, int]  # (chunk ID, number of a MiB or of a block)
Pieces = list[memoryview]

_start_of = attrgetter("start")
_place_of = attrgetter("chunk_id", "chunk_offset")


class ChunkSource(Protocol):
    """The methods of `dfs.client.chunks.client.ChunkClient` that the cache uses."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return verified bytes of a chunk."""

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Return verified bytes if that needs no wait, otherwise None."""


class PartPins:
    """Counts the pins of a part. Their holders lack the part itself, so an eviction frees it."""

    __slots__ = ("count", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.count = 0


class CachedPart:
    """The bytes [start, end) of a chunk. Once `done` is set, it has `data` or an `error`."""

    __slots__ = ("chunk_id", "data", "demand", "done", "end", "error", "pins", "start")

    def __init__(self, chunk_id: bytes, start: int, end: int) -> None:
        self.chunk_id = chunk_id
        self.start = start
        self.end = end
        self.pins = PartPins(end - start)
        self.demand = current_demand()  # of its fetch
        self.done = trio.Event()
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
        self._read_once: deque[Key] = deque(maxlen=READ_ONCE)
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

    async def read(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int, *, small: bool = False
    ) -> Pieces:
        """Return a range of a chunk as a list of views. Does not yield if all of it is cached.

        `small`: the read is short and random. Raises the `DfsError` of a failed fetch.
        """
        end = offset + length
        if small and (direct := self._read_nowait(chunk_id, offset, end, chunk_length)):
            return direct
        parts = self.prefetch(chunk_id, offset, length, chunk_length)
        return await self.collect(parts, offset, length)

    async def collect(self, parts: Iterable[CachedPart], offset: int, length: int) -> Pieces:
        """Like `read`, from the result of `prefetch`, which stays valid after an eviction."""
        end = offset + length
        pieces: Pieces = []
        for part in parts:
            if part.data is None:
                self._misses += 1
                if part.demand is not None:
                    _hurry(part.demand)
                await part.done.wait()
            else:
                self._hits += 1
            if part.error is not None:
                raise part.error
            if part.data is not None:
                pieces.append(part.data[max(0, offset - part.start) : end - part.start])
        return pieces

    def prefetch(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int
    ) -> list[CachedPart]:
        """Return the parts of a range in order, and start fetching the absent ones."""
        at = offset - offset % SMALL
        end = min(-(-(offset + length) // SMALL) * SMALL, chunk_length)
        found: list[CachedPart] = []
        fetches: list[list[CachedPart]] = []
        while at < end:
            part = self._first_from(chunk_id, at)
            if part is None or part.start > at:
                gap_end = (at // LARGE + 1) * LARGE if part is None else part.start
                part = self._begin(chunk_id, at, min(end, gap_end))
                if not fetches or fetches[-1][-1].end < at or len(fetches[-1]) == MAX_FETCH_PARTS:
                    fetches.append([])
                fetches[-1].append(part)
            elif part.data is not None:
                self._parts[part] = self._parts.pop(part)
            found.append(part)
            at = part.end
        for adjacent in fetches:
            self._tasks.start_soon(self._fetch, adjacent)
        return found

    def prefetch_plan(self, plan: Iterable[extents.Piece]) -> list[CachedPart]:
        """`prefetch` a read plan. Pieces in adjacent blocks of a chunk share a fetch."""
        joined: list[extents.Piece] = []
        for piece in sorted([p for p in plan if p.kind == extents.CHUNK], key=_place_of):
            if joined and _adjoins(last := joined[-1], piece):
                length = piece.chunk_offset + piece.length - last.chunk_offset
                joined[-1] = last._replace(length=max(length, last.length))
            else:
                joined.append(piece)
        parts: list[CachedPart] = []
        for piece in joined:
            parts += self.prefetch(
                piece.chunk_id, piece.chunk_offset, piece.length, piece.chunk_length
            )
        return parts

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
        for part in self._by_place.get((chunk_id, offset // LARGE), ()):
            if part.end > offset:
                return part
        return None

    def _read_nowait(self, chunk_id: bytes, offset: int, end: int, chunk_length: int) -> Pieces:
        """Read absent blocks directly if that needs no wait, which is cheaper than starting a task.

        Such a block is cached only when it is read again soon. A random reader rarely returns to a
        block, and filling new memory for each one costs more than reading some of them twice.
        """
        pieces: Pieces = []
        for at in range(offset - offset % SMALL, end, SMALL):
            part = self._first_from(chunk_id, at)
            if part is not None and part.start <= at:
                if part.data is None:
                    return []
                self._parts[part] = self._parts.pop(part)
                block = part.data[at - part.start : at - part.start + SMALL]
            else:
                data = self._chunks.read_nowait(chunk_id, at, min(SMALL, chunk_length - at))
                if data is None:
                    return []
                block = memoryview(data)
                if (key := (chunk_id, at // SMALL)) in self._read_once:
                    self._fill(self._begin(chunk_id, at, at + len(block)), block)
                else:
                    self._read_once.append(key)
            pieces.append(block[max(0, offset - at) : end - at])
        self._hits += 1
        return pieces

    def _begin(self, chunk_id: bytes, start: int, end: int) -> CachedPart:
        part = CachedPart(chunk_id, start, end)
        insort(self._by_place.setdefault((chunk_id, start // LARGE), []), part, key=_start_of)
        self._fetching += 1
        return part

    async def _fetch(self, adjacent: list[CachedPart]) -> None:
        start = adjacent[0].start
        try:
            data = await self._chunks.read(adjacent[0].chunk_id, start, adjacent[-1].end - start)
        except DfsError as e:
            if len(adjacent) == 1 or isinstance(e, OUTAGE_ERRORS):
                self._fail(adjacent, e)
            else:  # The parts may still be readable one by one.
                for part in adjacent:
                    self._tasks.start_soon(self._fetch, [part])
        except BaseException:  # Waiting readers must fail, and not continue without data.
            self._fail(adjacent, DfsError("the client has shut down"))
            raise
        else:
            for part in adjacent:
                self._fill(part, memoryview(data)[part.start - start : part.end - start])

    def _fail(self, parts: list[CachedPart], error: DfsError) -> None:
        for part in parts:
            part.error = error
            part.done.set()
            self._fetching -= 1
            self._forget(part)

    def _fill(self, part: CachedPart, data: memoryview) -> None:
        part.data = data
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


def _adjoins(first: extents.Piece, second: extents.Piece) -> bool:
    """Whether two pieces are in one chunk, with no whole block between them."""
    next_block = -(-(first.chunk_offset + first.length) // SMALL) * SMALL
    return first.chunk_id == second.chunk_id and second.chunk_offset < next_block + SMALL


def join(pieces: Iterable[Buffer], length: int) -> Buffer:
    """Join pieces into one buffer of `length` bytes. A single piece is not copied."""
    found = list(pieces)
    if len(found) == 1 and len(found[0]) == length:
        return found[0]
    return b"".join(found)
