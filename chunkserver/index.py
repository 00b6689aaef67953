"""Which chunks this server holds and where: the index in memory, rebuilt at every start.

One dict per partition (the top 12 bits of the id), so that ids can be listed in order by sorting a
few hundred at a time, and a running summary per partition, so that two servers find out what one of
them lacks without listing anything.  About 250 bytes of memory a chunk.

Chunks that ask for another number of copies than others belong to other servers, so they have
summaries of their own.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import copies_of

SUMMARY = struct.Struct(">I16s")  # count, sum of the first 16 bytes of the ids mod 2**128
_MASK = (1 << 128) - 1


class ChunkEntry(NamedTuple):
    """One chunk: its PUT record and when it was last wanted."""

    segment: int
    offset: int  # of the encoded chunk in the segment
    stored: int  # length of the encoded chunk
    plain: int
    stamp: int  # ns; of the put or the last touch
    touched: int  # number of the segment that holds the stamp: the PUT's own or a TOUCH's

    def same_record(self, other: "ChunkEntry | None") -> bool:
        """Whether both are one copy, whatever its stamp."""
        return other is not None and self[:2] == other[:2]


class ChunkIndex:
    """Chunk id -> `ChunkEntry`, ordered by id, with one summary a partition."""

    def __init__(self) -> None:
        """Start empty."""
        self._parts: list[dict[bytes, ChunkEntry]] = [{} for _ in range(PARTITIONS)]
        self._summaries = {0: bytearray(SUMMARY.size * PARTITIONS)}  # by number of copies
        self._count = 0
        self._bytes = 0

    def __len__(self) -> int:
        """Number of chunks."""
        return self._count

    @property
    def stored_bytes(self) -> int:
        """Bytes of all the encoded chunks."""
        return self._bytes

    def get(self, chunk_id: bytes) -> ChunkEntry | None:
        """The chunk's entry."""
        return self._parts[partition_of(chunk_id)].get(chunk_id)

    def put(self, chunk_id: bytes, entry: ChunkEntry) -> None:
        """Add or replace an entry."""
        p = partition_of(chunk_id)
        old = self._parts[p].get(chunk_id)
        if old is None:
            self._count += 1
            self._add(chunk_id, 1)
        else:
            self._bytes -= old.stored
        self._bytes += entry.stored
        self._parts[p][chunk_id] = entry

    def pop(self, chunk_id: bytes) -> ChunkEntry | None:
        """Remove an entry; return it."""
        p = partition_of(chunk_id)
        old = self._parts[p].pop(chunk_id, None)
        if old is not None:
            self._count -= 1
            self._bytes -= old.stored
            self._add(chunk_id, -1)
        return old

    def after(self, chunk_id: bytes, limit: int, last: int = 0) -> list[tuple[bytes, ChunkEntry]]:
        """Up to `limit` entries with larger ids, in order; `b""` starts at the beginning.

        Ends with partition `last`, if one is given.
        """
        out: list[tuple[bytes, ChunkEntry]] = []
        first = partition_of(chunk_id) if chunk_id else 0
        for p in range(first, last + 1 if last else PARTITIONS):
            part = self._parts[p]
            if part:
                out += [(i, part[i]) for i in sorted(part) if i > chunk_id]
                if len(out) >= limit:
                    return out[:limit]
        return out

    def partition(self, p: int, copies: int) -> list[tuple[bytes, ChunkEntry]]:
        """The entries of one partition that ask for so many copies, in order."""
        part = self._parts[p]
        return [(i, part[i]) for i in sorted(part) if copies_of(i) == copies]

    def count(self, p: int, copies: int) -> int:
        """Number of chunks of one partition that ask for so many copies."""
        return count_of(self._summaries.get(copies, b""), p)

    def replication_factors(self) -> tuple[int, ...]:
        """What chunks here ask for or asked for, 0 first: as many copies as the cluster keeps."""
        return tuple(sorted(self._summaries))

    def __iter__(self) -> Iterator[bytes]:
        """All ids, in order; adding and removing meanwhile is fine and may be missed."""
        for part in self._parts:
            yield from sorted(part)

    def _add(self, chunk_id: bytes, count: int) -> None:
        copies = copies_of(chunk_id)
        summary = self._summaries.get(copies)
        if summary is None:
            summary = self._summaries[copies] = bytearray(SUMMARY.size * PARTITIONS)
        at = partition_of(chunk_id) * SUMMARY.size
        old, total = SUMMARY.unpack_from(summary, at)
        number = int.from_bytes(total, "big") + count * int.from_bytes(chunk_id[:16], "big")
        SUMMARY.pack_into(summary, at, old + count, (number & _MASK).to_bytes(16, "big"))

    def summary(self, copies: int = 0) -> bytes:
        """Count and sum of ids for each of the 4096 partitions: equal if the ids are equal.

        Of the chunks that ask for so many copies.
        """
        return bytes(self._summaries.get(copies) or SUMMARY.size * PARTITIONS)


def count_of(summary: bytes | bytearray, p: int) -> int:
    """How many chunks of a partition a summary tells of."""
    if len(summary) != SUMMARY.size * PARTITIONS:
        return 0
    return int(SUMMARY.unpack_from(summary, p * SUMMARY.size)[0])


def different_partitions(ours: bytes, theirs: bytes) -> list[int]:
    """Numbers of the partitions whose summaries differ."""
    size = SUMMARY.size
    if len(theirs) != size * PARTITIONS:
        return list(range(PARTITIONS))
    if ours == theirs:
        return []
    return [
        p
        for p in range(PARTITIONS)
        if ours[p * size : (p + 1) * size] != theirs[p * size : (p + 1) * size]
    ]
