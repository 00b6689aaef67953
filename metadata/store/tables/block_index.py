"""The in-memory index of a table's blocks, at 12 bytes a block.

It keeps only the first eight bytes of each block's first key, which tell hashes apart. Blocks that
share a prefix keep their whole first keys. One case stays open: a key with the prefix of exactly
one block may sort before that block's first key, and then belongs to the previous block.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import pairwise
from sys import getsizeof

BYTES_PER_BLOCK = 12


def _prefix(key: bytes) -> int:
    return int.from_bytes(key[:8].ljust(8, b"\0"))


class TableIndex:
    """Finds the blocks of a table by key. `size` is its memory in bytes."""

    __slots__ = ("_prefixes", "_ties", "offsets", "size")

    def __init__(self, first_keys: Sequence[bytes], offsets: Sequence[int]) -> None:
        """`offsets` has one more element than `first_keys`: the end of the last block."""
        prefixes = list(map(_prefix, first_keys))
        self._prefixes = array("Q", prefixes)
        self.offsets = array("Q" if offsets[-1] >> 32 else "I", offsets)
        self._ties = {
            prefix: first_keys[bisect_left(prefixes, prefix) : bisect_right(prefixes, prefix)]
            for prefix in {a for a, b in pairwise(prefixes) if a == b}
        }
        self.size = sum(map(getsizeof, (self._prefixes, self.offsets, self._ties)))
        for prefix, keys in self._ties.items():
            self.size += getsizeof(prefix) + getsizeof(keys) + sum(map(getsizeof, keys))

    def last_candidate(self, key: bytes) -> int:
        """The block that would hold `key`, or the one after it; -1 if all blocks are greater."""
        prefix = _prefix(key)
        i = bisect_right(self._prefixes, prefix) - 1
        tied = self._ties.get(prefix)
        return i if tied is None else i - len(tied) + bisect_right(tied, key)

    def blocks(self, start: bytes, end: bytes = b"") -> range:
        """The blocks with keys in [start, end), and at most one more on each side."""
        first = self.last_candidate(start)
        prefix = _prefix(start)
        if self._prefixes[first] == prefix and prefix not in self._ties:
            first -= 1
        return range(max(0, first), self.last_candidate(end) + 1 if end else len(self._prefixes))
