"""SQLite in WAL mode and LMDB work on one mount at a time, and lose nothing on a second one."""

import contextlib
import os
import sqlite3
import subprocess
import sys

import pytest

from tests.mount.survivingmount import Mount

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.kernel_transport("it needs locks")]

SQLITE = """
import sqlite3, sys
def connect():
    return sqlite3.connect(sys.argv[1], timeout=float(sys.argv[2]), isolation_level=None)
def add(db):
    db.executescript("pragma journal_mode=wal; create table if not exists t (data)")
    db.execute("insert into t values (randomblob(900))")
def count(db):
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    return db.execute("select count(*) from t").fetchone()[0]
"""
LMDB = """
import lmdb, os, sys
def connect():
    flags = os.statvfs(os.path.dirname(sys.argv[1])).f_flag
    return lmdb.open(sys.argv[1], subdir={subdir}, readonly=bool(flags & os.ST_RDONLY))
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
        if "stay-open" not in line:
            db = db and db.close()
    print(answer, flush=True)
"""
LIBRARIES = {
    "sqlite": (SQLITE, "locking protocol"),
    "lmdb": (LMDB.format(subdir=True), "Resource temporarily unavailable"),
    "lmdb-file": (LMDB.format(subdir=False), "Resource temporarily unavailable"),
}
REFUSALS = (
    "database is locked",
    "unable to open database",
    "locking protocol",
    "temporarily unavailable",
)
PYFUSE3 = "--transport", "pyfuse3"


@pytest.fixture(scope="module")
def both(sides):
    return Mount(sides, "memory"), sides.mount("memory", which=1)


@pytest.fixture
def start():
    """Starts a process that answers each line of commands with a count of rows or an error."""
    with contextlib.ExitStack() as stack:

        def start(code, path, timeout=60):
            command = [sys.executable, "-c", code + COMMANDS, path, str(timeout)]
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
    assert f"refused '/{name}" in logs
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
    # A connection that closes here lets the writer remove the log, without which it cannot reopen.
    assert ask(reader, "stay-open") in ("database is locked", "locking protocol")
    assert ask(writer, "add close") == "3"
    assert ask(reader, "count") == "3"


def assert_refused(process, commands):
    found = ask(process, commands)
    assert any(text in found for text in REFUSALS), found


def copy_files(where, name, target):
    names = [each for each in os.listdir(where) if each.startswith(name)]
    subprocess.run(["cp", "-a", *names, target], cwd=where, check=True)
    subprocess.run(["tar", "cf", target / "all.tar", *names], cwd=where, check=True)


@pytest.mark.needs("pyfuse3")
@pytest.mark.parametrize("name", LIBRARIES)
def test_mounts_with_pyfuse3_take_turns_with_all_others(sides, start, name, tmp_path):
    code, _ = LIBRARIES[name]
    mounts = [sides.mount("turns", *PYFUSE3, which=n) for n in (0, 1)] + [sides.mount("turns")]
    one, two, default = (start(code, where / name, timeout=2) for where in mounts)
    neighbour = start(code, mounts[0] / name)
    assert ask(one, "add") == "1"
    assert ask(neighbour, "add") == "2"
    assert_refused(two, "add")
    assert ask(one, "add close") == "3"
    assert_refused(default, "add")
    copy_files(mounts[1], name, tmp_path)
    assert ask(start(code, tmp_path / name), "count") == "3"
    neighbour.kill()
    neighbour.wait()
    assert ask(default, "add") == "4"
    assert_refused(two, "add")
    assert ask(default, "close") == "4"
    for turn, process in enumerate([two, one, default] * 3, start=1):
        assert ask(process, "add " * 5 + "close") == str(4 + 5 * turn)


@pytest.mark.needs("pyfuse3")
@pytest.mark.parametrize("name", LIBRARIES)
def test_mounts_with_pyfuse3_that_race_from_the_start_lose_no_commit(sides, start, name):
    code, _ = LIBRARIES[name]
    mounts = [sides.mount("turns", *PYFUSE3, which=n) for n in (0, 1)] + [sides.mount("turns")]
    for attempt in range(3):
        processes = [start(code, where / f"race{attempt}-{name}") for where in mounts]
        counts = []
        for _ in range(5):
            for process in processes:
                tell(process, "add close")
            counts += [int(each) for each in map(answer, processes) if each.isdigit()]
        assert len(set(counts)) == len(counts) > 0
        assert int(ask(processes[0], "close")) >= max(counts)


@pytest.mark.parametrize(
    ("name", "options"), [("lmdb", ()), ("lmdb-file", ()), ("sqlite", PYFUSE3)]
)
@pytest.mark.needs("pyfuse3")
def test_a_reader_whose_locks_are_missing_takes_turns_with_a_writer(
    sides, start, name, options, tmp_path
):
    code, _ = LIBRARIES[name]
    path = sides.mount("readers") / name
    read_only = sides.mount("readers", "--read-only", *options)
    writer = start(code, path)
    reader = start(code, read_only / name)
    assert ask(writer, "add") == "1"
    assert_refused(reader, "count")
    copy_files(read_only, name, tmp_path)
    assert_refused(reader, "count")
    writer.kill()
    writer.wait()
    assert ask(reader, "count") == "1"
    writer = start(code, path)
    assert_refused(writer, "add")
    assert ask(reader, "close") == "1"
    assert ask(writer, "add") == "2"


@pytest.mark.parametrize("name", ["sqlite", "lmdb"])
def test_a_reader_is_refused_beside_an_exclusive_mount(sides, start, name):
    code, _ = LIBRARIES[name]
    writer = start(code, sides.mount("alone", "--exclusive") / name)
    assert ask(writer, "add") == "1"
    reader = start(code, sides.mount("alone", "--read-only") / name)
    assert_refused(reader, "count")
    writer.kill()
    writer.wait()
    sides.umount("alone", "--exclusive")
    assert ask(reader, "count") == "1"


def test_the_claim_of_a_reader_outlives_the_mount_process(sides, start):
    code, _ = LIBRARIES["lmdb"]
    read_only = Mount(sides, "claim", "--read-only")
    writer = start(code, sides.mount("claim") / "db")
    reader = start(code, read_only.where / "db")
    assert ask(writer, "add close") == "1"
    assert ask(reader, "count") == "1"
    read_only.kill()
    read_only.server()
    assert_refused(writer, "add")
    assert ask(reader, "close") == "1"
    assert ask(writer, "add") == "2"


@pytest.mark.needs("pyfuse3")
@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_a_transaction_that_found_no_database_does_not_overwrite_a_new_one(sides, mode):
    one, two = (sides.mount("turns", *PYFUSE3, which=n) / f"late-{mode}" for n in (0, 1))
    with contextlib.closing(sqlite3.connect(two, isolation_level=None)) as late:
        late.executescript("begin; select * from sqlite_master")
        with contextlib.closing(sqlite3.connect(one)) as early:
            early.executescript(f"pragma journal_mode={mode}; create table early (x)")
        for _ in range(3):  # The mount can refuse first the journal and then its header.
            with contextlib.suppress(sqlite3.OperationalError):
                late.execute("create table late (x)")
        late.commit()
    with contextlib.closing(sqlite3.connect(one)) as db:
        assert db.execute("select name from sqlite_master").fetchall() == [("early",), ("late",)]
