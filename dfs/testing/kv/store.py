"""An in-memory table with the durability of a disk, in place of `dfs.metadata.store.Store`.

`get` and `scan` see every batch at once.  A crash keeps the synced batches and a random prefix of
the others, and a full disk refuses batches.  After a failed sync, the batches stay visible, but the
next crash loses those that were not written again.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Sequence
from random import Random

from dfs.errors import DiskFull

Op = tuple[bytes, bytes | None]  # None: delete


def cut_page(
    rows: list[tuple[bytes, bytes]], end: bytes = b"", max_bytes: int = 0
) -> list[tuple[bytes, bytes]]:
    """Apply the `end` and `max_bytes` of `Store.scan` to the rows that a fake store has found."""
    size = 0
    for i, (key, value) in enumerate(rows):
        if b"" < end <= key or 0 < max_bytes <= size:
            return rows[:i]
        size += len(value)
    return rows


class DictStore:
    """Rows in key order, with undo records for the unsynced batches."""

    def __init__(self, rows: dict[bytes, bytes] | None = None) -> None:
        self._rows = dict(rows or {})
        self._keys = sorted(self._rows)
        self._undo: list[list[Op]] = []  # per batch since the last sync, in order
        self._doubtful: dict[bytes, bytes | None] = {}  # key -> what the disk has, if anything
        self.full = False

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def scan(
        self,
        prefix: bytes,
        after: bytes = b"",
        limit: int = 1000,
        *,
        end: bytes = b"",
        max_bytes: int = 0,
    ) -> list[tuple[bytes, bytes]]:
        """Up to `limit` rows of the prefix with keys greater than `after`."""
        keys = self._keys
        rows = self._rows
        at = bisect_left(keys, prefix) if after < prefix else bisect_right(keys, after)
        found = []
        for key in keys[at : at + limit]:
            if not key.startswith(prefix):
                break
            found.append((key, rows[key]))
        return cut_page(found, end, max_bytes)

    def rows(self) -> dict[bytes, bytes]:
        return dict(self._rows)

    def batch(self, ops: Sequence[Op]) -> None:
        """Apply at once; raises `DiskFull` and changes nothing while the disk is full."""
        if self.full:
            raise DiskFull("the simulated disk is full: wait until it has room again")
        undo = [(key, self._rows.get(key)) for key, _ in ops]
        for key, value in ops:
            self._set(key, value)
            self._doubtful.pop(key, None)
        self._undo.append(undo)

    @property
    def dirty(self) -> bool:
        """Whether a crash now could lose something."""
        return bool(self._undo)

    def mark(self) -> int:
        """How many batches wait for a sync."""
        return len(self._undo)

    def sync(self, upto: int | None = None) -> None:
        """Make the first `upto` unsynced batches durable, by default all."""
        del self._undo[:upto]

    def fail_sync(self) -> None:
        """Fail a sync: the unsynced batches stay visible, but no later sync covers them."""
        for undo in self._undo:
            for key, value in undo:
                self._doubtful.setdefault(key, value)
        self._undo.clear()

    def write_again(self) -> None:
        """Make durable what a failed sync left behind."""
        self._doubtful.clear()

    def crash(self, random: Random) -> int:
        """Lose a random suffix of the unsynced batches, and return its length."""
        keep = random.randint(0, len(self._undo))
        lost = self._undo[keep:]
        for undo in reversed(lost):
            for key, value in reversed(undo):
                self._set(key, value)
        self._undo.clear()
        for key, value in self._doubtful.items():
            self._set(key, value)
        self._doubtful.clear()
        return len(lost)

    def _set(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            if self._rows.pop(key, None) is not None:
                del self._keys[bisect_left(self._keys, key)]
        else:
            if key not in self._rows:
                insort(self._keys, key)
            self._rows[key] = value
