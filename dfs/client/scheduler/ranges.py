"""Reading many ranges of chunks in one call: the interface, and its plainest implementation."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import trio

from dfs.base.codec import Buffer
from dfs.errors import DfsError

ChunkRange = tuple[bytes, int, int]  # (chunk ID, offset, length) of plain bytes
ReadRange = Callable[[bytes, int, int], Awaitable[Buffer]]
Deliver = Callable[[ChunkRange, Buffer | DfsError], None]
# Reads distinct ranges, and delivers the verified bytes or the error of each exactly once. Each is
# delivered as soon as it is known, so that an unreachable chunk does not hold up the others.
ReadRanges = Callable[[Sequence[ChunkRange], Deliver], Awaitable[None]]


class RangeSource(Protocol):
    """A store of chunks. It may also have a method `read_many` of the type `ReadRanges`."""

    async def read(self, chunk_id: bytes, offset: int, length: int) -> Buffer:
        """Return verified bytes of a chunk."""


def batched_reads_of(source: RangeSource) -> ReadRanges:
    """Return `source.read_many`. COMPAT(0.5): a program's own store has only `read`."""
    return getattr(source, "read_many", None) or partial(read_each, source.read)


async def read_each(read: ReadRange, ranges: Sequence[ChunkRange], deliver: Deliver) -> None:
    """Read all ranges concurrently, each with its own call of `read`."""

    async def read_one(wanted: ChunkRange) -> None:
        try:
            data = await read(*wanted)
        except DfsError as e:
            deliver(wanted, e)
        else:
            deliver(wanted, data)

    async with trio.open_nursery() as nursery:
        for wanted in ranges:
            nursery.start_soon(read_one, wanted)
