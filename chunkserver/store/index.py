"""The in-memory index of the stored chunks, which is rebuilt at every start.

Each partition (the top 12 bits of the ID) has its own table of packed rows. Each also has a running
summary, by which two servers find differences without a listing. Each redundancy class (a
replication factor, or one fragment index of a scheme) has other servers, and therefore separate
summaries. Entries are unpacked on each lookup, so they must be compared by value.
"""

import struct
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import compress, islice
from typing import NamedTuple

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import (
    Redundancy,
    redundancy_of,
    scheme_in,
)
from dfs.chunkserver.store.sorted_rows import KEY_SIZE, SortedRows
from dfs.errors import RemoteProtocolError

SUMMARY = struct.Struct(">I16s")  # count, sum of the first 16 bytes of the ids mod 2**128
_COUNTS = struct.Struct(">" + "I16x" * PARTITIONS)
_SPARSE = struct.Struct(f">H{SUMMARY.size}s")  # a partition and its `SUMMARY`
_FIELDS = struct.Struct("=IIIIQI")  # of `ChunkEntry`; they follow the ID in a row
_CLASS_AT = 23  # The rest of an ID has the mark of its class, if any. Each mark has a zero byte.
_ONE_CHUNK = 1 << 160  # A running sum holds the count above the sum of the IDs.
_ITERATION_PAGE = 1000  # chunks
_MASK = (1 << 128) - 1
_number = int.from_bytes  # Looking up a class method costs as much as this call.


class ChunkEntry(NamedTuple):
    """The location of a chunk's PUT record, and the stamp of its last put or touch."""

    segment: int
    offset: int  # of the encoded chunk in the segment
    stored: int  # length of the encoded chunk
    plain: int
    stamp: int  # GC epoch of the last put or touch; a time in ns before the first GC cycle
    touched: int  # number of the segment that holds the stamp: the PUT's own or a TOUCH's

    def same_record(self, other: ChunkEntry | None) -> bool:
        """Whether both entries refer to the same PUT record, regardless of their stamps."""
        return other is not None and self[:2] == other[:2]


class ChunkIndex:
    """Maps chunk IDs to `ChunkEntry`, in ID order, with a summary for each partition."""

    def __init__(self) -> None:
        self._parts: dict[int, SortedRows] = {}
        self._order: list[int] = []  # the keys of `_parts`
        self._sums: dict[Redundancy, dict[int, int]] = defaultdict(dict, {0: {}})  # by partition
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
        part = self._parts.get(partition_of(chunk_id))
        return _entry(row) if part and (row := part.get(chunk_id)) else None

    def get_from_thread(self, chunk_id: bytes) -> ChunkEntry | None:
        """Like `get`, while the event loop may change the index. It can miss a stored chunk.

        A row is written and copied in one step, so it is always whole. But blocks can be split or
        merged during the search, which then ends beyond the last block, or at another chunk's row.
        """
        part = self._parts.get(partition_of(chunk_id))
        try:
            row = part.get(chunk_id) if part else b""
        except IndexError:
            return None
        return _entry(row) if row.startswith(chunk_id) else None

    def put(self, chunk_id: bytes, entry: tuple[int, int, int, int, int, int]) -> ChunkEntry | None:
        """Store a `ChunkEntry` or its fields, and return the entry that it replaces."""
        p = partition_of(chunk_id)
        part = self._parts.get(p)
        if part is None:
            part = self._parts[p] = SortedRows()
            insort(self._order, p)
        row = part.put(chunk_id, chunk_id + _FIELDS.pack(*entry))
        self._bytes += entry[2]
        if not row:
            self._count += 1
            tail = chunk_id[_CLASS_AT:]
            sums = self._sums[_class_in(tail) if 0 in tail else 0]
            sums[p] = sums.get(p, 0) + _ONE_CHUNK + _number(chunk_id[:16])
            return None
        old = _entry(row)
        self._bytes -= old.stored
        return old

    def pop(self, chunk_id: bytes) -> ChunkEntry | None:
        """Remove an entry; return it."""
        p = partition_of(chunk_id)
        if p not in self._parts or not (row := self._parts[p].pop(chunk_id)):
            return None
        old = _entry(row)
        self._bytes -= old.stored
        self._count -= 1
        sums = self._sums[redundancy_of(chunk_id)]
        sums[p] -= _ONE_CHUNK + _number(chunk_id[:16])
        if not sums[p]:
            del sums[p]
        return old

    def after(self, chunk_id: bytes, limit: int, last: int = 0) -> list[tuple[bytes, ChunkEntry]]:
        """Return up to `limit` entries with larger IDs, in order. `b""` starts at the beginning.

        The listing ends with partition `last`, if that is given.
        """
        out: list[tuple[bytes, ChunkEntry]] = []
        first = partition_of(chunk_id.ljust(2, b"\0"))
        for p in self._order[bisect_left(self._order, first) :]:
            if len(out) >= limit or 0 < last < p:
                break
            out += self.page(p, chunk_id, limit - len(out))
        return out

    def page(self, p: int, after: bytes, limit: int) -> list[tuple[bytes, ChunkEntry]]:
        """Return up to `limit` entries of one partition with larger IDs, in order."""
        rows = self._parts[p].after(after) if p in self._parts else ()
        return [(row[:KEY_SIZE], _entry(row)) for row in islice(rows, limit)]

    def partition(self, p: int, redundancy: Redundancy) -> list[tuple[bytes, ChunkEntry]]:
        """COMPAT(0.3): all of a partition's entries of one redundancy class, in order."""
        return [row for row in self.page(p, b"", len(self)) if redundancy_of(row[0]) == redundancy]

    def count(self, p: int, redundancy: Redundancy) -> int:
        """Count a partition's chunks of one redundancy class."""
        return self._sums.get(redundancy, {}).get(p, 0) // _ONE_CHUNK

    def partitions(self, redundancy: Redundancy) -> list[int]:
        """Return the partitions that have chunks of one redundancy class, in no fixed order."""
        return [*self._sums.get(redundancy, ())]

    def replication_factors(self) -> tuple[int, ...]:
        """Return the replication factors seen here. The first is 0, the cluster's default."""
        return tuple(redundancy for redundancy in self.classes() if not scheme_in(redundancy))

    def classes(self) -> tuple[Redundancy, ...]:
        """Return the replication factors seen here, and the classes of the stored fragments."""
        return tuple(r for r in sorted(self._sums) if not scheme_in(r) or self._sums[r])

    def __iter__(self) -> Iterator[bytes]:
        """Yield all IDs in order. Concurrent changes are safe, but may be missed."""
        last = b""
        while page := self.after(last, _ITERATION_PAGE):
            yield from (chunk_id for chunk_id, _ in page)
            last = page[-1][0]

    def sparse_summary(self, redundancy: Redundancy) -> bytes:
        """Return the number, count and sum of IDs of each partition with chunks of this class."""
        return b"".join(
            _SPARSE.pack(p, SUMMARY.pack(total // _ONE_CHUNK, (total & _MASK).to_bytes(16)))
            for p, total in self._sums.get(redundancy, {}).items()
        )

    def summary(self, redundancy: Redundancy = 0) -> bytes:
        """Return the count and the sum of IDs of every partition, for one redundancy class."""
        return expand_summary(self.sparse_summary(redundancy))


@lru_cache(maxsize=4096)
def _class_in(tail: bytes) -> Redundancy:
    return redundancy_of(bytes(_CLASS_AT) + tail)


def _entry(row: bytes) -> ChunkEntry:
    return ChunkEntry._make(_FIELDS.unpack_from(row, KEY_SIZE))


def expand_summary(sparse: bytes) -> bytes:
    """Add the empty partitions to a sparse summary. Raises `RemoteProtocolError`."""
    parts = [bytes(SUMMARY.size)] * PARTITIONS
    try:
        for p, part in _SPARSE.iter_unpack(sparse):
            parts[p] = part
    except (struct.error, IndexError) as e:
        raise RemoteProtocolError(f"a summary of chunks is malformed: {e}") from e
    return b"".join(parts)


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
