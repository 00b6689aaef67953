"""Loading the data of a directory tree into the disk cache."""

from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

import trio

from dfs.client.data.cache import SMALL
from dfs.client.data.contents import next_extents
from dfs.client.diskcache.cache import DiskCache
from dfs.client.filesystem import FileSystem
from dfs.client.paths import walk
from dfs.client.posix.attributes import Attr
from dfs.client.scheduler.ranges import ChunkRange
from dfs.errors import ConfigError, DfsError, FsError
from dfs.volume import extents
from dfs.volume.view import Txn

PAGE = 1024  # extents that are looked up at once


@dataclass(slots=True)
class WarmupTotals:
    """The progress of a warm-up. Data that several files share counts for each of them."""

    files: int = 0
    fetched_bytes: int = 0
    already_cached_bytes: int = 0


async def warm_up(
    fs: FileSystem,
    cache: DiskCache,
    path: bytes,
    top: Attr,
    *,
    jobs: int,
    totals: WarmupTotals,
    on_error: Callable[[bytes, FsError], None],
    on_progress: Callable[[], None],
) -> None:
    """Cache the files at and below a path, `jobs` chunks at a time.

    Unreadable files go to `on_error`. A cache that cannot be written raises `ConfigError`.
    """
    slots = trio.Semaphore(jobs)

    async def load(file: bytes, chunk_id: bytes, offset: int, length: int) -> None:
        try:
            if await cache.load(chunk_id, offset, length):
                totals.fetched_bytes += length
            else:
                totals.already_cached_bytes += length
            on_progress()
        except ConfigError:
            raise
        except DfsError as e:
            error = fs.session.unreadable(f"chunk {chunk_id.hex()}", e)
            error.__cause__ = e
            on_error(file, error)
        finally:
            slots.release()

    async with trio.open_nursery() as nursery, aclosing(walk(fs, path, top, on_error)) as entries:
        async for file, attr in entries:
            if not attr.is_file:
                continue
            totals.files += 1
            try:
                async with aclosing(_ranges_of_file(fs, attr)) as ranges:
                    async for chunk_range in ranges:
                        await slots.acquire()
                        nursery.start_soon(load, file, *chunk_range)
            except FsError as e:
                on_error(file, e)


async def _ranges_of_file(fs: FileSystem, attr: Attr) -> AsyncGenerator[ChunkRange]:
    def page(start: int, txn: Txn) -> list[extents.Extent]:
        return next_extents(txn, attr.ino, start, attr.size, PAGE)

    start = 0
    while start < attr.size and (found := await fs.session.read(partial(page, start))):
        for chunk_range in _ranges_of(found):
            yield chunk_range
        start = found[-1].end


def _ranges_of(found: Iterable[extents.Extent]) -> list[ChunkRange]:
    """Return the blocks that mounts read for these extents, with adjacent ones in one range."""
    bounds: dict[bytes, list[tuple[int, int]]] = {}
    for extent in found:
        if extent.data is None:
            start = extent.chunk_offset // SMALL * SMALL
            end = -(-(extent.chunk_offset + extent.length) // SMALL) * SMALL
            bounds.setdefault(extent.chunk_id, []).append((start, min(end, extent.chunk_length)))
    ranges: list[ChunkRange] = []
    for chunk_id, spans in bounds.items():
        low, high = min(spans)
        for start, end in sorted(spans):
            if start > high:
                ranges.append((chunk_id, low, high - low))
                low = start
            high = max(high, end)
        ranges.append((chunk_id, low, high - low))
    return ranges
