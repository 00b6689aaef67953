"""With pyfuse3, SQLite's rollback journals lose no commit, and mounts can still take turns."""

import contextlib
import sqlite3

import pytest

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.needs("pyfuse3"),
    pytest.mark.kernel_transport("it chooses its transports"),
]

ROWS = 40  # of one page each
SPILL = "pragma cache_size=10"  # A change of all rows then reaches the file before its commit.


@pytest.fixture
def connect(sides, request):
    """Returns connections to a new database on two mounts with pyfuse3 and on a default one."""
    mounts = [sides.mount("journals", "--transport", "pyfuse3", which=n) for n in (0, 1)]
    mounts.append(sides.mount("journals"))
    with contextlib.ExitStack() as stack:

        def connect(mode="delete"):
            paths = [where / request.node.name for where in mounts]
            found = [sqlite3.connect(path, isolation_level=None) for path in paths]
            for db in found:
                stack.callback(db.close)
                db.execute(f"pragma journal_mode={mode}")
            creator = found[0]
            creator.executescript("begin; create table t (n, data)")
            creator.executemany("insert into t values (10, zeroblob(3000))", [()] * ROWS)
            creator.commit()
            return found

        yield connect


def added(db):
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    [(total,)] = db.execute("select sum(n - 10) from t")
    return total


@pytest.mark.parametrize("mode", ["delete", "truncate", "persist"])
def test_open_connections_take_turns(connect, mode):
    connections = connect(mode)
    for db in connections:
        db.executescript(f"{SPILL}; update t set n = n + 1; begin; delete from t; rollback; vacuum")
    for db in connections:
        db.execute("insert into t values (11, zeroblob(9000))")
    assert {added(db) for db in connections} == {3 * ROWS + 3}


@pytest.mark.parametrize("rows", ["rowid = 1", "rowid = 2", "true"])
def test_a_transaction_that_has_missed_a_commit_fails(connect, rows):
    one, two, _ = connect()
    two.executescript(f"{SPILL}; begin; select n from t where rowid = 1")
    one.execute("update t set n = n + 1 where rowid = 1")
    with pytest.raises(sqlite3.OperationalError, match="disk I/O error"), two:
        two.execute(f"update t set n = n + 5 where {rows}")
    two.execute("update t set n = n + 1 where rowid = 1")
    assert added(one) == 2


def test_a_reader_does_not_roll_back_a_running_transaction(connect):
    one, two, _ = connect()
    one.executescript(f"{SPILL}; begin; update t set n = n + 1")
    with pytest.raises(sqlite3.OperationalError):
        added(two)
    one.commit()
    assert added(two) == ROWS
