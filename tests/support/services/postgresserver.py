"""A PostgreSQL 15 server, of Debian's package, and clients of it; all as the user postgres."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from tests.support.clusters.localcluster import wait_gone

BIN = Path("/usr/lib/postgresql/15/bin")
SETTINGS = """
listen_addresses = ''
wal_init_zero = off
wal_recycle = off
full_page_writes = on
shared_buffers = 64MB
log_min_messages = warning
"""

AS_POSTGRES = {"user": "postgres", "group": "postgres", "extra_groups": []}


class Postgres:
    """One server, its data directory, and clients of it; all as the user postgres."""

    def __init__(self, base, data, *options, port=5432, timeout=None):
        """`base` holds the log and the socket, which is named after the port. Options go to the
        server. `timeout` replaces the time limits of the start and of programs, for a large database.
        """
        self.timeout = timeout
        self.base, self.data, self.options = base, data, options
        self.server = None
        self.env = {"PATH": os.defpath, "PGHOST": str(base), "PGPORT": str(port)}
        self.env["PGDATABASE"] = "postgres"
        self.number = 0

    def run(self, program, *args, check=True, timeout=300, **kw):
        done = subprocess.run(
            [BIN / program, *map(str, args)],
            **AS_POSTGRES,
            cwd=self.base,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=self.timeout or timeout,
            check=False,
            **kw,
        )
        if check and done.returncode:
            raise AssertionError(f"{program} {args}: {done.stdout}{done.stderr}\n{self.log()}")
        return done

    def log(self):
        with contextlib.suppress(OSError):
            return (self.base / "log").read_text()[-4000:]
        return ""

    def create(self, *options):
        options = options or ["--auth=trust"]
        self.run("initdb", "-D", self.data, "--data-checksums", "-E", "UTF8", *options)
        with open(self.data / "postgresql.conf", "a") as f:
            f.write(SETTINGS)
        return self

    def start(self):
        """Wait until the server accepts connections. Returns the seconds taken, including recovery."""
        began = time.monotonic()
        where = ["-D", self.data, "-k", self.base, "-p", self.env["PGPORT"]]
        with open(self.base / "log", "a") as log:
            # Run it as our child. A zombie that another parent has not reaped would seem to hold
            # the lock file.
            self.server = subprocess.Popen(
                [BIN / "postgres", *where, *self.options], **AS_POSTGRES, cwd=self.base, stderr=log
            )
        while self.run("pg_isready", "-q", check=False).returncode:
            assert self.server.poll() is None, self.log()
            assert time.monotonic() < began + (self.timeout or 120), self.log()
            time.sleep(0.1)
        return time.monotonic() - began

    def stop(self):
        self.server.send_signal(signal.SIGINT)
        assert self.server.wait(120) == 0, self.log()

    def kill(self):
        """kill -9 of the server and all its processes."""
        main = self.server.pid
        children = list(map(int, Path(f"/proc/{main}/task/{main}/children").read_text().split()))
        self.server.kill()
        for pid in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.server.wait(60)
        for pid in children:
            wait_gone(pid, 60)

    def sql(self, text):
        return self.run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", text).stdout.strip()

    def check_pgbench(self):
        """The tables of pgbench agree with each other, and no page is damaged. Needs amcheck."""
        total = "SELECT coalesce(sum({}), 0) FROM pgbench_{}"
        sums = {
            self.sql(total.format(column, table))
            for column, table in (
                ("bbalance", "branches"),
                ("tbalance", "tellers"),
                ("abalance", "accounts"),
                ("delta", "history"),
            )
        }
        assert len(sums) == 1, sums
        done = self.run("pg_amcheck", "--all", "--heapallindexed", "--parent-check", check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout == ""

    def client(self):
        """A `psql` that takes statements, and whose answers are read line by line."""
        return subprocess.Popen(
            [BIN / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1"],
            **AS_POSTGRES,
            cwd=self.base,
            env=self.env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            bufsize=1,
        )

    def writer(self, acknowledged, stopping, pause=0):
        """Insert rows until stopped or the server is gone, and record each committed row."""
        self.number += 1
        mine = self.number
        n = 0
        with contextlib.suppress(OSError), self.client() as psql:
            while not stopping.wait(pause):
                n += 1
                psql.stdin.write(f"INSERT INTO acked VALUES ({mine}, {n}) RETURNING n;\n")
                if psql.stdout.readline().strip() != str(n):
                    return
                acknowledged.add((mine, n))


@contextlib.contextmanager
def directory():
    """A directory that the user postgres may enter, unlike those that pytest makes."""
    where = Path(tempfile.mkdtemp(prefix="dfs-pg-", dir="/tmp"))
    os.chmod(where, 0o755)
    shutil.chown(where, "postgres", "postgres")
    try:
        yield where
    finally:
        shutil.rmtree(where, ignore_errors=True)
