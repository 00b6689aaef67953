"""Blocking reads of whole chunks, blocks or pages from a segment file."""

from collections.abc import Sequence

from dfs.base.ids import is_paged
from dfs.chunks import format as chunks
from dfs.chunks.excerpts import read_excerpt
from dfs.chunkserver.store.index import ChunkEntry
from dfs.chunkserver.store.records import SegmentRecord
from dfs.env import Buffer, DiskFile
from dfs.errors import Corrupt, DfsError


def read_chunk(file: DiskFile, entry: ChunkEntry, first: int, count: int) -> list[Buffer]:
    """Header and blocks of a stored chunk, in one or two reads; blocking."""
    blocks = chunks.block_count(entry.plain)
    last = blocks if count < 0 else min(blocks, first + count)
    if first == 0 and last == blocks:
        whole = file.pread(entry.stored, entry.offset)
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
    return [head, file.pread(end - start, entry.offset + header.size + start)]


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
