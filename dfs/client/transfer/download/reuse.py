"""Reads a file of a volume, and takes from local files whatever matches the source's hashes.

The file is assembled in memory, one *window* at a time. The bytes that were verified are thus the
bytes that are returned, whatever happens to the local files.

Chunks have no rolling checksums. To follow an insertion or a deletion, the reader fetches one block
of a missing stretch as a *sample*, and searches the local files for it. A hit only suggests where
the neighbouring blocks are, and each of them is verified like any other.

A block of 64 KiB is compared with its digest in the chunk's header, which the client verifies
against the chunk's ID. The rest of a partly overwritten block is compared with a digest on which
two chunkservers agree (`chunk.digest`). Here the servers verify their replicas against the chunk's
ID, and the client verifies its bytes against their digest. Such a request has at most 2,048 ranges,
of 4 MiB in all. The client asks up to 3 servers, and waits 5 s for each. Inline data and holes come
with the metadata.
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from dfs.base.codec import Buffer
from dfs.chunks.format import BLOCK, MAX_CHUNK
from dfs.client.chunks.client import ChunkClient
from dfs.client.transfer.download.basis import BasisFile
from dfs.client.transfer.download.source_spans import SourceSpan, SourceSpans
from dfs.client.transfer.remote import VolumeContent
from dfs.client.transfer.tree import FileContent
from dfs.errors import FsError, NotFound
from dfs.volume.extents import plan_read

MIN_WINDOW = 1 << 20  # bytes, however low the bandwidth limit is
MIN_STRETCH = 3 * BLOCK  # missing bytes in a row that justify a search
NEAR = MAX_CHUNK  # bytes around the last match that every search covers
REACH = 16  # bytes of radius that a wide search gets for each byte without a match
SAMPLES = 2  # that may be useless in one window; the first may contain the change itself
STREAMING = 32 << 20  # bytes without a match, after which read-ahead wastes comparatively little

Pace = Callable[[int], Awaitable[None]]  # waits until so many bytes may be fetched


def reusing(
    content: FileContent, descriptors: Sequence[int], pace: Pace, piece: int
) -> FileContent:
    """Return a `ReusingContent` if these local files can be of use, and otherwise `content`."""
    bases = [basis for basis in map(BasisFile, descriptors) if basis.size]
    if (
        bases
        and isinstance(content, VolumeContent)
        and isinstance(content.fs.chunk_store, ChunkClient)
    ):
        spans = SourceSpans(content.fs, content.ino, content.fs.chunk_store.fingerprints())
        return ReusingContent(content, spans, bases, pace, piece)
    return content


class _Window:
    """A range of the file. Its holes are zeros from the start."""

    def __init__(self, start: int, end: int, spans: list[SourceSpan]) -> None:
        self.start = start
        self.end = end
        self.data = memoryview(bytearray(end - start))
        self.missing = {span.extent.offset: span for span in spans}
        self.reused = 0

    def fill(self, offset: int, data: Buffer) -> None:
        at = offset - self.start
        self.data[at : at + len(data)] = data
        del self.missing[offset]

    def take_from(self, bases: Sequence[BasisFile]) -> None:
        for basis in bases:
            for offset, span in [*self.missing.items()]:
                if span.fingerprint and (data := basis.take(offset, span.fingerprint)):
                    self.fill(offset, data)
                    self.reused += len(data)

    def choose_sample(self) -> SourceSpan | None:
        """Return the middle of the longest missing stretch, if a search could pay."""
        stretches: list[list[SourceSpan]] = []
        for span in self.missing.values():
            if span.fingerprint is None:
                continue
            if not stretches or stretches[-1][-1].extent.end < span.extent.offset:
                stretches.append([])
            stretches[-1].append(span)
        longest = max(stretches, key=_size, default=[])
        return longest[len(longest) // 2] if _size(longest) >= MIN_STRETCH else None


class ReusingContent:
    """A `FileContent` for reads in ascending order. A read ends early at the end of a window."""

    def __init__(
        self,
        content: VolumeContent,
        spans: SourceSpans,
        bases: Sequence[BasisFile],
        pace: Pace,
        piece: int,
    ) -> None:
        """About `piece` bytes are fetched at once, after a call of `pace`."""
        self.size = content.size
        self.reused = 0  # bytes
        self._content = content
        self._fs = content.fs
        self._spans = spans
        self._bases = bases
        self._pace = pace
        self._piece = piece
        self._window = _Window(0, 0, [])
        self._unmatched = 0  # bytes since the last window with a match
        self._searched_at = 0  # the value of `_unmatched` at the last wide search

    async def changed(self) -> bool:
        """See `FileContent`."""
        return await self._content.changed()

    async def next_data(self, offset: int) -> tuple[int, int]:
        """See `FileContent`."""
        return await self._content.next_data(offset)

    async def read(self, offset: int, length: int) -> Buffer:
        """See `FileContent`."""
        if offset >= self._window.end:
            self._bases = [basis for basis in self._bases if not self._is_spent(basis, offset)]
            if self._bases and offset < self.size and not self._content.is_dirty():
                await self._assemble(offset)
        window = self._window
        if window.start <= offset < window.end and not window.missing:
            at = offset - window.start
            return window.data[at : at + length]
        await self._pace(length)
        return await self._content.read(offset, length)

    def _is_spent(self, basis: BasisFile, offset: int) -> bool:
        """Whether the rest of the source is probably new, as it is beyond a partial file."""
        is_used_up = basis.position + BLOCK > basis.size
        return offset >= basis.size and (is_used_up or self._unmatched > REACH * basis.size)

    async def _assemble(self, start: int) -> None:
        """Begin the next window. If it stays incomplete, ordinary reads take its place."""
        width = max(self._piece, MIN_WINDOW)
        end = min(self.size, (start // width + 1) * width)
        spans, end = await self._spans.describe(start, end)
        self._window = window = _Window(start, end, spans)
        try:
            await self._match(window)
            if window.reused:
                self._unmatched = self._searched_at = 0
                for basis in self._bases:
                    basis.keep_up(start)
            else:
                self._unmatched += _size(spans)
            if self._unmatched < STREAMING:
                await self._fetch_missing(window)
        except FsError as e:
            # The chunks may have been rewritten and collected. An ordinary read finds the new ones.
            if not isinstance(e.__cause__, NotFound):
                raise
        else:
            self.reused += window.reused

    async def _match(self, window: _Window) -> None:
        if len(window.data) <= BLOCK:
            window.take_from(self._bases)
            return
        await trio.to_thread.run_sync(window.take_from, self._bases)
        attempts = 1 if self._unmatched else SAMPLES
        while attempts and (span := window.choose_sample()):
            before = window.reused
            sample = bytes(await self._fetch(window, [span]))
            radius = self._next_radius()
            for basis in self._bases:
                offset = span.extent.offset
                if await trio.to_thread.run_sync(basis.learn_shift, offset, sample, radius):
                    await trio.to_thread.run_sync(window.take_from, [basis])
            if window.reused == before:
                attempts -= 1

    def _next_radius(self) -> int:
        """Search widely whenever the unmatched bytes have quadrupled, to keep the cost linear."""
        if self._unmatched <= 4 * self._searched_at:
            return NEAR
        self._searched_at = self._unmatched
        return max(NEAR, REACH * self._unmatched)

    async def _fetch_missing(self, window: _Window) -> None:
        while window.missing:
            batch = []
            room = self._piece
            for span in window.missing.values():
                batch.append(span)
                room -= span.extent.length
                if room <= 0:
                    break
            await self._fetch(window, batch)

    async def _fetch(self, window: _Window, spans: list[SourceSpan]) -> memoryview:
        """Fetch spans into the window without any read-ahead, and return their joined bytes."""
        await self._pace(_size(spans))
        parts = [span.extent for span in spans]
        plan = [piece for part in parts for piece in plan_read([part], part.offset, part.length)]
        data = memoryview(b"".join(await self._fs.files.reader.fetch(plan)))
        at = 0
        for part in parts:
            window.fill(part.offset, data[at : at + part.length])
            at += part.length
        return data


def _size(spans: list[SourceSpan]) -> int:
    return sum(span.extent.length for span in spans)
