"""Tells whether another client has changed the very ranges that some writes will overwrite."""

from collections.abc import Sequence

from dfs.client.data.contents import find_extents
from dfs.client.posix.attributes import get_inode
from dfs.volume.extents import Piece, plan_read
from dfs.volume.view import Txn


class OverwrittenRanges:
    """The committed content below some writes. It is unknown until `remember`."""

    def __init__(self, ino: int, ranges: Sequence[range]) -> None:
        self._ino = ino
        self._ranges = ranges
        self._size = 0
        self._pieces: list[list[Piece]] | None = None

    def remember(self, txn: Txn) -> None:
        """Take note of the present content."""
        self._size = get_inode(txn, self._ino).size
        self._pieces = self._find(txn)

    def are_untouched(self, txn: Txn) -> bool:
        """Return whether the ranges have the same extents, and the file has not shrunk."""
        if self._pieces is None or get_inode(txn, self._ino).size < self._size:
            return False
        return self._find(txn) == self._pieces

    def _find(self, txn: Txn) -> list[list[Piece]]:
        return [
            plan_read(find_extents(txn, self._ino, each.start, each.stop), each.start, len(each))
            for each in self._ranges
        ]
