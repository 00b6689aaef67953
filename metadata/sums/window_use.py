"""The part of a volume's table that says where its files need rewriting.

`dfs.volume.ageing` defines the terms. Each number is a sum over the leaves of the tree, and a row
of zeros is deleted. Small files, and files that were written once, therefore have no rows.

- `file_window` has the stray bytes and the seams of a window, the bytes of the extents at those
  seams, and the time of the tree in which the window last changed.
- `window_chunk` has the number of a window's extents in each chunk.
"""

# ruff: noqa: S608 - the queries are put together from constants

import sqlite3
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from dfs.metadata.sums.summary import WindowPart
from dfs.volume import ageing
from dfs.volume.ageing import FilePlace, places_of

SCHEMA = """
CREATE TABLE IF NOT EXISTS file_window (
    ino INT, number INT, stray INT, seams INT, bytes INT, changed INT, PRIMARY KEY (ino, number)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS window_chunk (
    ino INT, number INT, id BLOB, extents INT, PRIMARY KEY (ino, number, id)
) WITHOUT ROWID;
"""
BATCH = 50_000  # rows whose changes are collected in memory
# Seconds without a change after which a window is cold. A database writes its pages in checkpoints
# that are minutes apart.
COLD = 600
QUIET = 50  # the same if no other window has changed either; less than the time between updates
# The share of a window's extents that may be in chunks that other extents use too. Overwrites of a
# copy or of allocated zeros give a half. The copy of an aged window has no extents of its own, and
# rewriting it would take space that no program has written.
MAX_SHARED = 2 / 3

_IS_AGED = "seams >= :min_seams AND bytes <= seams * :seam_cost"  # as `ageing.is_aged`
_IS_OWN = """:max_shared * seams >= (
    SELECT total(extents) FROM window_chunk AS part JOIN chunk USING (id)
    WHERE part.ino = file_window.ino AND part.number = file_window.number AND used > length
)"""
# The absolute value keeps a clock that was once ahead from delaying a window.
_IS_COLD = "(:is_quiet OR abs(:now - changed) >= :cold)"


class WindowTotals(NamedTuple):
    """What the windows of a volume add up to."""

    stray: int = 0  # bytes
    cold: int = 0  # aged windows, including copies
    warm: int = 0  # the other aged windows


class WindowUse:
    """Works within a transaction of the caller. `now` is the time of the tree in ns."""

    def __init__(self, db: sqlite3.Connection, now: int) -> None:
        self._db = db
        self._now = now // 10**9
        # The changes, by inode and window.
        self._stray = Counter[tuple[int, int]]()
        self._seams = Counter[tuple[int, int]]()
        self._bytes = Counter[tuple[int, int]]()
        self._extents: dict[tuple[int, int, bytes], int] = {}

    def count(self, part: WindowPart, sign: int) -> None:
        """Add a part, or with `sign` -1 remove it. Call `flush` after the last one."""
        window = part.ino, part.number
        self._stray[window] += sign * part.stray
        self._seams[window] += sign * part.seams
        self._bytes[window] += sign * part.joinable
        for prefix, length, used, extents in part.chunks:
            if part.seams or used < length:  # No query needs the others.
                key = part.ino, part.number, prefix
                self._extents[key] = self._extents.get(key, 0) + sign * extents
        if len(self._extents) + len(self._stray) > BATCH:
            self.flush()

    def flush(self) -> None:
        """Write the collected changes."""
        keys = sorted(key for key, more in self._extents.items() if more)
        self._db.executemany(
            "INSERT INTO window_chunk VALUES (?, ?, ?, ?)"
            " ON CONFLICT (ino, number, id) DO UPDATE SET extents = extents + excluded.extents",
            [(*key, self._extents[key]) for key in keys],
        )
        self._db.executemany(
            "DELETE FROM window_chunk WHERE (ino, number, id, extents) = (?, ?, ?, 0)", keys
        )
        changed = {(ino, number) for ino, number, _ in keys}
        for changes in (self._stray, self._seams, self._bytes):
            changed.update(window for window, more in changes.items() if more)
        self._db.executemany(
            "INSERT INTO file_window VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (ino, number) DO UPDATE"
            " SET stray = stray + excluded.stray, seams = seams + excluded.seams,"
            " bytes = bytes + excluded.bytes, changed = excluded.changed",
            [(*w, self._stray[w], self._seams[w], self._bytes[w], self._now) for w in changed],
        )
        self._db.executemany(
            "DELETE FROM file_window WHERE (ino, number, stray, seams, bytes) = (?, ?, 0, 0, 0)",
            changed,
        )
        for collected in (self._stray, self._seams, self._bytes, self._extents):
            collected.clear()

    def totals(self) -> WindowTotals:
        """Return the totals."""
        query = (
            f"SELECT total(stray), total({_IS_AGED} AND {_IS_COLD}), total({_IS_AGED})"
            " FROM file_window"
        )
        stray, cold, aged = map(int, self._db.execute(query, self._parameters()).fetchone())
        return WindowTotals(stray, cold, warm=aged - cold)

    def places_of_chunks(self, prefixes: Iterable[bytes]) -> list[FilePlace]:
        """Return the places that refer to these partly dead chunks."""
        self._db.execute("CREATE TEMP TABLE IF NOT EXISTS wanted (id BLOB PRIMARY KEY)")
        self._db.execute("DELETE FROM wanted")
        self._db.executemany("INSERT INTO wanted VALUES (?)", [(prefix,) for prefix in prefixes])
        query = "SELECT DISTINCT ino, number FROM window_chunk WHERE id IN wanted ORDER BY 1, 2"
        return places_of(self._db.execute(query))

    def stray_places(self) -> list[FilePlace]:
        """Return the places with stray bytes, if the volume has too many."""
        if self.totals().stray <= ageing.MAX_STRAY:
            return []
        query = "SELECT ino, number FROM file_window WHERE stray > 0 ORDER BY 1, 2"
        return places_of(self._db.execute(query))

    def aged(self, limit: int) -> list[tuple[int, int]]:
        """Return up to `limit` cold, aged (inode, window) pairs, those that gain most first."""
        query = (
            f"SELECT ino, number FROM file_window WHERE {_IS_AGED} AND {_IS_COLD} AND {_IS_OWN}"
            " ORDER BY bytes / seams LIMIT :limit"
        )
        return self._db.execute(query, self._parameters() | {"limit": limit}).fetchall()

    def _parameters(self) -> dict[str, float]:
        recent = "SELECT 1 FROM file_window WHERE abs(? - changed) < ? LIMIT 1"
        return {
            "min_seams": ageing.MIN_SEAMS,
            "seam_cost": ageing.SEAM_COST,
            "max_shared": MAX_SHARED,
            "now": self._now,
            "cold": COLD,
            "is_quiet": not self._db.execute(recent, (self._now, QUIET)).fetchone(),
        }
