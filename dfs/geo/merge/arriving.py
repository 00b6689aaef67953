"""Translates the extents of a shared file into those that the local volume stores."""

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Protocol

from dfs.base.ids import Redundancy
from dfs.client.data.contents import find_extents
from dfs.client.posix.object_marks import MAX_EXTENTS
from dfs.geo.trees import TreeReader
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import extents, items
from dfs.volume.extents import Extent
from dfs.volume.view import Txn

ASKED = 4096  # chunks that are checked at a time


class ArrivingChunks(Protocol):
    """The cluster's chunks, as far as applying needs them."""

    async def choose(self, extent: Extent, held: Iterable[bytes], setting: Redundancy) -> bytes:
        """The extent's chunk, or an equal one that suits the volume's `setting` better.

        `held` are the chunks that the volume has at that place of the file.
        """
        ...

    async def are_readable(self, ids: set[bytes], *, ask: bool) -> bool:
        """Whether none of the chunks is known to be lost. With `ask`, the servers are asked."""
        ...

    def end_batch(self) -> None:
        """Note that each chunk chosen so far is either committed or no longer needed."""
        ...


class ArrivingExtents:
    """Translates for one file. `inos` show its family in the last capture, which is `captured`."""

    def __init__(
        self, chunks: ArrivingChunks, trees: TreeReader, captured: Txn, inos: Sequence[int]
    ) -> None:
        self.originals: dict[bytes, bytes] = {}  # translated value -> different shared value
        self._chunks = chunks
        self._trees = trees
        self._captured = captured
        self._inos = inos
        self._added: ScratchSet[bytes] = ScratchSet(Scratch())

    async def translate(self, offset: bytes, value: bytes) -> bytes:
        """The value that the volume gets for an extent of the shared file."""
        (extent,) = extents.decode([(items.group(0, items.EXTENT) + offset, value)])
        if not extent.chunk_id:
            return value
        held, setting = await self._trees.run(partial(self._read_local, extent))
        chunk_id = await self._chunks.choose(extent, held, setting)
        if chunk_id not in held:
            self._added.add(chunk_id)
        own = items.encode_chunk(extent.length, chunk_id, extent.chunk_offset, extent.chunk_length)
        if own != value and len(self.originals) < MAX_EXTENTS:
            self.originals[own] = value
        return own

    async def are_readable(self) -> bool:
        """Whether the translated extents can be read.

        A fetch checks only the chunks that are new to the shared state. The volume may have stopped
        using the older chunks of a file, so that their loss went unnoticed.
        """
        readable = True
        added = iter(self._added)
        while part := set(islice(added, ASKED)):
            readable &= await self._chunks.are_readable(part, ask=bool(self._inos))
        return readable

    def _read_local(self, extent: Extent) -> tuple[list[bytes], Redundancy]:
        held = [
            own.chunk_id
            for ino in self._inos
            for own in find_extents(self._captured, ino, extent.offset, extent.end)
            if own.chunk_length == extent.chunk_length
            and own.offset - own.chunk_offset == extent.offset - extent.chunk_offset
        ]
        setting = self._captured.get(items.COPIES_KEY)
        return held, items.decode_copies(setting) if setting else 0
