"""The collector's SQLite database of reference counts and garbage.

It is scratch data in the node's directory, and is rebuilt from the trees whenever it no longer
matches them. Unreferenced objects have no count row. IDs are truncated to 16 bytes, which is enough
for a hundred million objects. A cycle changes the counts in one transaction. Triggers keep the
sums, so that no cycle reads the tables of objects in full.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from dfs.base.codec import pack, unpack
from dfs.errors import Corrupt, DiskFull, StoreFailed, leaves
from dfs.metadata.gc import ledger, object_ids
from dfs.metadata.gc.ledger import FamilyLedger
from dfs.metadata.gc.object_ids import SHORT, short_pages
from dfs.system.sqlite import open_database
from dfs.system.vfs import pathcheck
from dfs.wire.reports.gc_status import GcChunkStatus, GcTotals

FORMAT = 3  # Earlier formats lack the ledger.
CACHE = 32 << 10  # KiB
NODE, CHUNK = object_ids.NODE, object_ids.CHUNK
AT_REPLICAS = -1
COUNT, RELEASE = 1, -1  # the queues of tree nodes; see `counting.py`
_CHECKSUM = "-checksum"  # ends the name of the file with the BLAKE3 digest of the database

NO_ORPHANS = "no orphans in "  # a volume, by its id in hex: begins the name of a note
OVER = "over "  # a quota: the same
ONLY_READ = "only read "  # a volume: the same
_TREE_BYTES = "tree bytes of "  # a family, by its salt in hex: the same
_SCHEMA = """
CREATE TABLE node (id BLOB PRIMARY KEY, n INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE chunk (id BLOB PRIMARY KEY, n INTEGER NOT NULL, size INTEGER NOT NULL,
                    ino INTEGER NOT NULL, family BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE root (id BLOB PRIMARY KEY, family BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE head (volume BLOB PRIMARY KEY, root BLOB NOT NULL, before BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE waiting (kind INTEGER, id BLOB, place INTEGER, family BLOB NOT NULL,
                      since INTEGER NOT NULL, size INTEGER NOT NULL,
                      PRIMARY KEY (kind, id, place)) WITHOUT ROWID;
CREATE TABLE server (kind INTEGER, number INTEGER, cursor BLOB NOT NULL,
                     PRIMARY KEY (kind, number)) WITHOUT ROWID;
CREATE TABLE note (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE size (id BLOB PRIMARY KEY, files INTEGER, inodes INTEGER,
                   stored INTEGER, items INTEGER) WITHOUT ROWID;
CREATE TABLE queued (queue INTEGER, root BLOB, family BLOB, id BLOB);
CREATE INDEX queued_by_root ON queued (queue, root);
CREATE INDEX queued_by_id ON queued (queue, id);

CREATE TABLE family (id BLOB PRIMARY KEY, chunks INTEGER, size INTEGER) WITHOUT ROWID;
CREATE TRIGGER chunk_added AFTER INSERT ON chunk BEGIN
  INSERT INTO family VALUES (new.family, 1, new.size)
  ON CONFLICT (id) DO UPDATE SET chunks = chunks + 1, size = size + new.size; END;
CREATE TRIGGER chunk_removed AFTER DELETE ON chunk BEGIN
  UPDATE family SET chunks = chunks - 1, size = size - old.size WHERE id = old.family;
  DELETE FROM family WHERE id = old.family AND chunks = 0; END;
CREATE TABLE total AS SELECT 0 AS nodes, 0 AS waiting, 0 AS size;
CREATE TRIGGER node_added AFTER INSERT ON node BEGIN UPDATE total SET nodes = nodes + 1; END;
CREATE TRIGGER node_removed AFTER DELETE ON node BEGIN UPDATE total SET nodes = nodes - 1; END;
CREATE TRIGGER garbage_added AFTER INSERT ON waiting BEGIN
  UPDATE total SET waiting = waiting + 1, size = size + new.size; END;
CREATE TRIGGER garbage_removed AFTER DELETE ON waiting BEGIN
  UPDATE total SET waiting = waiting - 1, size = size - old.size; END;
"""


class Reference(NamedTuple):
    """The references of some extents to one chunk."""

    chunk_id: bytes
    size: int  # plain bytes of the chunk
    ino: int  # of one of them
    extents: int = 1


class Garbage(NamedTuple):
    """An unreferenced object that is not yet deleted."""

    kind: int
    id: bytes
    place: int  # the node with a misplaced copy, or AT_REPLICAS
    family: bytes  # of the volume that last referenced it; b"" if none is known
    # When it was found on a server, in ns; 0 if it was once referenced. A tree node that was once
    # referenced gets the time at which it was first kept for watches.
    since: int
    size: int


class RefCounts:
    """The open database; `path` may be ":memory:"."""

    def __init__(self, path: str) -> None:
        """Open the database, and reset it if it is damaged or of another format."""
        self._path = path
        self._db = _connect(path)
        try:
            (found,) = self._db.execute("PRAGMA user_version").fetchone()
            intact = found == FORMAT
        except sqlite3.DatabaseError:
            intact = False
        if not intact:
            self.reset()

    def reset(self) -> None:
        """Delete all data. No transaction may be open."""
        self._db.close()
        _remove(self._path)  # Dropping the tables would read all their pages.
        self._db = _connect(self._path)
        self._db.executescript(
            f"BEGIN; {_SCHEMA} {ledger.SCHEMA} PRAGMA user_version = {FORMAT}; COMMIT"
        )

    def close(self) -> None:
        """Close the file, and roll back any open transaction."""
        self._db.close()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        """Apply all changes of the `with` block atomically."""
        self._db.execute("BEGIN IMMEDIATE")
        try:
            yield
        except BaseException:
            if self._db.in_transaction:  # a full disk has ended it already
                self._db.execute("ROLLBACK")
            raise
        self._db.execute("COMMIT")

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """COMPAT(0.3): a nested `transaction`, whose failure leaves the outer one open."""
        self._db.execute("SAVEPOINT attempt")
        try:
            yield
        except BaseException:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK TO attempt")
                self._db.execute("RELEASE attempt")
            raise
        self._db.execute("RELEASE attempt")

    def ledger(self, family: bytes) -> FamilyLedger:
        """Return the ledger of a family's history."""
        return FamilyLedger(self._db, family)

    def ledger_families(self) -> list[bytes]:
        """Return the families that have a ledger."""
        return FamilyLedger.salts(self._db)

    # -- references

    def ref_nodes(self, times: Mapping[bytes, int]) -> list[bytes]:
        """Add references to nodes, and return the nodes that had none."""
        held = self._held("node", times)
        self._db.executemany(
            "INSERT INTO node VALUES (?, ?) ON CONFLICT (id) DO UPDATE SET n = n + excluded.n",
            [(name[:SHORT], n) for name, n in times.items()],
        )
        return [name for name in times if name[:SHORT] not in held]

    def unref_nodes(self, times: Mapping[bytes, int]) -> list[bytes]:
        """Remove references to nodes, and return the nodes that have none left."""
        self._db.executemany(
            "UPDATE node SET n = n - ? WHERE id = ?",
            [(n, name[:SHORT]) for name, n in times.items()],
        )
        dead = self._dead("node", times)
        self._db.executemany("DELETE FROM size WHERE id = ?", [(name[:SHORT],) for name in dead])
        return dead

    def sizes_of(self, nodes: Iterable[bytes]) -> dict[bytes, tuple[int, ...]]:
        """Return the node sizes that `put_sizes_of` cached."""
        full = {name[:SHORT]: name for name in nodes}
        found: dict[bytes, tuple[int, ...]] = {}
        for part in short_pages(full):
            marks = ",".join("?" * len(part))
            rows = self._db.execute(f"SELECT * FROM size WHERE id IN ({marks})", part)  # noqa: S608 - it is ours
            found.update((full[short], tuple(size)) for short, *size in rows)
        return found

    def put_sizes_of(self, nodes: Mapping[bytes, tuple[int, ...]]) -> None:
        """Cache the sizes of nodes while they are referenced. Call it outside a transaction."""
        with self.transaction():
            self._db.executemany(
                "INSERT OR REPLACE INTO size VALUES (?, ?, ?, ?, ?)",
                [(name[:SHORT], *size) for name, size in nodes.items()],
            )

    def ref_chunks(self, found: Iterable[Reference], family: bytes) -> None:
        """Count references to chunks."""
        self._db.executemany(
            "INSERT INTO chunk VALUES (?, ?, ?, ?, ?)"
            " ON CONFLICT (id) DO UPDATE SET n = n + excluded.n",
            [(r.chunk_id[:SHORT], r.extents, r.size, r.ino, family) for r in found],
        )

    def unref_chunks(self, gone: Sequence[Reference]) -> list[Reference]:
        """Remove references to chunks, and return one for each chunk that has none left."""
        self._db.executemany(
            "UPDATE chunk SET n = n - ? WHERE id = ?",
            [(r.extents, r.chunk_id[:SHORT]) for r in gone],
        )
        each = {r.chunk_id: r for r in gone}
        return [each[name] for name in self._dead("chunk", each)]

    def referenced(self, kind: int, names: Iterable[bytes]) -> set[bytes]:
        """Those of `names` that are referenced."""
        names = list(names)
        held = self._held("chunk" if kind == CHUNK else "node", names)
        return {name for name in names if name[:SHORT] in held}

    def _held(self, table: str, names: Iterable[bytes]) -> set[bytes]:
        found: set[bytes] = set()
        for part in short_pages(names):
            marks = ",".join("?" * len(part))
            rows = self._db.execute(f"SELECT id FROM {table} WHERE id IN ({marks})", part)  # noqa: S608 - both are ours
            found.update(row[0] for row in rows)
        return found

    def _dead(self, table: str, names: Iterable[bytes]) -> list[bytes]:
        full = {name[:SHORT]: name for name in names}
        dead: list[bytes] = []
        for part in short_pages(full):
            marks = ",".join("?" * len(part))
            rows = self._db.execute(
                f"DELETE FROM {table} WHERE n <= 0 AND id IN ({marks}) RETURNING id",  # noqa: S608 - both are ours
                part,
            )
            dead += [full[row[0]] for row in rows.fetchall()]
        return dead

    def about(self, prefix: bytes, limit: int = 20) -> list[GcChunkStatus]:
        """Describe the chunks whose IDs begin with `prefix`."""
        end = prefix + b"\xff" * (33 - len(prefix))
        named = self._db.execute(
            "SELECT id, size, n, family, ino, 0 FROM chunk WHERE id >= ? AND id < ? LIMIT ?",
            (prefix[:SHORT], end, limit),
        ).fetchall()
        waiting = self._db.execute(
            "SELECT id, size, 0, family, 0, since FROM waiting"
            " WHERE kind = ? AND id >= ? AND id < ? LIMIT ?",
            (CHUNK, prefix, end, limit),
        ).fetchall()
        return [
            GcChunkStatus(
                id=name, size=size, references=references, family=family, inode=inode, since=since
            )
            for name, size, references, family, inode, since in (*named, *waiting)
        ]

    # -- queues

    def enqueue(self, queue: int, root: bytes, family: bytes, nodes: Iterable[bytes]) -> None:
        """Queue nodes that were reached from `root`."""
        self._db.executemany(
            "INSERT INTO queued VALUES (?, ?, ?, ?)", [(queue, root, family, n) for n in nodes]
        )

    def queued_roots(self, queue: int) -> dict[bytes, bytes]:
        """The roots that have queued nodes, in order, and their families."""
        query = "SELECT root, family FROM queued WHERE queue = ? GROUP BY root ORDER BY root"
        return dict(self._db.execute(query, (queue,)))

    def queued(self, queue: int, root: bytes, limit: int) -> list[bytes]:
        """The nodes that were queued last for a root. Going depth first keeps the queue short."""
        rows = self._db.execute(
            "SELECT id FROM queued WHERE queue = ? AND root = ? ORDER BY rowid DESC LIMIT ?",
            (queue, root, limit),
        )
        return [name for (name,) in rows][::-1]

    def dequeue(self, queue: int, nodes: Iterable[bytes]) -> set[bytes]:
        """Remove nodes from a queue, and return those that were in it."""
        query = "DELETE FROM queued WHERE queue = ? AND id = ?"
        return {name for name in nodes if self._db.execute(query, (queue, name)).rowcount}

    # -- roots

    def roots(self) -> dict[bytes, bytes]:
        """Roots that are counted, and the families of their volumes."""
        return dict(self._db.execute("SELECT id, family FROM root"))

    def put_root(self, root: bytes, family: bytes) -> None:
        """Record that a root is counted."""
        self._db.execute("INSERT INTO root VALUES (?, ?)", (root, family))

    def drop_root(self, root: bytes) -> None:
        """Record that a root is no longer counted."""
        self._db.execute("DELETE FROM root WHERE id = ?", (root,))

    def heads(self) -> dict[bytes, tuple[bytes, bytes]]:
        """Each volume's newest root in the last GC cycle, and the root before that."""
        return {v: (a, b) for v, a, b in self._db.execute("SELECT volume, root, before FROM head")}

    def put_heads(self, heads: Mapping[bytes, tuple[bytes, bytes]]) -> None:
        """Replace all heads, and delete the notes of volumes that are not among them."""
        self._db.execute("DELETE FROM head")
        self._db.executemany(
            "INSERT INTO head VALUES (?, ?, ?)", [(v, a, b) for v, (a, b) in heads.items()]
        )
        for prefix in (NO_ORPHANS, OVER, ONLY_READ):
            self._db.execute(
                "DELETE FROM note WHERE substr(name, 1, ?1) = ?2"
                " AND substr(name, ?1 + 1, 32) NOT IN (SELECT lower(hex(volume)) FROM head)",
                (len(prefix), prefix),
            )

    def families(self) -> dict[bytes, int]:
        """The uncompressed chunk bytes that each family references."""
        return dict(self._db.execute("SELECT id, size FROM family"))

    def tree_bytes(self, family: bytes) -> int:
        """The approximate bytes of a family's tree nodes, which include its inline data."""
        return self.note(_TREE_BYTES + family.hex())

    def add_tree_bytes(self, family: bytes, more: int) -> None:
        """Count nodes that have become live, or with a negative number dead."""
        name = _TREE_BYTES + family.hex()
        self.put_note(name, self.note(name) + more)
        self._db.execute("DELETE FROM note WHERE name = ? AND value <= 0", (name,))

    # -- garbage

    def add_garbage(self, rows: Iterable[Garbage]) -> None:
        """Record garbage. Existing rows keep their age."""
        self._db.executemany("INSERT OR IGNORE INTO waiting VALUES (?, ?, ?, ?, ?, ?)", rows)

    def garbage(self, kind: int, after: tuple[bytes, int], limit: int) -> list[Garbage]:
        """List the garbage that follows a given name and location, in that order."""
        rows = self._db.execute(
            "SELECT * FROM waiting WHERE kind = ? AND (id, place) > (?, ?)"
            " ORDER BY id, place LIMIT ?",
            (kind, *after, limit),
        )
        return [Garbage(*row) for row in rows]

    def end_grace(self, kind: int, names: Sequence[bytes]) -> None:
        """End the grace period of objects that were never referenced."""
        self._db.executemany(
            "UPDATE waiting SET since = 0 WHERE kind = ? AND id = ?", [(kind, i) for i in names]
        )

    def date_released_nodes(self, names: Iterable[bytes], since: int) -> None:
        """Set `since` for those of these tree nodes that are garbage and were once referenced."""
        self._db.executemany(
            "UPDATE waiting SET since = ? WHERE kind = ? AND id = ? AND length(family)",
            [(since, NODE, name) for name in names],
        )

    def remove_garbage(self, rows: Iterable[Garbage]) -> None:
        """Forget garbage that was deleted or is referenced again."""
        self._db.executemany(
            "DELETE FROM waiting WHERE kind = ? AND id = ? AND place = ?", [row[:3] for row in rows]
        )

    def sweep_position(self) -> tuple[int, bytes, int]:
        """The kind, name and location of the garbage after which deletion continues."""
        stored = self.cursor(CHUNK, AT_REPLICAS)
        kind, name, place = unpack(stored) if stored else (CHUNK, b"", AT_REPLICAS)
        return kind, name, place

    def put_sweep_position(self, position: tuple[int, bytes, int] | None) -> None:
        """Set `sweep_position`; None is the beginning."""
        self.put_cursor(CHUNK, AT_REPLICAS, pack(position) if position else b"")

    # -- servers, and other notes

    def cursor(self, kind: int, number: int) -> bytes:
        """The position up to which a server's new objects are checked; b"" if none are."""
        row = self._db.execute(
            "SELECT cursor FROM server WHERE kind = ? AND number = ?", (kind, number)
        ).fetchone()
        return row[0] if row else b""

    def put_cursor(self, kind: int, number: int, cursor: bytes) -> None:
        """Set a server's `cursor`. With b"", all its objects are checked again."""
        self._db.execute("INSERT OR REPLACE INTO server VALUES (?, ?, ?)", (kind, number, cursor))

    def forget_cursors(self) -> None:
        """Check all objects on all servers again."""
        self._db.execute("DELETE FROM server")

    def note(self, name: str) -> int:
        """Return a number that `put_note` stored, or 0."""
        row = self._db.execute("SELECT value FROM note WHERE name = ?", (name,)).fetchone()
        return row[0] if row else 0

    def put_note(self, name: str, value: int) -> None:
        """Store a number for `note`."""
        self._db.execute("INSERT OR REPLACE INTO note VALUES (?, ?)", (name, value))

    def totals(self) -> GcTotals:
        """Return the totals of all counted objects."""
        chunks, size = self._db.execute(
            "SELECT coalesce(sum(chunks), 0), coalesce(sum(size), 0) FROM family"
        ).fetchone()
        nodes, waiting, garbage = self._db.execute("SELECT * FROM total").fetchone()
        return {
            "nodes": nodes,
            "chunks": chunks,
            "chunk_bytes": size,
            "waiting": waiting,
            "waiting_bytes": garbage,
        }


@contextlib.contextmanager
def opened(path: str) -> Iterator[RefCounts]:
    """Open the database at `path`. Raises `DiskFull`, or `Corrupt` if it must be rebuilt."""
    try:
        with contextlib.closing(RefCounts(path)) as counts:
            yield counts
    except (sqlite3.Error, ExceptionGroup) as group:
        error = next(leaves(group))
        if not isinstance(error, sqlite3.Error):
            raise
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
            raise DiskFull(
                f"{path}: {error}: free space on this disk manually; garbage collection cannot run"
                " until then"
            ) from error
        if not isinstance(error, sqlite3.OperationalError):  # that is: the file itself is damaged
            _remove(path)
            raise Corrupt(
                f"{path}: {error}: the file was removed, and the next GC cycle recounts all"
                " references"
            ) from error
        raise StoreFailed(f"{path}: {error}; check the health of the disk") from error


@contextlib.contextmanager
def verified(path: str) -> Iterator[RefCounts]:
    """Like `opened`, but also raises `Corrupt` if the file has changed since the last such block.

    SQLite has no checksums, and a flipped bit in an ID or a count makes a live object look like
    garbage. A file without a checksum is trusted: it is from an earlier release, or its collector
    was killed. The file is read only outside `opened`, because closing any descriptor of it would
    release SQLite's locks.
    """
    checksum = Path(path + _CHECKSUM)
    try:
        with contextlib.suppress(FileNotFoundError):
            if checksum.read_bytes() != _digest(path):
                _remove(path)
                raise Corrupt(
                    f"{path} does not match its checksum: the file was removed, and the next GC"
                    " cycle recounts all references"
                )
        checksum.unlink(missing_ok=True)
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}; check the health of the disk") from error
    try:
        with opened(path) as counts:
            yield counts
    finally:
        # While `dfs gc why` has the database open, the log remains and is merged into it later.
        if not pathcheck.exists(Path(path + "-wal")):
            try:
                checksum.write_bytes(_digest(path))
            except OSError:  # the disk is full, or `opened` has removed the database
                with contextlib.suppress(OSError):
                    checksum.unlink()


def _digest(path: str) -> bytes:
    hasher = blake3()
    with Path(path).open("rb") as file:
        while block := file.read(1 << 20):
            hasher.update(block)
    return hasher.digest()


def _remove(path: str) -> None:
    if path != ":memory:":
        for end in ("", "-wal", "-shm", _CHECKSUM):
            Path(path + end).unlink(missing_ok=True)


def _connect(path: str) -> sqlite3.Connection:
    db = open_database(path, isolation_level=None)
    try:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")
        db.execute(f"PRAGMA cache_size = -{CACHE}")
    except sqlite3.Error:
        db.close()
        raise
    return db
