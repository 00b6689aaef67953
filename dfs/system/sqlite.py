"""Opens SQLite databases."""

import sqlite3
from typing import Literal

_TRANSIENT = ("", ":memory:")  # SQLite's names for a temporary file and for memory


class _TransientConnection(sqlite3.Connection):
    """A database that nothing outlives, and that its owner may therefore drop like a dictionary.

    From 3.13 on, Python warns about a connection that it collects unclosed. A finalizer of the
    owner cannot prevent that, because the objects of a cycle are finalized in any order.
    """

    def __del__(self) -> None:
        self.close()


def open_database(
    path: str, *, isolation_level: Literal["DEFERRED"] | None = "DEFERRED"
) -> sqlite3.Connection:
    """Connect to a database. The caller must close it if it is a named file."""
    if path not in _TRANSIENT:
        return sqlite3.connect(path, isolation_level=isolation_level)
    return sqlite3.connect(
        path,
        isolation_level=isolation_level,
        check_same_thread=False,  # Any thread may run the garbage collector.
        factory=_TransientConnection,
    )
