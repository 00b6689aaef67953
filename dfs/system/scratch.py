"""Scratch data that may not fit into memory, in a temporary SQLite database.

SQLite creates the file only when its cache overflows, and unlinks it at once. A small job therefore
touches no disk, and a killed one leaves nothing behind. The file is in the first writable directory
of `$TMPDIR`, `/var/tmp` and `/tmp`, so a `/tmp` in memory is the last choice.

Numbers and hashes may be stored as they are. File names and other user data must pass through
`Scratch.seal` or `Scratch.tag`, whose key exists only in this process.
"""

import heapq
import itertools
import os
import pickle
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self

from blake3 import blake3

from dfs.errors import DiskFull, StoreFailed
from dfs.system.sqlite import open_database

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM


CACHE_KIB = 4096
IN_MEMORY = 16384  # elements that a collection holds before it writes them to the database
PAGE = 128  # elements that a collection reads at a time
FAN_IN = 256  # sorted runs of one length that are merged into a longer one
NONCE_SIZE = 12


class Scratch:
    """A temporary database for one thread at a time. Its methods block on the local disk.

    They raise `DiskFull` or `StoreFailed` if the file cannot be written, and from then on.
    A statement cannot be interrupted, so each one should do bounded work for each row of output.
    """

    def __init__(self, schema: str = "") -> None:
        """`schema` holds SQL statements, which run at the first use."""
        self._schema = schema
        self._serials = itertools.count()
        self._failure: tuple[int, str] | None = None  # SQLite's code and message

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Free the memory and the file."""
        if "_db" in vars(self):
            self._db.close()

    __del__ = close

    @cached_property
    def _db(self) -> sqlite3.Connection:
        db = open_database("", isolation_level=None)
        db.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA secure_delete = OFF;"
            f" PRAGMA cache_size = -{CACHE_KIB}; {self._schema}; BEGIN"
        )
        return db

    def _intact(self) -> sqlite3.Connection:
        if self._failure:
            raise _explained(*self._failure)
        return self._db

    def _fail(self, error: sqlite3.OperationalError) -> Exception:
        """Return the error to raise. Without a journal, a failed write corrupts the database."""
        code = error.sqlite_errorcode & 0xFF
        if code not in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN):
            return error
        self._failure = code, str(error)
        return _explained(*self._failure)

    def table(self, definition: str) -> str:
        """Create a table from the SQL that follows its name, and return the name."""
        name = f"t{next(self._serials)}"
        self.execute(f"CREATE TABLE {name} {definition}")
        return name

    def execute(self, sql: str, *values: object) -> int:
        """Run a statement, and return the number of rows that it changed."""
        try:
            return self._intact().execute(sql, values).rowcount
        except sqlite3.OperationalError as e:
            raise self._fail(e) from None

    def execute_many(self, sql: str, rows: Iterable[Sequence[object]]) -> int:
        """Run a statement for each row, and return the number of rows that it changed."""
        try:
            return self._intact().executemany(sql, rows).rowcount
        except sqlite3.OperationalError as e:
            raise self._fail(e) from None

    def rows(self, sql: str, *values: object) -> Iterator[Any]:
        """Yield the rows of a query, whose tables must not change meanwhile."""
        try:
            yield from iter(self._intact().execute(sql, values).fetchone, None)
        except sqlite3.OperationalError as e:
            raise self._fail(e) from None

    def row(self, sql: str, *values: object) -> Any:
        """Return the first row of a query, or None."""
        return next(self.rows(sql, *values), None)

    @cached_property
    def _cipher(self) -> "AESGCM":
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        return AESGCM(os.urandom(32))

    @cached_property
    def _tag_key(self) -> bytes:
        return os.urandom(32)

    def seal(self, value: object) -> bytes:
        """Encrypt anything that can be pickled."""
        nonce = next(self._serials).to_bytes(NONCE_SIZE)
        return nonce + self._cipher.encrypt(nonce, pickle.dumps(value), None)

    def unseal(self, sealed: bytes) -> Any:
        """Return the value that `seal` was given."""
        plain = self._cipher.decrypt(sealed[:NONCE_SIZE], sealed[NONCE_SIZE:], None)
        return pickle.loads(plain)  # noqa: S301 - authenticated with the key of this object

    def tag(self, name: bytes) -> bytes:
        """Return a keyed hash, by which a name can be looked up but not read."""
        return blake3(name, key=self._tag_key).digest(16)


def _explained(code: int, error: str) -> Exception:
    variable = "SQLITE_TMPDIR" if os.getenv("SQLITE_TMPDIR") else "TMPDIR"
    places = *map(os.getenv, ("SQLITE_TMPDIR", "TMPDIR")), "/var/tmp", "/usr/tmp", "/tmp", "."  # noqa: S108 - SQLite's search order, only for the message
    place = next((p for p in places if p and os.access(p, os.W_OK | os.X_OK)), "any directory")
    return (DiskFull if code == sqlite3.SQLITE_FULL else StoreFailed)(
        f"cannot write temporary data in {place} on {os.uname().nodename}: {error};"
        f" set {variable} to a writable directory with free space"
    )


class ScratchSorter[T]:
    """Collects comparable values, and yields them in order. They are sealed on disk.

    It is an external merge sort, which costs much less for each value than a table with an index.
    The merging is spread over the calls of `add`, so that no call blocks for long.
    """

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._recent: list[Any] = []
        self._runs: dict[int, list[range]] = {0: []}  # of page numbers, by level
        # The unfinished merge of each level: the new run, its unwritten pages, and their values.
        self._merges: dict[int, tuple[range, Iterator[int], Iterator[T]]] = {}
        self._pages = self._written = 0

    @cached_property
    def _table(self) -> str:
        return self._scratch.table("(number INTEGER PRIMARY KEY, page)")

    def __len__(self) -> int:
        return self._written + len(self._recent)

    def add(self, value: T) -> None:
        """Add a value. No iteration may be in progress."""
        self._recent.append(value)
        if len(self._recent) >= IN_MEMORY:
            self._recent.sort()
            run = self._reserve(-(-len(self._recent) // PAGE))
            values = iter(self._recent)
            for number in run:
                self._write(number, values)
            self._runs[0].append(run)
            self._written += len(self._recent)
            self._recent = []
            for level in range(len(self._runs)):
                self._merge_some(level, 2 * len(run))  # faster than the level grows

    def __iter__(self) -> Iterator[T]:
        self._recent.sort()
        return self._merged(itertools.chain(*self._runs.values()), self._recent)

    def _merge_some(self, level: int, pages: int) -> None:
        runs = self._runs[level][:FAN_IN]
        if len(runs) < FAN_IN:
            return
        if level not in self._merges:
            target = self._reserve(sum(map(len, runs)))
            self._merges[level] = target, iter(target), self._merged(runs, [])
        target, numbers, values = self._merges[level]
        for number in itertools.islice(numbers, pages):
            self._write(number, values)
            if number == target[-1]:
                del self._merges[level], self._runs[level][:FAN_IN]
                self._runs.setdefault(level + 1, []).append(target)
                sql = f"DELETE FROM {self._table} WHERE number BETWEEN ? AND ?"
                self._scratch.execute_many(sql, ((run[0], run[-1]) for run in runs))

    def _reserve(self, pages: int) -> range:
        self._pages += pages
        return range(self._pages - pages, self._pages)

    def _write(self, number: int, values: Iterator[T]) -> None:
        page = self._scratch.seal(list(itertools.islice(values, PAGE)))
        self._scratch.execute(f"INSERT INTO {self._table} VALUES (?, ?)", number, page)

    def _merged(self, runs: Iterable[range], more: list[T]) -> Iterator[T]:
        stored = (_read_run(self._scratch, self._table, run) for run in runs)
        return iter(heapq.merge(*stored, more))  # type: ignore[type-var]  # callers add ordered values


def _read_run(scratch: Scratch, table: str, run: range) -> Iterator[Any]:
    sql = f"SELECT page FROM {table} WHERE number = ?"
    for number in run:
        yield from scratch.unseal(scratch.row(sql, number)[0])


class ScratchMap[Key: (int, bytes), T]:
    """A mapping that iterates in key order. Values are sealed on disk, but keys are not.

    Keys are all `bytes`, or all unsigned 64-bit numbers. A changed value must be assigned again.
    """

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._recent: dict[Key, T] = {}
        self._table = ""

    def __setitem__(self, key: Key, value: T) -> None:
        self._recent[key] = value
        if len(self._recent) >= IN_MEMORY:
            self._flush()

    def __contains__(self, key: Key) -> bool:
        return key in self._recent or self._stored(key) is not None

    def __bool__(self) -> bool:
        return bool(self._recent) or next(iter(self), None) is not None

    def __iter__(self) -> Iterator[Key]:
        return (key for key, _ in self.items())

    def get(self, key: Key) -> T | None:
        """Return the value of a key, or None."""
        if key in self._recent:
            return self._recent[key]
        row = self._stored(key)
        return self._scratch.unseal(row[0]) if row and row[0] else None

    def discard(self, key: Key) -> None:
        """Remove a key if it is present."""
        self._recent.pop(key, None)
        if self._table:
            self._scratch.execute(f"DELETE FROM {self._table} WHERE key = ?", _column(key))

    def items(self) -> Iterator[tuple[Key, T]]:
        """Yield the keys and values. Changes during the iteration may or may not be seen."""
        if not self._table:
            yield from sorted(self._recent.items())
            return
        self._flush()
        sql = f"SELECT key, value FROM {self._table} WHERE key > ? ORDER BY key LIMIT {PAGE}"
        last: float | bytes = float("-inf")
        while page := list(self._scratch.rows(sql, last)):
            for last, value in page:
                key: Any = last + (1 << 63) if isinstance(last, int) else last
                yield key, value and self._scratch.unseal(value)

    def _stored(self, key: Key) -> tuple[bytes | None] | None:
        if not self._table:
            return None
        sql = f"SELECT value FROM {self._table} WHERE key = ?"
        row: tuple[bytes | None] | None = self._scratch.row(sql, _column(key))
        return row

    def _flush(self) -> None:
        scratch = self._scratch
        self._table = self._table or scratch.table("(key PRIMARY KEY, value) WITHOUT ROWID")
        rows = (
            (_column(key), None if value is None else scratch.seal(value))
            for key, value in sorted(self._recent.items())
        )
        scratch.execute_many(f"REPLACE INTO {self._table} VALUES (?, ?)", rows)
        self._recent = {}


class ScratchSet[Key: (int, bytes)](ScratchMap[Key, None]):
    """A set of numbers or hashes that iterates in order."""

    def add(self, key: Key) -> None:
        """Add an element."""
        self[key] = None

    def update(self, keys: Iterable[Key]) -> None:
        """Add elements."""
        for key in keys:
            self[key] = None


def _column(key: int | bytes) -> int | bytes:
    return key - (1 << 63) if isinstance(key, int) else key  # SQLite's integers are signed
