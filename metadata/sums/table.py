"""The SQLite table with the sums of one volume. README.md has its invariants.

An update first summarizes the nodes of the new tree that the table lacks. This step commits as it
goes, and can continue with any later tree. One transaction then compares the old and the new tree
by their summaries, level by level, and applies the leaves that differ. It visits each changed
directory and each old or new ancestor once, so a moved directory costs the same whatever it holds.

The *sums* of a directory are (file sizes, files, directories, held bytes) of everything below it.
`dfs.volume.held` defines held and extra bytes. The database has these tables, and those of
`chunk_use.py` and `window_use.py`:

- `node` has the *summary* of each tree node, by its hash (`name`). That is a `LeafSummary` at level
  0, and the hashes of the children above. `counted` is 1 if the sums include the node.
- `directory` has the parent and the sums of each directory. Parent 0 means none.
- `border` has the total `InodePart` of each inode whose items may span several leaves.
- `head` has one row, which names the tree that the sums describe.
"""

import contextlib
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.ids import ROOT_INO
from dfs.errors import Corrupt, StoreFailed
from dfs.metadata.sums import chunk_use, window_use
from dfs.metadata.sums.chunk_use import ChunkUse
from dfs.metadata.sums.summary import (
    LARGEST,
    NO_DIRECTORY,
    NOTHING,
    InodePart,
    LeafSummary,
    Sums,
    WindowPart,
    plus,
    summarize,
)
from dfs.metadata.sums.window_use import WindowUse
from dfs.system.sqlite import open_database
from dfs.volume.dead_space import DataSpace
from dfs.volume.held import WHOLE_VOLUME
from dfs.volume.trees.node import TreeNode, decode
from dfs.wire.methods.sums_rpc import WastefulReply

BATCH_NODES = 256  # tree nodes in memory, for each level
_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS node (id BLOB PRIMARY KEY, level INT, summary BLOB, counted INT);
CREATE INDEX IF NOT EXISTS uncounted ON node (counted) WHERE counted = 0;
CREATE TABLE IF NOT EXISTS directory (
    ino INTEGER PRIMARY KEY, parent INT, bytes TEXT, files INT, directories INT, held TEXT
);
CREATE TABLE IF NOT EXISTS border (ino INTEGER PRIMARY KEY, part BLOB);
CREATE TABLE IF NOT EXISTS head (one INTEGER PRIMARY KEY, root BLOB, seq INT, time INT);
"""

FetchNodes = Callable[[Sequence[bytes]], Awaitable[dict[bytes, bytes]]]


class SummedTree(NamedTuple):
    """A checkpoint of a volume. `time` is the wall time in ns at which it was current."""

    root: bytes
    seq: int
    time: int


class SumsTable:
    """The sums of one tree, and the summaries of tree nodes from which they are updated."""

    def __init__(self, path: str) -> None:
        """Open or create the database. Raises `sqlite3.Error`."""
        self._db = open_database(path)
        try:
            self._db.executescript(_SCHEMA + chunk_use.SCHEMA + window_use.SCHEMA)
        except sqlite3.Error:
            self._db.close()
            raise

    def close(self) -> None:
        """Close the database."""
        self._db.close()

    def read(self, inos: Iterable[int]) -> tuple[SummedTree | None, tuple[Sums, ...]]:
        """Return the summed tree, if there is one yet, and the sums of these directories in it."""
        with self._db:
            self._db.execute("BEGIN")  # An update may commit between two queries.
            return self._head(), tuple(map(self._sums, inos))

    def _sums(self, ino: int) -> Sums:
        if ino == WHOLE_VOLUME:
            _, below_root = self._directory(ROOT_INO)
            _, orphans = self._directory(NO_DIRECTORY)
            found = plus(below_root, orphans)
        else:
            _, found = self._directory(ino)
        size, files, directories, held = found
        return min(size, LARGEST), files, directories, min(held, LARGEST)

    def space(self) -> DataSpace:
        """Return the live and dead bytes of the summed tree."""
        return ChunkUse(self._db).space()

    def wasteful(self) -> list[bytes]:
        """Return the prefixes of the chunks that should be cleaned now."""
        return ChunkUse(self._db).wasteful()

    def cleaning_plan(self) -> WastefulReply:
        """Return the chunks that should be cleaned now, and the places to visit."""
        with self._db:
            self._db.execute("BEGIN")  # An update may commit between two queries.
            windows = self.windows()
            prefixes = self.wasteful()
            places = windows.places_of_chunks(prefixes) if prefixes else []
            stray = windows.stray_places()
            return WastefulReply(
                self.space(), prefixes=tuple(prefixes), places=tuple(places), stray=tuple(stray)
            )

    def windows(self) -> WindowUse:
        """Return the windows of the summed tree."""
        head = self._head()
        return WindowUse(self._db, head.time if head else 0)

    def confirm(self, tree: SummedTree) -> bool:
        """Record the newer entry and time if the table has this tree; return whether it has."""
        with self._db:
            update = "UPDATE head SET seq = ?, time = ? WHERE root = ?"
            return self._db.execute(update, (tree.seq, tree.time, tree.root)).rowcount > 0

    async def advance(self, to: SummedTree, fetch: FetchNodes, go_on: Callable[[], bool]) -> bool:
        """Work towards the sums of another tree, and return whether the table has them now.

        It stops when `go_on` returns False, but only after some progress. The next call may name
        another tree. Raises `Corrupt` and the errors of `fetch`.
        """
        if to.root and not await self._load((to.root,), fetch, go_on):
            return False
        with self._db:
            self._switch(to)
        return True

    # ------------------------------------------------------------------ summaries of nodes

    async def _load(
        self, names: Sequence[bytes], fetch: FetchNodes, go_on: Callable[[], bool]
    ) -> bool:
        """Store the summaries of these subtrees. A node is stored after all nodes below it.

        Returns False if `go_on` has stopped the work before its end.
        """
        known = "SELECT 1 FROM node WHERE id = ?"
        absent = [name for name in names if not self._db.execute(known, (name,)).fetchone()]
        for start in range(0, len(absent), BATCH_NODES):
            page = absent[start : start + BATCH_NODES]
            blobs = await fetch(page)
            nodes = [(name, decode(blobs.pop(name))) for name in page]
            self._store([(name, node) for name, node in nodes if not node.level])
            for name, node in nodes:
                if node.level:
                    if not await self._load(node.values, fetch, go_on):
                        return False
                    self._store([(name, node)])
                    if name != absent[-1] and not go_on():
                        return False
            if page[-1] != absent[-1] and not go_on():
                return False
        return True

    def _store(self, nodes: Sequence[tuple[bytes, TreeNode]]) -> None:
        rows = [
            (name, node.level, pack(tuple(node.values) if node.level else tuple(summarize(node))))
            for name, node in nodes
        ]
        with self._db:
            self._db.executemany("INSERT INTO node VALUES (?, ?, ?, 0)", rows)

    def _node(self, name: bytes) -> tuple[int, Any]:
        query = "SELECT level, summary FROM node WHERE id = ?"
        level, summary = self._db.execute(query, (name,)).fetchone()
        return level, unpack(summary)

    def _changed_leaves(self, old: bytes, new: bytes) -> Iterator[tuple[int, LeafSummary]]:
        """Yield (-1 or 1, summary) for the leaves of only one tree, and forget the old nodes.

        -1 marks a leaf of the old tree, and 1 a leaf of the new one. A root of b"" has no nodes.
        """
        levels: dict[int, Counter[bytes]] = defaultdict(Counter)
        for sign, root in ((-1, old), (1, new)):
            if root:
                root_level, _ = self._node(root)
                levels[root_level][root] += sign
        for level in range(max(levels, default=-1), -1, -1):
            for name, sign in _side_by_side(levels.pop(level, Counter())):
                _, summary = self._node(name)
                if sign < 0:
                    self._db.execute("DELETE FROM node WHERE id = ?", (name,))
                else:
                    self._db.execute("UPDATE node SET counted = 1 WHERE id = ?", (name,))
                if level:
                    levels[level - 1].update(dict.fromkeys(summary, sign))
                else:
                    yield sign, LeafSummary(*summary)

    # ------------------------------------------------------------------ sums of directories

    def _switch(self, to: SummedTree) -> None:
        """Change the sums to those of `to`, whose summaries are all stored."""
        head = self._head()
        added: dict[int, Sums] = defaultdict(lambda: NOTHING)  # directly in a directory
        parents: dict[int, int] = {}  # of the directories in changed leaves; 0: removed
        borders: dict[int, list[int]] = defaultdict(lambda: [*InodePart()])  # their changes
        chunks = ChunkUse(self._db)
        windows = WindowUse(self._db, to.time)
        for sign, leaf in self._changed_leaves(head.root if head else b"", to.root):
            for parent, *sums in leaf.contents:
                added[parent] = plus(added[parent], sums, sign)
            for ino, parent in leaf.directories:
                # Leaves come in any order, so an old leaf must not undo what a new one has set.
                parents[ino] = parent if sign > 0 else parents.get(ino, 0)
            for ino, *part in leaf.borders:
                borders[ino] = [a + sign * b for a, b in zip(borders[ino], part, strict=True)]
            chunks.count(leaf, sign)
            for window in leaf.windows:
                windows.count(WindowPart(*window), sign)
        chunks.flush()
        for ino, change in borders.items():
            if any(change):
                self._change_border(ino, change, added, windows)
        windows.flush()
        self._propagate(added, parents)
        self._db.execute("DELETE FROM node WHERE counted = 0")  # of trees that were given up
        self._db.execute("INSERT OR REPLACE INTO head VALUES (1, ?, ?, ?)", to)

    def _change_border(
        self, ino: int, change: Sequence[int], added: dict[int, Sums], windows: WindowUse
    ) -> None:
        """Count the extra and stray bytes of an inode whose items may span leaves."""
        row = self._db.execute("SELECT part FROM border WHERE ino = ?", (ino,)).fetchone()
        old = InodePart(*unpack(row[0])) if row else InodePart()
        new = InodePart(*(a + b for a, b in zip(old, change, strict=True)))
        for sign, whole in ((-1, old), (1, new)):
            if whole.home and whole.extra:
                added[whole.home] = plus(added[whole.home], (0, 0, 0, whole.extra), sign)
            if (correction := whole.stray_correction(ino)).stray:
                windows.count(correction, sign)
        if any(new):
            self._db.execute("INSERT OR REPLACE INTO border VALUES (?, ?)", (ino, pack(tuple(new))))
        else:
            self._db.execute("DELETE FROM border WHERE ino = ?", (ino,))

    def _propagate(self, added: dict[int, Sums], parents: dict[int, int]) -> None:
        """Update the changed directories and their old and new ancestors, each of them once."""
        old: dict[int, tuple[int, Sums]] = {}  # directory -> its stored parent and sums
        wanted = [*added, *parents]
        while wanted:
            ino = wanted.pop()
            if ino and ino not in old:
                old[ino] = self._directory(ino)
                old_parent, _ = old[ino]
                new_parent = parents.setdefault(ino, old_parent)
                wanted += old_parent, new_parent
        new = {ino: plus(sums, added.get(ino, NOTHING)) for ino, (_, sums) in old.items()}
        # Take each directory out of its old parent. Then add it to its new parent, bottom up.
        for parent, sums in old.values():
            if parent:
                new[parent] = plus(new[parent], sums, -1)
        waiting = Counter(parents.values())  # for the sums of so many subdirectories
        ready = [ino for ino in new if not waiting[ino]]
        while ready:
            ino = ready.pop()
            parent = parents[ino]
            sums = new.pop(ino)
            self._put_directory(ino, parent, sums)
            if parent:
                new[parent] = plus(new[parent], sums)
                waiting[parent] -= 1
                if not waiting[parent]:
                    ready.append(parent)
        if new:
            raise Corrupt(f"directory {min(new):x} is its own ancestor: run `dfs fsck`")

    def _directory(self, ino: int) -> tuple[int, Sums]:
        """The parent of a directory, or 0, and its sums."""
        query = "SELECT parent, bytes, files, directories, held FROM directory WHERE ino = ?"
        row = self._db.execute(query, (ino,)).fetchone() if ino <= LARGEST else None
        if not row:
            return 0, NOTHING
        parent, size, files, directories, held = row
        return parent, (int(size), files, directories, int(held))

    def _put_directory(self, ino: int, parent: int, sums: Sums) -> None:
        if parent or any(sums):
            # Sparse files can add up to more than SQLite's 64 bits, so the bytes are text.
            size, files, directories, held = sums
            row = ino, parent, str(size), files, directories, str(held)
            self._db.execute("INSERT OR REPLACE INTO directory VALUES (?, ?, ?, ?, ?, ?)", row)
        else:
            self._db.execute("DELETE FROM directory WHERE ino = ?", (ino,))

    def _head(self) -> SummedTree | None:
        row = self._db.execute("SELECT root, seq, time FROM head").fetchone()
        return SummedTree(*row) if row else None


def _side_by_side(signs: Counter[bytes]) -> list[tuple[bytes, int]]:
    """Order the nodes of only one tree so that both trees advance at the same pace.

    Most of a leaf then cancels out against its new version in memory, and costs no row a write.
    """
    ranked = []
    for sign in (-1, 1):
        names = [name for name in signs if signs[name] * sign > 0]
        ranked += [(position / len(names), name) for position, name in enumerate(names)]
    return [(name, signs[name]) for _, name in sorted(ranked)]


@contextlib.contextmanager
def opened_table(path: str) -> Iterator[SumsTable]:
    """Open the table at `path`. Raises `StoreFailed`; a damaged file is removed first."""
    try:
        Path(path).parent.mkdir(exist_ok=True)
        with contextlib.closing(SumsTable(path)) as table:
            yield table
    except (sqlite3.OperationalError, OSError) as e:
        raise StoreFailed(f"{path}: {e}; check the free space and the health of the disk") from e
    except sqlite3.DatabaseError as e:
        remove_table(path)
        raise StoreFailed(f"{path}: {e}; the file was removed, and is being rebuilt") from e


def remove_table(path: str) -> None:
    """Delete the files of a table that is not open. Raises `StoreFailed`."""
    try:
        for suffix in ("-wal", "-shm", ""):
            Path(path + suffix).unlink(missing_ok=True)
    except OSError as e:
        raise StoreFailed(f"{path}: {e.strerror}; check the health of the disk") from e
