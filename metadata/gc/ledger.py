"""The ledger: the tables that say which restore points hold how many bytes.

The ledger counts the references of each family's *current* trees only. A *move* replaces one of
them, and has the next *position*. A chunk or tree node is *born* in the move that first references
it, and *dies* in the move that drops its last reference. A *step* records the position at which a
restore point was current, so a dead object is held only by steps from its birth to its death.

Snapshots *pin* objects. A node passes its `Presence` on to its children, so the pins of a snapshot
reach only as deep as it differs from the current trees.

Triggers sum the other dead objects by their first and last step. Such a sum is a `Holding`. An
object that returns keeps its birth, and a clone can delay its death, so a range can include steps
that lack the object. `FamilySpace` deals with those.

The tables share the database of `RefCounts`. No deletion depends on them.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

from dfs.metadata.gc.object_ids import CHUNK, NODE, SHORT, short_pages


class Presence(IntEnum):
    """The strongest reason for which an object is retained."""

    HISTORY = 0
    PINNED = 1
    CURRENT = 2


class PresenceChange(NamedTuple):
    """An object whose references no longer match its recorded presence."""

    old: Presence
    new: Presence


# The references that objects gain or lose, by the presence of what refers to them.
References = Mapping[Presence, Mapping[bytes, int]]

RETURNED = 0  # as `born_in`: the object came back to its volume after a restore point without it
_COUNTS = {Presence.PINNED: "pins", Presence.CURRENT: "n"}  # the columns of the references
_UNUSED = "NOT (presence OR n OR pins)"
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
    WHERE {row}.died AND NOT {row}.presence AND a <= b {_MERGE};"""  # noqa: S608 - the parts are constants


SCHEMA = f"""
CREATE TABLE book (family INTEGER PRIMARY KEY AUTOINCREMENT, salt BLOB UNIQUE,
                   position INTEGER DEFAULT 0, mover INTEGER DEFAULT 0, size INTEGER DEFAULT 0);
CREATE TABLE account (number INTEGER PRIMARY KEY AUTOINCREMENT, family INTEGER, volume BLOB,
                      opened INTEGER, seq INTEGER, root BLOB,
                      written REAL, written_at INTEGER, UNIQUE (family, volume));
CREATE TABLE pinned (family INTEGER, root BLOB, PRIMARY KEY (family, root)) WITHOUT ROWID;
CREATE TABLE step (family INTEGER, position INTEGER, account INTEGER, seq INTEGER, root BLOB,
                   size INTEGER, PRIMARY KEY (family, position)) WITHOUT ROWID;
CREATE TABLE moving (family INTEGER, rises INTEGER, id BLOB);
CREATE INDEX moving_by_family ON moving (family, rises);
CREATE TABLE life (kind INTEGER, id BLOB, family INTEGER,
                   n INTEGER DEFAULT 0, pins INTEGER DEFAULT 0, presence INTEGER DEFAULT 0,
                   size INTEGER DEFAULT 0, stored INTEGER DEFAULT 0,
                   born INTEGER DEFAULT 0, born_in INTEGER DEFAULT 0,
                   died INTEGER DEFAULT 0, died_in INTEGER DEFAULT 0,
                   PRIMARY KEY (kind, id, family)) WITHOUT ROWID;
CREATE TABLE holding (family INTEGER, first INTEGER, last INTEGER, born_in INTEGER,
                      died_in INTEGER, kind INTEGER, objects INTEGER, size INTEGER, stored INTEGER,
                      PRIMARY KEY (family, first, last, born_in, died_in, kind)) WITHOUT ROWID;
CREATE INDEX holding_by_last ON holding (family, last);

CREATE TRIGGER life_changed AFTER UPDATE OF presence ON life WHEN old.died OR new.died BEGIN
  {_book("old", "-")} {_book("new", "+")}
END;
CREATE TRIGGER life_removed AFTER DELETE ON life WHEN old.died BEGIN {_book("old", "-")} END;
CREATE TRIGGER chunk_freed AFTER DELETE ON chunk BEGIN
  DELETE FROM life WHERE kind = {CHUNK} AND id = old.id AND {_UNUSED}; END;
CREATE TRIGGER node_freed AFTER DELETE ON node BEGIN
  DELETE FROM life WHERE kind = {NODE} AND id = old.id AND {_UNUSED}; END;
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
_ACCOUNT = "number, volume, opened, seq, root, written, written_at"
HALF_LIFE = 7 * 24 * 3600 * 10**9  # ns after which written bytes count half


class VolumeAccount(NamedTuple):
    """One volume in the ledger."""

    number: int
    volume_id: bytes
    opened: int  # a position; as a clone, it may hold whatever was born until then
    seq: int  # of its current tree; -1 at first, because a clone begins at 0
    root: bytes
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
    size: int  # of its chunks and tree nodes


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
        has_trees = bool(self.accounts() or self.pinned() or self.queued(1))
        tables = ["holding", "step", "moving", "pinned", "account", "book"]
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

    def pinned(self) -> set[bytes]:
        """Return the pinned roots."""
        return {root for (root,) in self._rows("root", "pinned")}

    def size(self) -> int:
        """Return the bytes of all current objects."""
        (size,) = self._rows("size", "book").fetchone()
        return int(size)

    def steps(self) -> list[LedgerStep]:
        """Return the steps in their order."""
        return [*map(LedgerStep._make, self._rows("position, account, seq, root, size", "step"))]

    def holdings(self) -> Iterator[Holding]:
        """Yield the sums of the dead objects."""
        rows = self._rows("first, last, born_in, died_in, kind, size, stored", "holding")
        return map(Holding._make, rows)

    # -- moves, each of which must be finished before the next begins

    def open_account(self, volume_id: bytes, origins: Collection[bytes]) -> VolumeAccount:
        """Add a volume with an empty tree. `origins` has roots that it may be a clone of.

        A step at the account's opening keeps older and newer births apart.
        """
        known = (step.position for step in self.steps() if step.root and step.root in origins)
        opened = next(known, self._position + 1)
        query = "INSERT INTO account VALUES (NULL, ?, ?, ?, -1, x'', 0, 0)"
        self._db.execute(query, (self._family, volume_id, opened))
        account = self.accounts()[volume_id]
        self._begin_move(account.number)
        self.add_step(seq=-1, root=b"", size=0)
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

    def forget_writes(self, account: VolumeAccount) -> None:
        """Note that what a volume has so far was not written lately."""
        self._db.execute("UPDATE account SET written = 0 WHERE number = ?", (account.number,))

    def pin(self, root: bytes) -> None:
        """Begin to pin a tree."""
        self._db.execute("INSERT INTO pinned VALUES (?, ?)", (self._family, root))
        self.refer_to_nodes({Presence.PINNED: {root: 1}})

    def unpin(self, root: bytes) -> None:
        """Begin to release a pinned tree."""
        self._db.execute("DELETE FROM pinned WHERE family = ? AND root = ?", (self._family, root))
        self.refer_to_nodes({Presence.PINNED: {root: -1}})

    def _begin_move(self, account: int, *, added: bytes = b"", dropped: bytes = b"") -> None:
        self._position += 1
        self._mover = account
        query = "UPDATE book SET position = ?, mover = ? WHERE family = ?"
        self._db.execute(query, (self._position, account, self._family))
        if added != dropped:
            roots = {added: 1, dropped: -1}
            roots.pop(b"", None)
            self.refer_to_nodes({Presence.CURRENT: roots})

    def add_step(self, seq: int, root: bytes, size: int) -> None:
        """Record that the tree of the move that has just finished is a restore point."""
        self._db.execute(
            "INSERT INTO step VALUES (?, ?, ?, ?, ?, ?)",
            (self._family, self._position, self._mover, seq, root, size),
        )

    def drop_steps(self, positions: Iterable[int]) -> None:
        """Remove the steps of expired restore points, which merges holdings."""
        query = "DELETE FROM step WHERE family = ? AND position = ?"
        self._db.executemany(query, [(self._family, position) for position in positions])
        self._db.execute("DELETE FROM holding WHERE family = ? AND NOT objects", (self._family,))

    # -- the work of a move

    def queued(self, limit: int) -> dict[int, bytes]:
        """Return the next nodes to visit, by row.

        Nodes that rise go first, so that shared ones stay as they are.
        """
        query = (
            "SELECT rowid, id FROM moving WHERE family = ? AND rises = ?"
            " ORDER BY rowid DESC LIMIT ?"
        )
        rising = dict(self._db.execute(query, (self._family, True, limit)))
        return rising or dict(self._db.execute(query, (self._family, False, limit)))

    def dequeue(self, rows: Iterable[int]) -> None:
        """Remove rows that `queued` has returned."""
        self._db.executemany("DELETE FROM moving WHERE rowid = ?", [(row,) for row in rows])

    def refer(self, kind: int, references: References) -> dict[bytes, PresenceChange]:
        """Add or remove references, and return the objects that need `settle`."""
        touched: list[bytes] = []
        for presence, column in _COUNTS.items():
            counts = {name: n for name, n in references.get(presence, {}).items() if n}
            touched += counts
            self._db.executemany(
                f"INSERT INTO life (kind, id, family, {column}) VALUES (?, ?, ?, ?)"  # noqa: S608 - it is ours
                f" ON CONFLICT DO UPDATE SET {column} = {column} + excluded.{column}",
                [(kind, name[:SHORT], self._family, n) for name, n in counts.items()],
            )
        return self.changes(kind, touched)

    def refer_to_nodes(self, references: References) -> None:
        """Add or remove references to tree nodes, and queue those whose presence changes."""
        changes = self.refer(NODE, references)
        rows = [(self._family, change.new > change.old, name) for name, change in changes.items()]
        self._db.executemany("INSERT INTO moving VALUES (?, ?, ?)", rows)

    def changes(self, kind: int, names: Iterable[bytes]) -> dict[bytes, PresenceChange]:
        """Return those of these objects whose references call for another presence."""
        full = {name[:SHORT]: name for name in names}
        found = {}
        for page in short_pages(full):
            rows = self._db.execute(
                "SELECT id, presence, n, pins FROM life"  # noqa: S608 - it is ours
                f" WHERE kind = ? AND family = ? AND id IN ({','.join('?' * len(page))})",
                (kind, self._family, *page),
            )
            for short, old, current, pins in rows:
                new = Presence.PINNED if pins else Presence.HISTORY
                if current:
                    new = Presence.CURRENT
                if new != old:
                    found[full[short]] = PresenceChange(Presence(old), new)
        return found

    def settle(
        self,
        kind: int,
        changes: Mapping[bytes, PresenceChange],
        sizes: Mapping[bytes, int],
        stored: Mapping[bytes, int],
    ) -> int:
        """Record new presences, and return the bytes that were born.

        `stored` has the bytes on disk of the objects that pass to the history. The others that lose
        their last reference are garbage.
        """
        execute = self._db.execute
        where = "WHERE kind = ? AND id = ? AND family = ?"
        set_birth = f"UPDATE life SET born = ?, born_in = ? {where} AND NOT born"  # noqa: S608 - it is ours
        set_death = f"UPDATE life SET died = ?, died_in = ? {where}"  # noqa: S608 - it is ours
        set_presence = f"UPDATE life SET presence = ?, size = ?, stored = ? {where}"  # noqa: S608 - it is ours
        set_returned = (
            f"UPDATE life SET born_in = {RETURNED} {where} AND born_in = ? AND died_in = born_in"  # noqa: S608 - it is ours
            " AND EXISTS (SELECT 1 FROM step WHERE family = life.family AND position >= life.died)"
        )
        born = growth = 0
        for name, change in changes.items():
            key = kind, name[:SHORT], self._family
            if change.new is Presence.CURRENT:
                growth += sizes[name]
                if execute(set_birth, (self._position, self._mover, *key)).rowcount:
                    born += sizes[name]
            elif change.old is Presence.CURRENT:
                growth -= sizes[name]
                execute(set_death, (self._position, self._mover, *key))
            if change.new is Presence.HISTORY and name not in stored:
                execute(f"DELETE FROM life {where}", key)  # noqa: S608 - it is ours
            else:
                execute(set_presence, (int(change.new), sizes[name], stored.get(name, 0), *key))
            if change.new is Presence.CURRENT:  # Its old holding has just been corrected.
                execute(set_returned, (*key, self._mover))
        execute("UPDATE book SET size = size + ? WHERE family = ?", (growth, self._family))
        execute("UPDATE account SET written = written + ? WHERE number = ?", (born, self._mover))
        return born
