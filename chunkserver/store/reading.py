"""Blocking reads of whole chunks, blocks or pages from a segment file."""

from collections.abc import Sequence

from dfs.base.ids import is_paged
from dfs.chunks import format as chunks
from dfs.chunks.excerpts import read_excerpt
from dfs.chunkserver.store.index import ChunkEntry
from dfs.chunkserver.store.records import SegmentRecord
from dfs.env import Buffer, DiskFile
from dfs.errors import Corrupt, DfsError

MIN_UNCACHED = 1 << 20  # bytes; shorter reads gain more from the kernel's read-ahead


def read_chunk(
    file: DiskFile, entry: ChunkEntry, first: int, count: int, *, cached: bool = True
) -> list[Buffer]:
    """Header and blocks of a stored chunk, in one or two reads; blocking.

    With `cached=False`, a long run of blocks bypasses the page cache.
    """
    blocks = chunks.block_count(entry.plain)
    last = blocks if count < 0 else min(blocks, first + count)
    if first == 0 and last == blocks:
        whole = _read(file, entry.stored, entry.offset, cached=cached)
        if len(whole) != entry.stored:
            raise Corrupt(f"segment {entry.segment} ends in the middle of a chunk")
        return [whole]
    head = chunks.read_header(file.pread, entry.offset, entry.plain)
    header = chunks.ChunkHeader.parse(head)
    if header.length != entry.plain:
        raise Corrupt(
            f"chunk at {entry.offset} of segment {entry.segment} has an unexpected length"
        )
    if not 0 <= first < last:
        return [head]
    start = header.offsets[first]
    end = header.offsets[last]
    return [head, _read(file, end - start, entry.offset + header.size + start, cached=cached)]


def _read(file: DiskFile, length: int, offset: int, *, cached: bool) -> Buffer:
    # COMPAT(0.6): the files of a program's own `Disk` have only `pread`.
    if cached or length < MIN_UNCACHED or not hasattr(file, "pread_uncached"):
        return file.pread(length, offset)
    return file.pread_uncached(length, offset)


def read_range(
    file: DiskFile, entry: ChunkEntry, chunk_id: bytes, offset: int, length: int
) -> list[Buffer]:
    """Return what `dfs.chunks.format.decode_range` needs for a plain range; blocking."""
    if is_paged(chunk_id):
        excerpt = read_excerpt(file.pread, entry.offset, chunk_id, entry.plain, offset, length)
        if excerpt is not None:
            return [excerpt]
    first = offset // chunks.BLOCK
    return read_chunk(file, entry, first, chunks.block_count(offset + length) - first)


def read_verified(
    file: DiskFile, live: Sequence[SegmentRecord]
) -> tuple[list[tuple[SegmentRecord, bytes]], list[tuple[bytes, str]]]:
    """Read and verify chunks. Return the good ones, and (ID, reason) for the bad ones."""
    good = []
    bad = []
    for record in live:
        try:
            data = file.pread(record.size, record.payload)
            chunks.verify(data, record.chunk_id)
        except DfsError as e:
            bad.append((record.chunk_id, str(e)))
        else:
            good.append((record, data))
    return good, bad
