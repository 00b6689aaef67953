"""The memtable: the newest writes, in a dict whose keys are sorted on demand.

A dict insert is ten times cheaper than an insert into a sorted container. The first scan or flush
after a write sorts the keys, and timsort merges the new ones in one pass.
"""

from bisect import insort
from collections.abc import Iterable

OVERHEAD = 120  # bytes of a dict slot, two object headers and a place in the key list
_FEW = 256  # new keys that are cheaper to insert than a pass that compares all keys
_EXPIRY = 90  # bytes of the pair and the number of a value that expires

Value = bytes | None | tuple[bytes, int]  # None: deleted; with seconds since the epoch: expires


class Memtable:
    """Maps keys to values or deletions; `segments` are the log segments with the same data."""

    __slots__ = (
        "__weakref__", "_new", "_sorted", "bytes", "data", "deleted", "end", "expiring", "segments",
    )  # fmt: skip

    def __init__(self, segments: list[int]) -> None:
        self.data: dict[bytes, Value] = {}
        self.bytes = 0
        self.deleted: dict[bytes, int] = {}  # deletions of older keys, by their first byte
        self.expiring = False  # whether any value may expire
        self.segments = segments
        self.end = 0  # log position after the last of them, known once the memtable is frozen
        self._sorted: list[bytes] = []
        self._new: list[bytes] = []

    def apply(self, ops: Iterable[tuple[bytes, Value]]) -> None:
        """Apply one batch."""
        data = self.data
        new = self._new
        size = self.bytes
        for key, value in ops:
            if key in data:
                old = data[key]
                if old is not None:
                    size -= len(old) if isinstance(old, bytes) else _EXPIRY + len(old[0])
            else:
                new.append(key)
                size += len(key) + OVERHEAD
                if value is None:
                    self.deleted[key[:1]] = self.deleted.get(key[:1], 0) + 1
            if isinstance(value, bytes):
                size += len(value)
            elif value is not None:
                size += _EXPIRY + len(value[0])
                self.expiring = True
            data[key] = value
        self.bytes = size

    def sorted_keys(self) -> list[bytes]:
        """All keys, ascending; the list is replaced, never changed, by later calls."""
        if self._new:
            if len(self._new) <= _FEW:
                self._sorted = self._sorted.copy()
                for key in self._new:
                    insort(self._sorted, key)
            else:
                self._sorted = self._sorted + self._new
                self._sorted.sort()
            self._new = []
        return self._sorted

    def copy(self) -> Memtable:
        """Copy the current state, for a snapshot."""
        other = Memtable(self.segments)
        other.data = self.data.copy()
        other.bytes = self.bytes
        other.expiring = self.expiring
        other._sorted = self.sorted_keys()
        return other
