"""The newest journal entries of a volume, cached for replies to clients.

The cache keeps the journal's own bytes objects, so an entry is encoded once for all clients.
"""

from collections import deque
from itertools import islice
from typing import Final

from dfs.volume import entries
from dfs.volume.records.entry_types import CheckpointEntry, unpack_entry

Numbered = tuple[int, bytes]  # (seq, entry)
TAIL_BYTES = 2 << 20  # kept in memory; the journal has more
RESTING_BYTES = 32 << 10  # to which a checkpoint shrinks the cache, so idle volumes cost little
ANSWER_BYTES = 8 << 20  # of entries in one answer
_SEQ: Final = 0  # the position of the seq in the pairs that the tail keeps
_SHORT_ARRAY = 0x90  # the upper four bits that begin a msgpack array of fewer than 16 fields


def kind_of(entry: bytes) -> int:
    """The kind of an encoded entry, without decoding it; -1 for an unknown format.

    An entry is a msgpack array of fewer than 16 fields that starts with two numbers under 128.
    Its first three bytes are thus the array's header, the format version and the kind.
    """
    if len(entry) < 3 or entry[0] & 0xF0 != _SHORT_ARRAY or entry[1] != entries.VERSION:
        return -1
    return entry[2]


def checkpoint_in(data: bytes) -> CheckpointEntry | None:
    """Decode an entry if it is a checkpoint."""
    entry = unpack_entry(data) if kind_of(data) == entries.CHECKPOINT else None
    return entry if isinstance(entry, CheckpointEntry) else None


class JournalTail:
    """The newest consecutive entries, and the size of those that no checkpoint covers."""

    __slots__ = ("_bytes", "_entries", "_uncovered", "uncovered_bytes")

    def __init__(self) -> None:
        self._entries: deque[Numbered] = deque()
        self._bytes = 0
        self._uncovered: deque[tuple[int, int]] = deque()  # (seq, size)
        self.uncovered_bytes = 0

    def append(self, seq: int, entry: bytes) -> None:
        """Add the next entry. A gap discards the entries before it."""
        cached = self._entries
        size = len(entry)
        if cached and cached[-1][_SEQ] != seq - 1:
            cached.clear()
            self._bytes = 0
        cached.append((seq, entry))
        self._bytes += size
        while self._bytes > TAIL_BYTES and len(cached) > 1:
            _, dropped = cached.popleft()
            self._bytes -= len(dropped)
        if kind_of(entry) != entries.CHECKPOINT:
            self._uncovered.append((seq, size))
            self.uncovered_bytes += size

    def cover(self, seq: int) -> None:
        """Record that a checkpoint covers all entries up to `seq`."""
        uncovered = self._uncovered
        while uncovered and uncovered[0][_SEQ] <= seq:
            _, size = uncovered.popleft()
            self.uncovered_bytes -= size
        cached = self._entries
        while self._bytes > RESTING_BYTES and cached[0][_SEQ] <= seq:
            _, dropped = cached.popleft()
            self._bytes -= len(dropped)

    @property
    def uncovered(self) -> int:
        """The number of entries that no checkpoint covers, not counting checkpoint entries."""
        return len(self._uncovered)

    def between(self, after: int, upto: int) -> tuple[Numbered, ...] | None:
        """Entries in (after, upto], the oldest `ANSWER_BYTES` of them; None if not all are held."""
        if upto <= after:
            return ()
        cached = self._entries
        if not cached:
            return None
        oldest = cached[0][_SEQ]
        newest = cached[-1][_SEQ]
        if after + 1 < oldest or upto > newest:
            return None
        first = after + 1 - oldest
        count = upto - after
        if count == 1 and upto == newest:
            return (cached[-1],)
        found = tuple(islice(cached, first, first + count))
        size = 0
        for i, (_, entry) in enumerate(found):
            size += len(entry)
            if size > ANSWER_BYTES and i > 0:
                return found[:i]
        return found

    def __len__(self) -> int:
        return len(self._entries)
