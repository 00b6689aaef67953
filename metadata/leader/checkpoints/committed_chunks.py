"""Remembers the chunks that a volume's commits have referenced, until the collector takes them.

The collector sees only one tree of each GC cycle. To it, a chunk that was committed and overwritten
between two cycles looks like an upload that still awaits its commit, which it keeps for a day. This
list lets it delete such a chunk within minutes.

The list is only a hint. If it is full, or lost with its leader, the chunks get their day. It has
only chunks of chosen entries, because the client of a rejected commit still needs its chunks.
"""

import logging
from collections.abc import Sequence

import trio

from dfs.errors import Corrupt
from dfs.volume.effects import KEY, OP, PUT, TYPE_BYTE, VALUE
from dfs.volume.items import EXTENT, IN_CHUNK, MAX_EXTENT, decode_extent
from dfs.volume.records.entry_types import effects_in, unpack_entry

log = logging.getLogger(__name__)

MAX_CHUNKS = 20_000  # for each volume; they take 3 MiB
BYTES_PER_YIELD = 256 << 10  # of entries
_EXTENT = bytes([EXTENT])


class CommittedChunks:
    """The IDs and the plain sizes of recently committed chunks."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}

    async def note(self, entries: Sequence[bytes]) -> None:
        """Add the chunks of these chosen DATA entries."""
        scanned = 0
        for entry in entries:
            if len(self._sizes) >= MAX_CHUNKS:
                return
            for effect in effects_in(unpack_entry(entry)):
                if effect[OP] == PUT and effect[KEY].startswith(_EXTENT, TYPE_BYTE):
                    self._note_extent(effect[VALUE])
            scanned += len(entry)
            if scanned >= BYTES_PER_YIELD:
                scanned = 0
                await trio.lowlevel.checkpoint()

    def _note_extent(self, value: bytes) -> None:
        try:
            extent = decode_extent(value)
        except Corrupt as e:  # A faulty client must not stop the checkpoints.
            log.debug("a commit has a malformed extent: %s", e)
            return
        if extent[IN_CHUNK] == 1:
            _, _, chunk_id, _, size = extent
            if type(chunk_id) is bytes and type(size) is int and 0 <= size <= MAX_EXTENT:
                self._sizes[chunk_id] = size

    def take(self) -> tuple[tuple[bytes, int], ...]:
        """Return the chunks with their sizes, and forget them."""
        taken = tuple(self._sizes.items())
        self._sizes = {}
        return taken
