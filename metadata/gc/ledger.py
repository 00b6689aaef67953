"""The ledger: the tables that say which restore points hold how many bytes.

The ledger counts the references of each family's *current* trees only. A *move* replaces one of
them, and has the next *position*. A chunk or tree node is *born* in the move that first references
it, and *dies* in the move that drops its last reference. A *step* records the position at which a
restore point was current, so a dead object is held only by steps from its birth to its death.

Triggers sum the dead objects by their first and last step. Such a sum is a `Holding`, and there are
at most as many as pairs of restore points. An object that returns keeps its birth, so a range can
include steps that lack the object. The ledger then only underestimates what an expiry frees.

The tables share the database of `RefCounts`. No deletion depends on them.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from dfs.metadata.gc.object_ids import CHUNK, NODE, SHORT, short_pages

ADD, DROP = 1, -1  # what remains to be done with the references of a queued tree node

_MERGE = """ON CONFLICT DO UPDATE SET
  objects = objects + excluded.objects, size = size + excluded.size,
  stored = stored + excluded.stored"""


def _book(row: str, sign: str) -> str:
    """Return the statement that adds a trigger's row to its holding, or subtracts it."""
    return f"""
    INSERT INTO holding SELECT {row}.family,
      (SELECT min(position) FROM step WHERE family = {row}.family AND position >= {row}.born) AS a,
      (SELECT max(position) FROM step WHERE family = {row}.family AND position < {row}.died) AS b,
      {row}.born_in, {row}.died_in, {row}.kind, {sign}1, {sign}{row}.size, {sign}{row}.stored
    WHERE {row}.died AND a <= b {_MERGE};"""  # noqa: S608 - the parts are constants


SCHEMA = f"""
CREATE TABLE book (family INTEGER PRIMARY KEY AUTOINCREMENT, salt BLOB UNIQUE,
                   position INTEGER DEFAULT 0, mover INTEGER DEFAULT 0);
CREATE TABLE account (number INTEGER PRIMARY KEY AUTOINCREMENT, family INTEGER, volume BLOB,
                      opened INTEGER, seq INTEGER, root BLOB, size INTEGER,
                      written REAL, written_at INTEGER, UNIQUE (family, volume));
CREATE TABLE extra_tree (family INTEGER, root BLOB, account INTEGER,
                         PRIMARY KEY (family, root)) WITHOUT ROWID;
CREATE TABLE step (family INTEGER, position INTEGER, account INTEGER, seq INTEGER, root BLOB,
                   size INTEGER, PRIMARY KEY (family, position)) WITHOUT ROWID;
CREATE TABLE moving (family INTEGER, action INTEGER, id BLOB);
CREATE INDEX moving_by_family ON moving (family, action);
CREATE TABLE life (kind INTEGER, id BLOB, family INTEGER, n INTEGER, size INTEGER,
                   born INTEGER, born_in INTEGER, died INTEGER DEFAULT 0, died_in INTEGER DEFAULT 0,
                   stored INTEGER DEFAULT 0, PRIMARY KEY (kind, id, family)) WITHOUT ROWID;
CREATE TABLE holding (family INTEGER, first INTEGER, last INTEGER, born_in INTEGER,
                      died_in INTEGER, kind INTEGER, objects INTEGER, size INTEGER, stored INTEGER,
                      PRIMARY KEY (family, first, last, born_in, died_in, kind)) WITHOUT ROWID;
CREATE INDEX holding_by_last ON holding (family, last);

CREATE TRIGGER life_changed AFTER UPDATE OF died ON life WHEN old.died != new.died BEGIN
  {_book("old", "-")} {_book("new", "+")}
  UPDATE account SET size = size + iif(new.died, -old.size, old.size) WHERE number = old.born_in;
END;
CREATE TRIGGER life_removed AFTER DELETE ON life WHEN old.died BEGIN {_book("old", "-")} END;
CREATE TRIGGER chunk_freed AFTER DELETE ON chunk BEGIN
  DELETE FROM life WHERE kind = {CHUNK} AND id = old.id AND died; END;
CREATE TRIGGER node_freed AFTER DELETE ON node BEGIN
  DELETE FROM life WHERE kind = {NODE} AND id = old.id AND died; END;
CREATE TRIGGER step_removed AFTER DELETE ON step BEGIN
  INSERT INTO holding SELECT family,
    (SELECT min(position) FROM step WHERE family = old.family AND position > old.position),
    last, born_in, died_in, kind, objects, size, stored
  FROM holding WHERE family = old.family AND first = old.position AND last > first {_MERGE};
  DELETE FROM holding WHERE family = old.family AND first = old.position;
  INSERT INTO holding SELECT family, first,
    (SELECT max(position) FROM step WHERE family = old.family AND position < old.position),
    born_in, died_in, kind, objects, size, stored
  FROM holding INDEXED BY holding_by_last
  WHERE family = old.family AND last = old.position {_MERGE};
  DELETE FROM holding WHERE family = old.family AND last = old.position;
END;
"""  # noqa: S608 - the parts are constants
_ACCOUNT = "number, volume, opened, seq, root, size, written, written_at"
HALF_LIFE = 7 * 24 * 3600 * 10**9  # ns after which written bytes count half


class VolumeAccount(NamedTuple):
    """One volume in the ledger."""

    number: int
    volume_id: bytes
    opened: int  # its first position; as a clone, it may hold whatever was born until then
    seq: int  # of its current tree
    root: bytes
    size: int  # the live bytes that were born in it, and the size of its possible origin
    written: float  # the bytes that were born in it, with a `HALF_LIFE`
    written_at: int

    def written_until(self, now: int) -> float:
        """Return `written` as it has faded by this time."""
        return float(self.written * 0.5 ** (max(0, now - self.written_at) / HALF_LIFE))


class LedgerStep(NamedTuple):
    """A restore point in the ledger, or the position at which an account was opened."""

    position: int
    account: int
    seq: int
    root: bytes
    size: int  # of its account at that time


class Holding(NamedTuple):
    """Dead objects that the same steps hold."""

    first: int  # position
    last: int
    born_in: int  # account
    died_in: int
    kind: int
    size: int  # bytes before compression and replication
    stored: int  # bytes on all disks together


class FamilyLedger:
    """The ledger of one volume and its clones. Change it only inside a transaction."""

    def __init__(self, db: sqlite3.Connection, salt: bytes) -> None:
        """Open the family's ledger, which is empty at first."""
        self._db = db
        query = "SELECT family, position, mover FROM book WHERE salt = ?"
        if db.execute(query, (salt,)).fetchone() is None:
            db.execute("INSERT INTO book (salt) VALUES (?)", (salt,))
        self._family, self._position, self._mover = db.execute(query, (salt,)).fetchone()

    @staticmethod
    def salts(db: sqlite3.Connection) -> list[bytes]:
        """Return the families that have a ledger."""
        return [salt for (salt,) in db.execute("SELECT salt FROM book")]

    def erase(self) -> None:
        """Delete the ledger. This reads the rows of all families, unless it has no tree left."""
        has_trees = bool(self.accounts() or self.extra_trees() or self.queued(1))
        tables = ["holding", "step", "moving", "extra_tree", "account", "book"]
        for table in [*tables, "life"] if has_trees else tables:
            self._db.execute(f"DELETE FROM {table} WHERE family = ?", (self._family,))  # noqa: S608 - it is ours

    # -- reading

    def _rows(self, columns: str, table: str) -> sqlite3.Cursor:
        query = f"SELECT {columns} FROM {table} WHERE family = ? ORDER BY 1"  # noqa: S608 - both are ours
        return self._db.execute(query, (self._family,))

    def account(self, volume_id: bytes) -> VolumeAccount | None:
        """Return a volume's account, if it has one."""
        query = f"SELECT {_ACCOUNT} FROM account WHERE family = ? AND volume = ?"  # noqa: S608 - it is ours
        row = self._db.execute(query, (self._family, volume_id)).fetchone()
        return None if row is None else VolumeAccount._make(row)

    def accounts(self) -> dict[bytes, VolumeAccount]:
        """Return the accounts by volume ID."""
        rows = self._rows(_ACCOUNT, "account")
        return {account.volume_id: account for account in map(VolumeAccount._make, rows)}

    def extra_trees(self) -> dict[bytes, int]:
        """Return the roots that are current beside those of the volumes, with their accounts."""
        return dict(self._rows("root, account", "extra_tree"))

    def steps(self) -> list[LedgerStep]:
        """Return the steps in their order."""
        return [*map(LedgerStep._make, self._rows("position, account, seq, root, size", "step"))]

    def holdings(self) -> Iterator[Holding]:
        """Yield the sums of the dead objects."""
        rows = self._rows("first, last, born_in, died_in, kind, size, stored", "holding")
        return map(Holding._make, rows)

    # -- moves, each of which must be finished before the next begins

    def open_account(self, volume_id: bytes) -> VolumeAccount:
        """Add a volume with an empty tree. Its step keeps older and newer births apart."""
        origin = max((step.size for step in self.steps()), default=0)
        origin = max([origin, *(account.size for account in self.accounts().values())])
        self._db.execute(
            "INSERT INTO account VALUES (NULL, ?, ?, ?, 0, x'', ?, 0, 0)",
            (self._family, volume_id, self._position + 1, origin),
        )
        account = self.accounts()[volume_id]
        self._begin_move(account.number)
        self.add_step(seq=-1, root=b"")
        return account

    def close_account(self, account: VolumeAccount) -> None:
        """Begin the move that removes a volume."""
        self._begin_move(account.number, dropped=account.root)
        self._db.execute("DELETE FROM account WHERE number = ?", (account.number,))

    def advance(self, account: VolumeAccount, seq: int, root: bytes, time: int) -> None:
        """Begin the move of a volume to the tree that it had at this time."""
        self._begin_move(account.number, added=root, dropped=account.root)
        self._db.execute(
            "UPDATE account SET seq = ?, root = ?, written = ?, written_at = ? WHERE number = ?",
            (seq, root, account.written_until(time), time, account.number),
        )

    def add_extra_tree(self, root: bytes, account: int) -> None:
        """Begin the move that adds a tree which has no place in a volume's order."""
        self._begin_move(account, added=root)
        self._db.execute("INSERT INTO extra_tree VALUES (?, ?, ?)", (self._family, root, account))

    def drop_extra_tree(self, root: bytes, account: int) -> None:
        """Begin the move that removes such a tree."""
        self._begin_move(account, dropped=root)
        query = "DELETE FROM extra_tree WHERE family = ? AND root = ?"
        self._db.execute(query, (self._family, root))

    def _begin_move(self, account: int, *, added: bytes = b"", dropped: bytes = b"") -> None:
        self._position += 1
        self._mover = account
        query = "UPDATE book SET position = ?, mover = ? WHERE family = ?"
        self._db.execute(query, (self._position, account, self._family))
        if added == dropped:
            return
        if added:
            self.enqueue(ADD, self.ref(NODE, {added: 1}))
        if dropped:
            self.enqueue(DROP, [dropped])

    def add_step(self, seq: int, root: bytes) -> None:
        """Record that the tree of the move that has just finished is a restore point."""
        self._db.execute(
            "INSERT INTO step SELECT family, ?, number, ?, ?, size FROM account WHERE number = ?",
            (self._position, seq, root, self._mover),
        )

    def drop_steps(self, positions: Iterable[int]) -> None:
        """Remove the steps of expired restore points, which merges holdings."""
        query = "DELETE FROM step WHERE family = ? AND position = ?"
        self._db.executemany(query, [(self._family, position) for position in positions])
        self._db.execute("DELETE FROM holding WHERE family = ? AND NOT objects", (self._family,))

    # -- the work of a move

    def enqueue(self, action: int, nodes: Iterable[bytes]) -> None:
        """Queue new nodes whose children lack their references, or references to drop."""
        rows = [(self._family, action, name) for name in nodes]
        self._db.executemany("INSERT INTO moving VALUES (?, ?, ?)", rows)

    def queued(self, limit: int) -> tuple[int, list[bytes]] | None:
        """Return the next action and its newest nodes. `ADD` goes first, to keep shared nodes."""
        query = "SELECT id FROM moving WHERE family = ? AND action = ? ORDER BY rowid DESC LIMIT ?"
        for action in ADD, DROP:
            if rows := self._db.execute(query, (self._family, action, limit)).fetchall():
                return action, [name for (name,) in rows]
        return None

    def dequeue(self, action: int, number: int) -> None:
        """Remove the nodes that `queued` has returned."""
        self._db.execute(
            "DELETE FROM moving WHERE rowid IN (SELECT rowid FROM moving"
            " WHERE family = ? AND action = ? ORDER BY rowid DESC LIMIT ?)",
            (self._family, action, number),
        )

    def references(self, kind: int, names: Collection[bytes]) -> dict[bytes, int]:
        """Return how often the current trees reference each of these objects."""
        found: dict[bytes, int] = {}
        for page in short_pages(names):
            marks = ",".join("?" * len(page))
            query = f"SELECT id, n FROM life WHERE kind = ? AND family = ? AND id IN ({marks})"  # noqa: S608 - it is ours
            found.update(self._db.execute(query, (kind, self._family, *page)))
        return {name: found.get(name[:SHORT], 0) for name in names}

    def ref(self, kind: int, times: Mapping[bytes, int]) -> list[bytes]:
        """Add references, and return the objects that had none. Pass those to `put_sizes`."""
        before = self.references(kind, times)
        self._db.executemany(
            "INSERT INTO life (kind, id, family, n, size, born, born_in)"
            " VALUES (?, ?, ?, ?, 0, ?, ?) ON CONFLICT DO UPDATE SET n = n + excluded.n, died = 0",
            [
                (kind, name[:SHORT], self._family, number, self._position, self._mover)
                for name, number in times.items()
            ],
        )
        return [name for name in times if not before[name]]

    def put_sizes(self, kind: int, sizes: Mapping[bytes, int]) -> int:
        """Record the sizes of objects, and return the bytes of those that were just born."""
        query = "UPDATE life SET size = ? WHERE kind = ? AND id = ? AND family = ? AND size = 0"
        born = 0
        for name, size in sizes.items():
            if self._db.execute(query, (size, kind, name[:SHORT], self._family)).rowcount:
                born += size
        query = "UPDATE account SET size = size + ?, written = written + ? WHERE number = ?"
        self._db.execute(query, (born, born, self._mover))
        return born

    def unref(self, kind: int, times: Mapping[bytes, int]) -> None:
        """Remove references. Pass the objects that have none left to `bury`."""
        self._db.executemany(
            "UPDATE life SET n = n - ? WHERE kind = ? AND id = ? AND family = ?",
            [(number, kind, name[:SHORT], self._family) for name, number in times.items()],
        )

    def bury(self, kind: int, dead: Collection[bytes], stored: Mapping[bytes, int]) -> None:
        """Record deaths. `stored` has the bytes on disk of those that a retained tree holds."""
        self._db.executemany(
            "UPDATE life SET died = ?, died_in = ?, stored = ?"
            " WHERE kind = ? AND id = ? AND family = ?",
            [
                (self._position, self._mover, stored.get(name, 0), kind, name[:SHORT], self._family)
                for name in dead
            ],
        )
        self._db.executemany(
            "DELETE FROM life WHERE kind = ? AND id = ? AND family = ?",
            [(kind, name[:SHORT], self._family) for name in dead if name not in stored],
        )
