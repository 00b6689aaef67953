"""Keeps the node's own rows, which have no replica, out of reach of damaged tables.

These few rows must be written in the same batches as replicated rows. In a table they would share
blocks with them, and could not be repaired. Keys with a first byte in `LsmOptions.own` therefore
stay in the log. Each new memtable starts with all of them, in the first record of its segment, and
older segments are removed only when that record is durable. Reads of own rows use only memtables. A
damaged log stops the node anyway. Own rows do not expire.

The row `mark` shows that a memtable started in this way. In an older store the own rows are in
tables, and are read from there once. After recovery, the memtable with the mark and all newer ones
together contain all own rows.
"""

from collections.abc import Sequence

from dfs.metadata.store.memtable import Memtable, Value

Pair = tuple[bytes, Value]
_VALUE = b"\1"  # of the mark: its format


def mark(own: bytes) -> Pair:
    """The row that says that a memtable has all own rows; `own` are their first bytes."""
    return own[:1] + b"kept", _VALUE


def is_own(own: bytes, start: bytes, end: bytes) -> bool:
    """Whether all keys in [start, end) are own ones; an empty `end` is the end of the key space."""
    first = start[:1]
    return b"" != first in own and b"" != end <= bytes((first[0] + 1,))


def rows_of(memtable: Memtable, own: bytes) -> list[Pair]:
    """Return the own rows of a memtable that has them all. Its deletions hide nothing."""
    return [(k, v) for k, v in memtable.data.items() if k[0] in own and v is not None]


def gather(memtables: Sequence[Memtable], own: bytes) -> list[Pair] | None:
    """Collect the own rows from memtables, newest first. None means that some may be in tables."""
    found: dict[bytes, Value] = {}
    for memtable in memtables:
        for key, value in memtable.data.items():
            if key[0] in own:
                found.setdefault(key, value)
    if mark(own)[0] not in found:
        return None
    return [(key, value) for key, value in found.items() if value is not None]


def size(rows: Sequence[Pair]) -> int:
    """Estimate the bytes that rows take in a memtable."""
    memtable = Memtable([])
    memtable.apply(rows)
    return memtable.bytes
