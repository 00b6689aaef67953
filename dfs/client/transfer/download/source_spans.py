"""Cuts a file of a volume into *spans*, each of which can be recognized by one fingerprint."""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import trio

from dfs.chunks.fingerprints import Fingerprint
from dfs.chunks.format import BLOCK, ChunkHeader, read_unit
from dfs.client.chunks.fingerprint_reader import FingerprintReader
from dfs.client.data.contents import next_extents
from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import get_inode
from dfs.client.transfer.workers import for_each
from dfs.errors import DfsError
from dfs.volume.extents import Extent
from dfs.volume.view import Txn

MAX_EXTENTS = 1024  # of one window
HEADERS_AHEAD = 11  # extents beyond a window whose headers share its round trip


class SourceSpan(NamedTuple):
    """A part of an extent. Without a fingerprint, it has to be fetched."""

    extent: Extent
    fingerprint: Fingerprint | None


class SourceSpans:
    """Describes one file, window by window."""

    def __init__(self, fs: FileSystem, ino: int, reader: FingerprintReader) -> None:
        self._session = fs.session
        self._ino = ino
        self._reader = reader
        self._headers: dict[bytes, ChunkHeader | None] = {}

    async def describe(self, start: int, end: int) -> tuple[list[SourceSpan], int]:
        """Return the spans from `start` on, and the offset up to which they are complete."""

        def look_up(txn: Txn) -> tuple[list[Extent], list[Extent], int]:
            size = get_inode(txn, self._ino).size
            stop = max(start, min(end, size))
            found = next_extents(txn, self._ino, start, stop, MAX_EXTENTS)
            if len(found) >= MAX_EXTENTS:
                stop = min(stop, found[-1].end)
            return found, next_extents(txn, self._ino, stop, size, HEADERS_AHEAD), stop

        found, ahead, stop = await self._session.read(look_up)
        spans = []
        blocks = []
        remnants = defaultdict[bytes, list[Extent]](list)  # parts of blocks, by chunk
        for extent in found:
            inside = extent.part(extent.offset, min(extent.end, stop))
            if extent.data is not None:
                spans.append(SourceSpan(inside, None))
                continue
            for part in _cut(inside, BLOCK):
                if _has_whole_block(extent, part.chunk_offset):
                    blocks.append(part)
                else:
                    remnants[part.chunk_id] += _cut(part, read_unit(part.chunk_id))

        async def describe_remnants(chunk_id: bytes) -> None:
            parts = remnants[chunk_id]
            ranges = [(part.chunk_offset, part.length) for part in parts]
            known = await self._reader.of_ranges(chunk_id, parts[0].chunk_length, ranges)
            for part, wanted in zip(parts, ranges, strict=True):
                if wanted in known:
                    spans.append(SourceSpan(part, known[wanted]))
                else:  # A local copy from before the overwrite still has the whole block.
                    blocks.append(part)

        await self._for_chunks(remnants, describe_remnants)
        await self._load_headers(blocks, ahead)
        for part in blocks:
            header = self._headers[part.chunk_id]
            place = part.chunk_offset, part.length
            fingerprint = self._reader.of_block(header, *place) if header else None
            spans.append(SourceSpan(part, fingerprint))
        return sorted(spans, key=lambda span: span.extent.offset), stop

    async def _load_headers(self, needed: list[Extent], ahead: list[Extent]) -> None:
        previous = self._headers
        if all(extent.chunk_id in previous for extent in needed):
            return
        likely = [extent for extent in ahead if extent.data is None and extent.length >= BLOCK]
        self._headers = {}

        async def load(chunk_id: bytes) -> None:
            self._headers[chunk_id] = previous.get(chunk_id) or await self._reader.header(chunk_id)

        await self._for_chunks(dict.fromkeys(extent.chunk_id for extent in needed + likely), load)

    async def _for_chunks(
        self, ids: Iterable[bytes], request: Callable[[bytes], Awaitable[None]]
    ) -> None:
        """Run requests side by side, and raise the first error as a read would."""
        failures: list[tuple[bytes, DfsError]] = []

        async def attempt(chunk_id: bytes) -> None:
            try:
                await request(chunk_id)
            except DfsError as e:
                failures.append((chunk_id, e))
                scope.cancel()

        with trio.CancelScope() as scope:
            await for_each(ids, attempt)
        if failures:
            chunk_id, error = failures[0]
            raise self._session.unreadable(f"chunk {chunk_id.hex()}", error) from error


def _cut(extent: Extent, unit: int) -> Iterator[Extent]:
    """Cut an extent at the multiples of `unit` in its chunk."""
    first = extent.offset + unit - extent.chunk_offset % unit
    for start, end in pairwise([extent.offset, *range(first, extent.end, unit), extent.end]):
        yield extent.part(start, end)


def _has_whole_block(extent: Extent, chunk_offset: int) -> bool:
    start = chunk_offset // BLOCK * BLOCK
    end = min(start + BLOCK, extent.chunk_length)
    return extent.chunk_offset <= start and end <= extent.chunk_offset + extent.length
