"""Reading chunks through the disk cache, such that a bad cache disk never fails a read.

The event loop never touches the disk. Lookups run on threads that are abandoned after a timeout.
One task writes what was fetched, and data is left uncached when that task falls behind.
"""

import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from itertools import starmap
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.chunks.format import Buffer
from dfs.client.diskcache.blocks import CacheFormat
from dfs.client.diskcache.directory import CacheDirectory
from dfs.client.scheduler.ranges import ChunkRange, Deliver, ReadRanges
from dfs.errors import ConfigError, Corrupt, DfsError

log = logging.getLogger(__name__)

READERS = 8  # threads
LOOKUP_RANGES = 32  # of one lookup
TIMEOUT = 3.0  # seconds for a lookup, and for the last writes at shutdown
BYPASS = 30.0  # seconds without lookups after a timeout
BACKLOG = 32 << 20  # bytes that wait to be written
RETRY_DELAY = 1.0  # seconds without writes after one has failed
SPACE_INTERVAL = 5.0  # seconds between checks of the free space
WARN_EVERY = 600.0  # seconds

Fetch = Callable[[bytes, int, int], Awaitable[Buffer]]  # (chunk ID, offset, length), verified


class _Fill(NamedTuple):
    chunk_id: bytes
    offset: int
    data: Buffer


def describe_failure(directory: CacheDirectory, cause: object) -> str:
    """Return the message for an error of the cache's disk."""
    return (
        f"the disk cache {directory.path} cannot be used: {getattr(cause, 'strerror', cause)};"
        " repair the directory or choose another --cache-dir"
    )


class DiskCache:
    """One volume's access to a cache directory, in front of `fetch`."""

    def __init__(
        self,
        directory: CacheDirectory,
        cache_format: CacheFormat,
        fetch: Fetch,
        allowance: MemoryAllowance,
    ) -> None:
        """`allowance` can lower the memory for data that waits to be written."""
        self.directory = directory
        self._format = cache_format
        self._fetch = fetch
        self._allowance = allowance
        self._readers = trio.CapacityLimiter(READERS)
        self._writer = trio.CapacityLimiter(1)
        self._loading: WeakValueDictionary[tuple[bytes, int], trio.Lock] = WeakValueDictionary()
        self._fills: list[_Fill] = []
        self._backlog = 0  # bytes in `_fills` or being written
        self._changed = trio.lowlevel.ParkingLot()
        self._bypass_until: float | None = None
        self._warned_at = -math.inf
        self._hit_bytes = self._miss_bytes = self._dropped_bytes = self._corrupt = self._errors = 0

    @asynccontextmanager
    async def filling(self) -> AsyncIterator[None]:
        """Write what `read` fetches to the cache, for the duration of a block."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fill_forever)
            nursery.start_soon(self._give_way_forever)
            yield
            with trio.move_on_after(TIMEOUT):
                while self._backlog:
                    await self._changed.park()
            nursery.cancel_scope.cancel()

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return a verified range of a chunk. Raises only what `fetch` raises."""
        (cached,) = await self._find([(chunk_id, offset, length)])
        if cached is not None:
            return cached
        data = await self._fetch(chunk_id, offset, length)
        self._keep(chunk_id, offset, length, data)
        return data

    async def read_many(
        self, ranges: Sequence[ChunkRange], deliver: Deliver, fetch_many: ReadRanges
    ) -> None:
        """Deliver the cached ranges, and get the others with one call of `fetch_many`."""

        def fetched(wanted: ChunkRange, result: Buffer | DfsError) -> None:
            if not isinstance(result, DfsError):
                self._keep(*wanted, result)
            deliver(wanted, result)

        absent = []
        for at in range(0, len(ranges), LOOKUP_RANGES):
            some = ranges[at : at + LOOKUP_RANGES]
            for wanted, cached in zip(some, await self._find(some), strict=True):
                if cached is None:
                    absent.append(wanted)
                else:
                    deliver(wanted, cached)
        await fetch_many(absent, fetched)

    async def _find(self, ranges: Sequence[ChunkRange]) -> list[bytes | None]:
        """`_look_up` for a reader, which does not wait for a slow disk."""
        are_valid = all(offset >= 0 and length > 0 for _, offset, length in ranges)
        if are_valid and not self._is_bypassed():
            with trio.move_on_after(TIMEOUT):
                found = await self._look_up(ranges)
                self._hit_bytes += sum(len(data) for data in found if data)
                return found
            self._bypass_until = trio.current_time() + BYPASS
            self._note_failure(f"a read took more than {TIMEOUT:g} s")
        return [None] * len(ranges)

    def _keep(self, chunk_id: bytes, offset: int, length: int, data: Buffer) -> None:
        """Queue a fetched range for the disk, unless too much is queued."""
        self._miss_bytes += length
        backlog = self._backlog + length
        if self._backlog and (backlog > BACKLOG or not self._allowance.allows(backlog)):
            self._dropped_bytes += length
        elif length:
            self._fills.append(_Fill(chunk_id, offset, data))
            self._backlog = backlog
            self._changed.unpark_all()

    async def load(self, chunk_id: bytes, offset: int, length: int) -> bool:
        """Ensure that a range is cached, and return whether it had to be fetched.

        Unlike `read`, this waits for the disk, and raises `ConfigError` if the write fails.
        """
        async with self._loading.setdefault((chunk_id, offset), trio.Lock()):  # files share chunks
            (cached,) = await self._look_up([(chunk_id, offset, length)])
            if cached is not None:
                return False
            data = await self._fetch(chunk_id, offset, length)
            await self._write([_Fill(chunk_id, offset, data)])
            return True

    def _is_bypassed(self) -> bool:
        """Whether a lookup has timed out lately, or its thread still hangs."""
        until = self._bypass_until
        if until is not None and trio.current_time() >= until and not self._readers.borrowed_tokens:
            self._bypass_until = None
        return self._bypass_until is not None

    async def _look_up(self, ranges: Sequence[ChunkRange]) -> list[bytes | None]:
        errors: list[Corrupt | OSError] = []

        def look_up(chunk_id: bytes, offset: int, length: int) -> bytes | None:
            span = self._format.span(offset, length, chunk_id)
            try:
                slots = self.directory.read(self._format.name(chunk_id), *span)
                return self._format.decode(chunk_id, offset, length, slots)
            except (Corrupt, OSError) as e:
                errors.append(e)
                return None

        found = await trio.to_thread.run_sync(
            lambda: [*starmap(look_up, ranges)], abandon_on_cancel=True, limiter=self._readers
        )
        for error in errors:
            if isinstance(error, Corrupt):
                self._corrupt += 1
            else:
                self._note_failure(error)
        return found

    async def _fill_forever(self) -> None:
        while True:  # the first round has no data, and applies the size limit
            size = self._backlog
            try:
                await self._write(self._take_fills())
            except ConfigError as e:
                self._dropped_bytes += size
                self._note_failure(e.__cause__)
                await trio.sleep(RETRY_DELAY)
            self._backlog -= size
            self._changed.unpark_all()
            while not self._fills:
                await self._changed.park()

    async def _give_way_forever(self) -> None:
        while True:
            await trio.sleep(SPACE_INTERVAL)
            try:
                await trio.to_thread.run_sync(
                    self.directory.give_way, abandon_on_cancel=True, limiter=self._writer
                )
            except OSError as e:
                self._note_failure(e)

    def _take_fills(self) -> list[_Fill]:
        fills = self._fills
        self._fills = []
        return fills

    async def _write(self, fills: list[_Fill]) -> None:
        # The thread encodes one fill at a time, so the backlog is not held twice.
        writes = ((self._format.name(f.chunk_id), *self._format.encode(*f)) for f in fills)
        try:
            await trio.to_thread.run_sync(
                self.directory.write, writes, abandon_on_cancel=True, limiter=self._writer
            )
        except OSError as e:
            raise ConfigError(describe_failure(self.directory, e)) from e

    def _note_failure(self, cause: object) -> None:
        self._errors += 1
        if trio.current_time() - self._warned_at >= WARN_EVERY:
            self._warned_at = trio.current_time()
            log.warning("%s", describe_failure(self.directory, cause))

    def statistics(self) -> dict[str, int]:
        """Return counters for metrics and tests."""
        return {
            "hit_bytes": self._hit_bytes,
            "miss_bytes": self._miss_bytes,
            "dropped_bytes": self._dropped_bytes,
            "corrupt": self._corrupt,
            "errors": self._errors,
            "evictions": self.directory.evictions,
            "used": self.directory.used,
            "capacity": self.directory.capacity,
        }
