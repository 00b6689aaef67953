"""The part of a volume's table that says how much of each chunk its files use."""

import sqlite3

from dfs.metadata.sums.summary import LeafSummary
from dfs.volume.dead_space import MAX_WASTEFUL, DataSpace

# Several extents may use the same bytes, so `used` can exceed `length`.
SCHEMA = """
CREATE TABLE IF NOT EXISTS chunk (id BLOB PRIMARY KEY, length INT, used INT) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS space AS SELECT 0 AS in_chunks, 0 AS dead, 0 AS inline;
CREATE TRIGGER IF NOT EXISTS chunk_added AFTER INSERT ON chunk BEGIN
  UPDATE space SET in_chunks = in_chunks + new.length, dead = dead + max(0, new.length - new.used);
END;
CREATE TRIGGER IF NOT EXISTS chunk_changed AFTER UPDATE ON chunk BEGIN
  UPDATE space SET dead = dead + max(0, new.length - new.used) - max(0, old.length - old.used);
END;
CREATE TRIGGER IF NOT EXISTS chunk_removed AFTER DELETE ON chunk BEGIN
  UPDATE space SET in_chunks = in_chunks - old.length, dead = dead - max(0, old.length - old.used);
END;
"""
BATCH = 50_000  # chunks whose changes are collected in memory


class ChunkUse:
    """Works within a transaction of the caller."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._changes: dict[bytes, tuple[int, int]] = {}  # ID -> length, and more bytes in use
        self._inline = 0

    def count(self, leaf: LeafSummary, sign: int) -> None:
        """Add a leaf, or with `sign` -1 remove it. Call `flush` after the last one."""
        self._inline += sign * leaf.inline
        for *_, chunks in leaf.windows:
            for prefix, length, used, _ in chunks:
                _, before = self._changes.get(prefix, (0, 0))
                self._changes[prefix] = length, before + sign * used
        if len(self._changes) > BATCH:
            self.flush()

    def flush(self) -> None:
        """Write the collected changes."""
        rows = [(prefix, length, more) for prefix, (length, more) in self._changes.items() if more]
        self._db.executemany(
            "INSERT INTO chunk VALUES (?, ?, ?)"
            " ON CONFLICT (id) DO UPDATE SET used = used + excluded.used",
            rows,
        )
        self._db.executemany("DELETE FROM chunk WHERE id = ? AND used = 0", [r[:1] for r in rows])
        self._db.execute("UPDATE space SET inline = inline + ?", (self._inline,))
        self._changes.clear()
        self._inline = 0

    def space(self) -> DataSpace:
        """Return the totals."""
        return DataSpace(*self._db.execute("SELECT in_chunks, dead, inline FROM space").fetchone())

    def wasteful(self) -> list[bytes]:
        """Return the emptiest chunks that hold the `DataSpace.excess`."""
        left = self.space().excess
        found = []
        if left > 0:
            rows = self._db.execute(
                "SELECT id, length - used FROM chunk WHERE 3 * used < 2 * length"
                " ORDER BY 1.0 * used / length LIMIT ?",
                (MAX_WASTEFUL,),
            )
            for prefix, dead in rows.fetchall():
                found.append(prefix)
                if (left := left - dead) <= 0:
                    break
        return found
