"""SQLite in WAL mode and LMDB work on one mount at a time, and lose nothing on a second one."""

import contextlib
import subprocess
import sys

import pytest

from tests.mount.survivingmount import Mount

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.kernel_transport("it needs locks")]

SQLITE = """
import sqlite3, sys
def connect():
    return sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
def add(db):
    db.executescript("pragma journal_mode=wal; create table if not exists t (data)")
    db.execute("insert into t values (randomblob(900))")
def count(db):
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    return db.execute("select count(*) from t").fetchone()[0]
"""
LMDB = """
import lmdb, sys
def connect():
    return lmdb.open(sys.argv[1], subdir={subdir})
def add(db):
    with db.begin(write=True) as txn:
        txn.put(b"%d" % txn.stat()["entries"], bytes(900))
def count(db):
    return db.stat()["entries"]
"""
COMMANDS = """
db = None
for line in sys.stdin:
    try:
        for word in line.split():
            db = db or connect()
            if word == "add":
                add(db)
            answer = count(db)
            if word == "close":
                db = db.close()
    except Exception as error:
        answer = error
    print(answer, flush=True)
"""
LIBRARIES = {
    "sqlite": (SQLITE, "locking protocol"),
    "lmdb": (LMDB.format(subdir=True), "Resource temporarily unavailable"),
    "lmdb-file": (LMDB.format(subdir=False), "Resource temporarily unavailable"),
}


@pytest.fixture(scope="module")
def both(sides):
    return Mount(sides, "memory"), sides.mount("memory", which=1)


@pytest.fixture
def start():
    """Starts a process that answers each line of commands with a count of rows or an error."""
    with contextlib.ExitStack() as stack:

        def start(code, path):
            command = [sys.executable, "-c", code + COMMANDS, path]
            pipe = subprocess.PIPE
            process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def tell(process, commands):
    print(commands, file=process.stdin, flush=True)


def answer(process):
    return process.stdout.readline().strip()


def ask(process, commands):
    tell(process, commands)
    return answer(process)


@pytest.mark.parametrize("name", LIBRARIES)
def test_a_second_mount_gets_an_error_and_later_all_commits(sides, both, start, name):
    code, error = LIBRARIES[name]
    one, two = both
    first = start(code, one.where / name)
    neighbour = start(code, one.where / name)
    rival = start(code, two / name)
    assert ask(first, "add") == "1"
    one.kill()
    assert ask(neighbour, "add") == "2"
    tell(rival, "add")
    tell(first, "add " * 20)
    assert ask(neighbour, "add " * 20).isdigit()
    assert answer(first).isdigit()
    assert error in answer(rival)
    logs = "".join(log.read_text() for log in (sides.cluster.dir / "log").glob("mount-memory*"))
    assert f"refused a lock on '/{name}" in logs
    assert ask(first, "close") == "42"
    neighbour.kill()
    neighbour.wait()
    assert ask(rival, "add close") == "43"
    assert ask(first, "add close") == "44"


@pytest.mark.parametrize("name", LIBRARIES)
def test_short_connections_on_one_mount_are_never_refused(both, start, name):
    code, _ = LIBRARIES[name]
    _, two = both
    processes = [start(code, two / f"short-{name}") for _ in range(3)]
    assert ask(processes[0], "add close") == "1"
    for process in processes:
        tell(process, "add close " * 10)
    assert max(int(answer(process)) for process in processes) == 31


def test_a_read_only_mount_reads_no_stale_rows_and_keeps_no_writer_out(sides, both, start):
    _, two = both
    writer = start(SQLITE, two / "read")
    assert ask(writer, "add") == "1"
    writer.kill()  # It leaves the log, which a read-only mount cannot create.
    writer.wait()
    reader = start(SQLITE, sides.mount("memory", "--read-only", which=2) / "read")
    assert ask(reader, "count") == "1"
    writer = start(SQLITE, two / "read")
    assert ask(writer, "add") == "2"
    assert ask(reader, "count") in ("database is locked", "locking protocol")
    assert ask(writer, "add close") == "3"
    assert ask(reader, "count") == "3"
