"""Copying, comparing and reading the content of files, wherever its extents are stored."""

import logging
from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from dfs.base.codec import Buffer
from dfs.errors import NotFound
from dfs.geo.trees import TreeDraft, TreeReader
from dfs.volume import extents, items
from dfs.volume.extents import Extent
from dfs.volume.trees import tree

log = logging.getLogger(__name__)

WINDOW = items.MAX_EXTENT
INLINE = 4 << 10  # bytes of new content that need no chunk

VisitExtent = Callable[[bytes, bytes | None, bytes | None], Awaitable[None]]  # offset, old, new


class PlainChunks(Protocol):
    """Access to the data of an unencrypted volume."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Bytes of a chunk; raises `NotFound` if it is lost."""
        ...

    async def write(self, data: bytes) -> bytes:
        """Store a chunk for the next saved tree, and return its ID."""
        ...


class StoredContent(NamedTuple):
    """The extents of one file: the items whose keys are `prefix` and an offset."""

    tree: TreeDraft
    prefix: bytes

    async def compare(self, source: StoredContent | None, visit: VisitExtent) -> None:
        """Visit each offset at which this file or `source` has an extent, in order."""
        own = self.tree.scan(self.prefix)
        old = await anext(own, None)
        if source is not None:
            async for key, value in source.tree.scan(source.prefix):
                offset = key[-8:]
                replaced = None
                while old is not None and old[0][-8:] <= offset:
                    if old[0][-8:] == offset:
                        replaced = old[1]
                    else:
                        await visit(old[0][-8:], old[1], None)
                    old = await anext(own, None)
                await visit(offset, replaced, value)
        while old is not None:
            await visit(old[0][-8:], old[1], None)
            old = await anext(own, None)

    async def replace(self, source: StoredContent | None) -> None:
        """Make these extents equal to those of `source`, or remove them."""

        async def copy(offset: bytes, old: bytes | None, new: bytes | None) -> None:
            if old != new:
                await self.tree.put(self.prefix + offset, new)

        await self.compare(source, copy)

    async def window(self, start: int) -> tuple[list[Extent], int]:
        """The extents within `WINDOW` bytes from `start`, and the offset of the next data."""
        found = []
        end = start + WINDOW
        after = self.prefix + (start - WINDOW).to_bytes(8) if start >= WINDOW else b""
        async for key, value in self.tree.scan(self.prefix, after):
            (extent,) = extents.decode([(items.group(0, items.EXTENT) + key[-8:], value)])
            if extent.end > start and extent.offset < end:
                found.append(extent.part(max(start, extent.offset), min(end, extent.end)))
            if extent.end > end:
                return found, max(end, extent.offset)
        return found, items.MAX_OFFSET

    async def read(self, size: int, chunks: PlainChunks) -> bytes:
        """All bytes of a file of this size."""
        parts = [
            await _assemble((await self.window(start))[0], start, size, chunks)
            for start in range(0, size, WINDOW)
        ]
        return b"".join(parts)

    async def equals(self, other: StoredContent, size: int, chunks: PlainChunks | None) -> bool:
        """Whether two files of this size are equal. Without `chunks`, their extents must be."""
        at = 0
        while at < size:
            (ours, our_next), (theirs, their_next) = await self.window(at), await other.window(at)
            if ours != theirs:
                if chunks is None:
                    return False
                try:
                    one = await _assemble(ours, at, size, chunks)
                    if one != await _assemble(theirs, at, size, chunks):
                        return False
                except NotFound as e:
                    log.warning("two versions count as different, because one is unreadable: %s", e)
                    return False
            at = min(our_next, their_next)
        return True


# Whether chunks of a version are yet to be fetched (`awaited.py`).
AwaitedCheck = Callable[[StoredContent], Awaitable[bool]]


async def _assemble(found: list[Extent], start: int, size: int, chunks: PlainChunks) -> bytearray:
    window = bytearray(min(WINDOW, size - start))
    for e in found:
        data = e.data or await chunks.read(e.chunk_id, e.chunk_offset, e.length)
        window[e.offset - start : e.end - start] = data
    return window


async def store_content(reader: TreeReader, data: bytes, chunks: PlainChunks) -> StoredContent:
    """Turn bytes into extents, which are held in memory until they are copied into a tree."""
    content = StoredContent(reader.open(tree.EMPTY), items.group(0, items.EXTENT))
    for start in range(0, len(data), WINDOW):
        part = data[start : start + WINDOW]
        if len(part) <= INLINE:
            value = items.encode_inline(part)
        else:
            value = items.encode_chunk(len(part), await chunks.write(part), 0, len(part))
        await content.tree.put(items.extent_key(0, start), value)
    return content
