"""Adapts backup streams to stores that move each part as one object."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import trio

from dfs.base.codec import Buffer
from dfs.client.backup.format import PartEnd, StreamHead, StreamReader

PART_SIZE = 16 << 20  # a part ends with the first frame of items after this many bytes


class StoredParts(NamedTuple):
    """The complete parts in a directory or a bucket."""

    parts: int  # that are complete
    head: StreamHead | None  # of the last of them
    end: PartEnd | None


def part_name(number: int) -> str:
    """The name of a part that `dfs send` writes."""
    return f"{number:06}.dfs"


class BufferedSink:
    """A `StreamSink` that collects each part in memory. Call `flush` after the last one."""

    def __init__(self, store: Callable[[bytes], Awaitable[None]], size: int) -> None:
        """`store` receives each part, which is full at `size` bytes."""
        self._store = store
        self._size = size
        self._part = bytearray()

    @property
    def full(self) -> bool:
        """See `StreamSink`."""
        return len(self._part) >= self._size

    async def write(self, buffers: Sequence[Buffer]) -> None:
        """See `StreamSink`."""
        for buffer in buffers:
            self._part += buffer

    async def next_part(self, number: int) -> None:
        """See `StreamSink`."""
        await self.flush()

    async def flush(self) -> None:
        """Store the current part."""
        part = bytes(self._part)
        self._part = bytearray()
        await self._store(part)


def read_parts(fetch: Callable[[], Awaitable[bytes]], name: str) -> StreamReader:
    """Return a reader of the parts that `fetch` returns in turn. An empty part is the end."""
    rest = memoryview(b"")

    async def read(length: int) -> Buffer:
        nonlocal rest
        if not rest:
            rest = memoryview(await fetch())
        found = rest[:length]
        rest = rest[length:]
        return bytes(found)  # A view would keep the whole part in memory.

    return StreamReader(read, name, trio.to_thread.run_sync)
