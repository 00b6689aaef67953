"""PostgreSQL on an exclusive mount, and a client that inserts rows and counts them."""

import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.nemesis.history import Kind, Ledger
from tests.nemesis.programs.workplace import Rounds, Workplace
from tests.support.rig.commands import run

BIN = Path("/usr/lib/postgresql/15/bin")
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups")
SCHEMA = """
create extension amcheck
create table t (id text primary key, padding text)
create table total as select 0 n
update pg_database set datistemplate = false
drop database template0
drop database template1
"""  # The templates would triple the number of files.


def prepare(root: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as data:
        shutil.chown(data, "postgres")
        options = ("--data-checksums", "--no-sync", "--wal-segsize=1")
        run(*AS_POSTGRES, BIN / "initdb", *options, data, cwd="/")
        run(*AS_POSTGRES, BIN / "postgres", "--single", "-D", data, cwd="/", input=SCHEMA)
        run("cp", "-a", data, root / "data", timeout=600)


def server_command(home: Path) -> list[str]:
    """The server has its own IPC namespace, so that SIGKILL leaves no shared memory behind."""
    data = home / "mount/data"
    script = (
        f"rm -f {data}/postmaster.pid {home}/.s.PGSQL.*;"
        f" exec {BIN}/postgres -D {data} -k {home} -h '' -B 2MB"
        " -c checkpoint_timeout=60 -c dynamic_shared_memory_type=sysv"
    )
    return ["unshare", "--ipc", *AS_POSTGRES, "sh", "-c", script]


def _psql(home: Path) -> list[str]:
    return [f"{BIN}/psql", "-XAtq", "-vON_ERROR_STOP=1", f"-h{home}", "-Upostgres"]


def insert(place: Workplace) -> Rounds:
    ledger = place.ledger
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(_psql(place.home), text=True, **pipes) as session:
        while True:
            with ledger.record("postgres", Kind.ADD, "rows", ledger.new_id()) as add:
                padding = f"repeat('x', {place.random.randrange(1500)})"
                session.stdin.write(
                    f"begin; insert into t values ('{add.value}', {padding});"
                    " update total set n = n + 1; commit; select 1;\n"
                )
                session.stdin.flush()
                if session.stdout.readline() != "1\n":
                    raise ConnectionError("the server has not confirmed the commit")
            yield 0.5


def is_ready(home: Path) -> bool:
    return run(*_psql(home), "-c", "select 1", check=False).returncode == 0


def query(home: Path, text: str) -> list[str]:
    return run(*_psql(home), "-c", text).stdout.splitlines()


def audit(ledger: Ledger, home: Path) -> None:
    with ledger.record("postgres", Kind.LIST, "rows") as read:
        read.value = query(home, "select id from t")
    (total,) = query(home, "select n from total")
    rows = len(read.value)
    ledger.require(int(total) == rows, "postgres", f"it has {rows} rows, but has counted {total}")
    damage = query(home, "select * from verify_heapam('t')")
    ledger.require(not damage, "postgres", f"the table is damaged: {damage}")
    query(home, "select bt_index_parent_check('t_pkey', true)")
