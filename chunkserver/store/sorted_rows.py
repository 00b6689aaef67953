"""An ordered table of fixed-size rows that needs no Python object for each row.

The rows are packed into small blocks, each of which covers a range of keys, like the leaves of a
B-tree. Rows within a block are unsorted, so an insertion is an append. Keys are hashes. A block's
*tags* repeat one byte of each key, so that a search rarely compares more than one row.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator

KEY_SIZE = 32  # bytes at the start of each row
ROW_SIZE = 60
BLOCK_ROWS = 96  # at which a block is split

_TAG = 15  # its position in a key; neighbours share the first bytes, and fragments the last
_SPLITTERS = [struct.Struct(f"{ROW_SIZE}s" * rows) for rows in range(BLOCK_ROWS + 1)]


class SortedRows:
    """Rows of `ROW_SIZE` bytes with unique keys."""

    __slots__ = ("_blocks", "_bounds", "_tags")

    def __init__(self) -> None:
        self._blocks = [bytearray()]
        self._tags = [bytearray()]
        self._bounds: list[bytes] = []  # the smallest possible key of each block but the first

    def get(self, key: bytes) -> bytes:
        """Return the row with this key, or `b""`."""
        number = bisect_right(self._bounds, key)
        at = self._find(number, key) if len(key) == KEY_SIZE else -1
        return bytes(self._blocks[number][at : at + ROW_SIZE]) if at >= 0 else b""

    def put(self, key: bytes, row: bytes) -> bytes:
        """Store a row that begins with `key`. Return the row that it replaces, or `b""`."""
        number = bisect_right(self._bounds, key)
        block = self._blocks[number]
        tags = self._tags[number]
        if key[_TAG] in tags and (at := self._find(number, key)) >= 0:
            old = block[at : at + ROW_SIZE]
            block[at : at + ROW_SIZE] = row
            return bytes(old)
        block += row
        tags.append(key[_TAG])
        if len(tags) >= BLOCK_ROWS:
            rows = _sorted(block)
            half = len(rows) // 2
            self._replace(number, 1, b"".join(rows[:half]), b"".join(rows[half:]))
            self._bounds.insert(number, rows[half][:KEY_SIZE])
        return b""

    def pop(self, key: bytes) -> bytes:
        """Remove the row with this key and return it, or `b""`."""
        number = bisect_right(self._bounds, key)
        block = bytes(self._blocks[number])
        at = self._find(number, key)
        if at < 0:
            return b""
        self._replace(number, 1, block[:at] + block[at + ROW_SIZE :])
        if self._bounds:
            left = max(0, number - 1)
            pair = self._blocks[left : left + 2]
            if not all(pair) or sum(map(len, pair)) <= BLOCK_ROWS * ROW_SIZE // 2:
                self._replace(left, 2, b"".join(pair))
                del self._bounds[left]
        return block[at : at + ROW_SIZE]

    def after(self, key: bytes) -> Iterator[bytes]:
        """Yield the rows with larger keys, in order. The table must not change meanwhile."""
        first = bisect_right(self._bounds, key)
        yield from (row for row in _sorted(self._blocks[first]) if row[:KEY_SIZE] > key)
        for number in range(first + 1, len(self._blocks)):
            yield from _sorted(self._blocks[number])

    def _find(self, number: int, key: bytes) -> int:
        """Return the offset of a key's row in a block, or -1."""
        block = self._blocks[number]
        tags = self._tags[number]
        row = -1
        while (row := tags.find(key[_TAG], row + 1)) >= 0:
            if block.startswith(key, row * ROW_SIZE):
                return row * ROW_SIZE
        return -1

    def _replace(self, first: int, count: int, *blocks: bytes) -> None:
        self._blocks[first : first + count] = map(bytearray, blocks)
        self._tags[first : first + count] = [bytearray(block[_TAG::ROW_SIZE]) for block in blocks]


def _sorted(block: bytearray) -> list[bytes]:
    return sorted(_SPLITTERS[len(block) // ROW_SIZE].unpack(block))
