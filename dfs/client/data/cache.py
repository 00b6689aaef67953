"""A bounded cache of verified parts of chunks.

Chunks are immutable, so the cache needs no invalidation. A part is 1 MiB for sequential readers, or
one 64 KiB block for small random reads and short extents. Concurrent readers of a part share one
fetch, which runs in a background task so that it survives the reader that started it. Read-ahead
fetches adjacent parts at once, because the overhead of a fetch exceeds the cost of a part's bytes.
"""

from collections import deque
from collections.abc import Iterable
from typing import Protocol, TypedDict

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.codec import Buffer
from dfs.client.data.tasks import BackgroundTasks
from dfs.errors import DfsError

LARGE, SMALL = 1 << 20, 64 << 10  # bytes of a part
MAX_FETCH_PARTS = 4  # the most parts in one read-ahead fetch
READ_ONCE = 32  # blocks that are remembered as read but not cached
BUDGET = 64 << 20

Key = tuple[bytes, int, int]  # (chunk id, part size, part number)
Pieces = list[memoryview]


class ChunkSource(Protocol):
    """The methods of `dfs.client.chunks.client.ChunkClient` that the cache uses."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return verified bytes of a chunk."""

    def read_nowait(self, chunk_id: bytes, offset: int, length: int) -> Buffer | None:
        """Return verified bytes if that needs no wait, otherwise None."""


class _Fetch:
    __slots__ = ("data", "done", "error")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.data: memoryview | None = None
        self.error: DfsError | None = None


def _shutdown_error() -> DfsError:
    return DfsError("the client has shut down")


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
        self._parts: dict[Key, memoryview] = {}
        self._fetches: dict[Key, _Fetch] = {}
        self._read_once: deque[Key] = deque(maxlen=READ_ONCE)
        self._fetching = 0  # bytes
        self.used = 0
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
            "fetching": len(self._fetches),
        }

    async def read(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int, *, small: bool = False
    ) -> Pieces:
        """Return a range of a chunk as a list of views. Does not yield if all of it is cached.

        `small`: fetch 64 KiB blocks instead of 1 MiB. Raises the `DfsError` of a failed fetch.
        """
        pieces: Pieces = []
        end = offset + length
        waiting: list[tuple[int, int, int, _Fetch]] = []
        while offset < end:
            key, data = self._find(chunk_id, offset, small)
            if data is None and small and key[1] == SMALL and key not in self._fetches:
                data = self._read_nowait(key, chunk_length)
            begin = offset - key[1] * key[2]
            count = min(end - offset, key[1] - begin)
            if data is not None:
                self._hits += 1
                pieces.append(data[begin : begin + count])
            else:
                self._misses += 1
                fetch = self._fetches.get(key) or self._start(key, chunk_length)
                waiting.append((len(pieces), begin, count, fetch))
                pieces.append(memoryview(b""))
            offset += count
        for index, begin, count, fetch in waiting:  # all fetches have been started
            await fetch.done.wait()
            if fetch.error is not None:
                raise fetch.error
            if fetch.data is not None:
                pieces[index] = fetch.data[begin : begin + count]
        return pieces

    def fit_window(self, window: int) -> int:
        """Reduce a read-ahead window so that its parts stay cached until they are read."""
        if self.allowance.allows(3 * window):
            return window
        return max(SMALL, self.allowance.limit // 3)

    def prefetch(
        self, chunk_id: bytes, offset: int, length: int, chunk_length: int, *, small: bool = False
    ) -> None:
        """Start fetching the parts of a range that are neither cached nor being fetched."""
        if not self.allowance.allows(self._fetching):
            return
        run: list[Key] = []
        size = SMALL if small else LARGE
        for number in range(offset // size, -(-(offset + length) // size)):
            key = (chunk_id, size, number)
            absent = not self._has(key) and not (
                small and self._has((chunk_id, LARGE, number * SMALL // LARGE))
            )
            if absent:
                run.append(key)
            if run and (not absent or len(run) == MAX_FETCH_PARTS):
                self._start_adjacent(run, chunk_length)
                run = []
        if run:
            self._start_adjacent(run, chunk_length)

    def _has(self, key: Key) -> bool:
        return key in self._parts or key in self._fetches

    def _find(self, chunk_id: bytes, offset: int, small: bool) -> tuple[Key, memoryview | None]:
        parts = self._parts
        key = (chunk_id, LARGE, offset // LARGE)
        data = parts.pop(key, None)
        if data is None and key not in self._fetches:
            block = (chunk_id, SMALL, offset // SMALL)
            if small or self._has(block):
                key = block
                data = parts.pop(block, None)
        if data is not None:
            parts[key] = data  # most recently used is last
        return key, data

    def _read_nowait(self, key: Key, chunk_length: int) -> memoryview | None:
        """Read a block directly if that needs no wait, which is cheaper than starting a task.

        Such a block is cached only when it is read again soon. A random reader rarely returns to a
        block, and filling new memory for each one costs more than reading some of them twice.
        """
        chunk_id, size, number = key
        offset = size * number
        data = self._chunks.read_nowait(chunk_id, offset, min(size, chunk_length - offset))
        if data is None:
            return None
        view = memoryview(data)
        if key in self._read_once:
            self._add(key, view)
        else:
            self._read_once.append(key)
        return view

    def _begin(self, key: Key) -> _Fetch:
        fetch = self._fetches[key] = _Fetch()
        self._fetching += key[1]
        return fetch

    def _end(self, key: Key) -> _Fetch:
        self._fetching -= key[1]
        return self._fetches.pop(key)

    def _start(self, key: Key, chunk_length: int) -> _Fetch:
        fetch = self._begin(key)
        self._tasks.start_soon(self._fetch_one, key, chunk_length, fetch)
        return fetch

    def _start_adjacent(self, run: list[Key], chunk_length: int) -> None:
        if len(run) == 1:
            self._start(run[0], chunk_length)
            return
        for key in run:
            self._begin(key)
        self._tasks.start_soon(self._fetch_adjacent, run, chunk_length)

    async def _fetch_adjacent(self, run: list[Key], chunk_length: int) -> None:
        chunk_id, size, first = run[0]
        offset = size * first
        length = min(size * len(run), chunk_length - offset)
        try:
            data = memoryview(await self._chunks.read(chunk_id, offset, length))
        except DfsError:  # the parts may still be readable one by one
            for key in run:
                self._tasks.start_soon(self._fetch_one, key, chunk_length, self._fetches[key])
            return
        except BaseException:  # shutdown: waiting readers must fail, not continue without data
            for key in run:
                fetch = self._end(key)
                fetch.error = _shutdown_error()
                fetch.done.set()
            raise
        for at, key in enumerate(run):
            fetch = self._end(key)
            fetch.data = data[at * size : (at + 1) * size]
            self._add(key, fetch.data)
            fetch.done.set()

    async def _fetch_one(self, key: Key, chunk_length: int, fetch: _Fetch) -> None:
        chunk_id, size, number = key
        offset = size * number
        try:
            data = await self._chunks.read(chunk_id, offset, min(size, chunk_length - offset))
            fetch.data = memoryview(data)
            self._add(key, fetch.data)
        except DfsError as e:
            fetch.error = e
        except BaseException:
            fetch.error = _shutdown_error()
            raise
        finally:
            self._end(key)
            fetch.done.set()

    def _add(self, key: Key, data: memoryview) -> None:
        self._parts[key] = data
        self.used += len(data)
        if not self.allowance.allows(self.used) or self.used > self.budget:
            limit = min(self.budget, self.allowance.limit)
            self.shrink(limit - (limit >> 3), keep=key)

    def shrink(self, size: int, keep: Key | None = None) -> None:
        """Evict the least recently used parts until `size` bytes are left, or `keep` is next."""
        victims = []
        for old, part in self._parts.items():
            if self.used <= size or old == keep:
                break
            self.used -= len(part)
            victims.append(old)
        for old in victims:
            del self._parts[old]


def join(pieces: Iterable[Buffer], length: int) -> Buffer:
    """Join pieces into one buffer of `length` bytes. A single piece is not copied."""
    found = list(pieces)
    if len(found) == 1 and len(found[0]) == length:
        return found[0]
    return b"".join(found)
