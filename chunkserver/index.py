"""The in-memory index of the stored chunks, which is rebuilt at every start.

Each partition (the top 12 bits of the ID) has its own dict, so listing IDs in order sorts only a
few hundred at a time. Each also has a running summary, by which two servers find differences
without a listing. Each redundancy class (a replication factor, or one fragment index of a scheme)
has other servers, and therefore separate summaries. A chunk takes about 250 bytes of memory.
"""

import struct
from collections.abc import Iterator
from itertools import compress
from typing import NamedTuple

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import (
    Redundancy,
    redundancy_of,
    scheme_in,
)

SUMMARY = struct.Struct(">I16s")  # count, sum of the first 16 bytes of the ids mod 2**128
_COUNTS = struct.Struct(">" + "I16x" * PARTITIONS)
_EMPTY = bytes(SUMMARY.size * PARTITIONS)
_MASK = (1 << 128) - 1


class ChunkEntry(NamedTuple):
    """The location of a chunk's PUT record, and the stamp of its last put or touch."""

    segment: int
    offset: int  # of the encoded chunk in the segment
    stored: int  # length of the encoded chunk
    plain: int
    stamp: int  # GC epoch of the last put or touch; a time in ns before the first GC cycle
    touched: int  # number of the segment that holds the stamp: the PUT's own or a TOUCH's

    def same_record(self, other: "ChunkEntry | None") -> bool:
        """Whether both entries refer to the same PUT record, regardless of their stamps."""
        return other is not None and self[:2] == other[:2]


class ChunkIndex:
    """Maps chunk IDs to `ChunkEntry`, in ID order, with a summary for each partition."""

    def __init__(self) -> None:
        self._parts: list[dict[bytes, ChunkEntry]] = [{} for _ in range(PARTITIONS)]
        self._summaries = {0: bytearray(SUMMARY.size * PARTITIONS)}  # by redundancy class
        self._count = 0
        self._bytes = 0

    def __len__(self) -> int:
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
        """Return up to `limit` entries with larger IDs, in order. `b""` starts at the beginning.

        The listing ends with partition `last`, if that is given.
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

    def partition(self, p: int, redundancy: Redundancy) -> list[tuple[bytes, ChunkEntry]]:
        """Return a partition's entries of one redundancy class, in order."""
        part = self._parts[p]
        return [(i, part[i]) for i in sorted(part) if redundancy_of(i) == redundancy]

    def count(self, p: int, redundancy: Redundancy) -> int:
        """Count a partition's chunks of one redundancy class."""
        return count_of(self._summaries.get(redundancy, b""), p)

    def replication_factors(self) -> tuple[int, ...]:
        """Return the replication factors seen here. The first is 0, the cluster's default."""
        return tuple(redundancy for redundancy in self.classes() if not scheme_in(redundancy))

    def classes(self) -> tuple[Redundancy, ...]:
        """Return the replication factors seen here, and the classes of the stored fragments."""
        summaries = self._summaries
        return tuple(r for r in sorted(summaries) if not scheme_in(r) or summaries[r] != _EMPTY)

    def __iter__(self) -> Iterator[bytes]:
        """Yield all IDs in order. Concurrent changes are safe, but may be missed."""
        for part in self._parts:
            yield from sorted(part)

    def _add(self, chunk_id: bytes, count: int) -> None:
        redundancy = redundancy_of(chunk_id)
        summary = self._summaries.get(redundancy)
        if summary is None:
            summary = self._summaries[redundancy] = bytearray(SUMMARY.size * PARTITIONS)
        at = partition_of(chunk_id) * SUMMARY.size
        old, total = SUMMARY.unpack_from(summary, at)
        number = int.from_bytes(total, "big") + count * int.from_bytes(chunk_id[:16], "big")
        SUMMARY.pack_into(summary, at, old + count, (number & _MASK).to_bytes(16, "big"))

    def summary(self, redundancy: Redundancy = 0) -> bytes:
        """Return the count and the sum of IDs of every partition, for one redundancy class."""
        return bytes(self._summaries.get(redundancy) or SUMMARY.size * PARTITIONS)


def count_of(summary: bytes | bytearray, p: int) -> int:
    """Return the number of chunks in a partition according to a summary."""
    if len(summary) != SUMMARY.size * PARTITIONS:
        return 0
    return int(SUMMARY.unpack_from(summary, p * SUMMARY.size)[0])


def counts_in(summary: bytes) -> list[tuple[int, int]]:
    """Return (partition, number of chunks) for the partitions of a summary that are not empty."""
    counts = _COUNTS.unpack(summary) if len(summary) == _COUNTS.size else ()
    return [(p, counts[p]) for p in compress(range(PARTITIONS), counts)]


def same_in(ours: bytes, theirs: bytes, p: int) -> bool:
    """Whether two summaries agree about a partition."""
    part = slice(p * SUMMARY.size, (p + 1) * SUMMARY.size)
    return ours[part] == theirs[part]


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
