"""PostgreSQL 15 with its data directory on an exclusive mount: pgbench, kill -9, amcheck.

Needs Debian's package postgresql.  By default the load is short and light.  `DFS_PG_SECONDS` sets the
length of each load and runs it at full speed; a soak uses 60, with `DFS_PG_SCALE=10` for larger tables.
`DFS_PG_KILLS` says how often the test for --slow kills the process of a `--survive` mount.
"""

import os
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.localcluster import wait_gone
from tests.support.services.postgresserver import Postgres, directory
from tests.support.waiting import wait_until

SCALE = int(os.environ.get("DFS_PG_SCALE", "1"))
SECONDS = int(os.environ.get("DFS_PG_SECONDS", "4"))
LIGHT = "DFS_PG_SECONDS" not in os.environ
KILLS = int(os.environ.get("DFS_PG_KILLS", "5"))
CLIENTS = 4
HISTORY = "SELECT count(*) FROM pgbench_history"

pytestmark = [
    pytest.mark.mount,
    pytest.mark.needs("postgres"),
]


class Pgbench(Postgres):
    """A server with the tables of pgbench."""

    def check(self, acknowledged):
        """No committed transaction is lost, tables agree with each other, no page is damaged."""
        there = {tuple(map(int, row.split("|"))) for row in self.sql("TABLE acked").split()}
        assert acknowledged <= there, sorted(acknowledged - there)[:20]
        self.check_pgbench()

    def load(self, acknowledged, fault=None):
        """Run TPC-B beside two writers, with a fault in the middle. Returns the output of pgbench."""
        stopping = threading.Event()
        arguments = acknowledged, stopping, 0.05 if LIGHT else 0
        writers = [threading.Thread(target=self.writer, args=arguments) for _ in range(2)]
        timer = threading.Timer(SECONDS / 2, fault or (lambda: None))
        before = len(acknowledged)
        for thread in writers:
            thread.start()
        try:
            wait_until(lambda: len(acknowledged) > before, 60, "the writers commit")
            timer.start()
            options = ["-n", "-c", CLIENTS, "-j", 2, "-T", SECONDS, "-P", 5]
            done = self.run("pgbench", *options, *(["--rate", 30] if LIGHT else []), check=False)
            timer.join(60)
            return done
        finally:
            stopping.set()
            for thread in writers:
                thread.join(60)


def load_through_outage(cluster, pg, seconds):
    """Kill all nodes under pgbench. Every transaction must wait, and then commit once."""
    before = int(pg.sql(HISTORY))
    with ThreadPoolExecutor() as pool:
        load = pool.submit(pg.run, "pgbench", "-n", "-c", CLIENTS, "-t", 40, "--rate", 20)
        wait_until(lambda: int(pg.sql(HISTORY)) > before + 10, 60, "pgbench commits")
        for node in cluster.nodes:
            cluster.kill(node)
        try:
            insert = pool.submit(pg.sql, "INSERT INTO acked VALUES (0, 0)")
            checkpoint = pool.submit(pg.sql, "CHECKPOINT")
            time.sleep(seconds)
            assert not any(call.done() for call in (load, insert, checkpoint)), pg.log()
        finally:
            cluster.up()
    insert.result()
    checkpoint.result()
    assert "number of failed transactions: 0 " in load.result().stdout
    assert int(pg.sql(HISTORY)) == before + CLIENTS * 40
    assert not re.search("PANIC|ERROR|Input/output", pg.log()), pg.log()


def tps(done):
    found = re.search(r"tps = ([0-9.]+) \(without", done.stdout)
    return float(found[1]) if found else 0.0


@pytest.fixture
def base():
    with directory() as where:
        yield where


@pytest.fixture
def options():
    """The mount options in addition to --exclusive."""
    return ()


@pytest.fixture
def server(cluster, base, options):
    cluster.dfs("volume", "create", "pg")
    data = cluster.mount("pg", base / "data", "--exclusive", *options)
    shutil.chown(data, "postgres", "postgres")
    os.chmod(data, 0o700)
    pg = Pgbench(base, data).create()
    pg.start()
    try:
        yield pg
    finally:
        if pg.server.poll() is None:
            pg.kill()
        cluster.umount(data)


@pytest.mark.full
def test_pgbench_survives_kills_of_the_server_of_one_node_and_of_all_nodes(cluster, server):
    pg, acknowledged = server, set()
    began = time.monotonic()
    pg.run("pgbench", "-i", "-s", SCALE)
    print(f"\npgbench -i -s {SCALE}: {time.monotonic() - began:.1f} s")
    pg.sql("CREATE EXTENSION amcheck; CREATE TABLE acked (w int, n int, PRIMARY KEY (w, n))")

    done = pg.load(acknowledged)
    assert done.returncode == 0, done.stderr + pg.log()
    assert acknowledged
    print(f"undisturbed: {tps(done):.0f} tps and {len(acknowledged)} inserts in {SECONDS} s")
    pg.check(acknowledged)

    done = pg.load(acknowledged, pg.kill)
    assert done.returncode != 0
    print(f"the server was killed; recovered in {pg.start():.1f} s")
    pg.check(acknowledged)

    done = pg.load(acknowledged, lambda: cluster.kill("node2"))
    assert done.returncode == 0, done.stderr + pg.log()
    print(f"a storage node was killed: {tps(done):.0f} tps\n{done.stderr}")
    pg.check(acknowledged)
    cluster.up("node2")

    pg.stop()
    cluster.umount(pg.data)
    cluster.mounts.remove(pg.data)
    cluster.mount("pg", pg.data, "--exclusive", "--hard")
    pg.start()
    load_through_outage(cluster, pg, 35)
    pg.check(acknowledged)
    pg.stop()


@pytest.mark.parametrize("options", [("--hard", "--survive")])
@pytest.mark.slow
def test_pgbench_on_a_hard_mount_waits_out_the_loss_of_all_nodes(cluster, server):
    pg = server
    pg.run("pgbench", "-i", "-s", SCALE)
    pg.sql("CREATE EXTENSION amcheck; CREATE TABLE acked (w int, n int, PRIMARY KEY (w, n))")
    load_through_outage(cluster, pg, 180)
    pg.stop()
    cluster.umount(pg.data)
    cluster.mount("pg", pg.data, "--exclusive")
    pg.start()
    pg.check({(0, 0)})
    assert int(pg.sql(HISTORY)) == CLIENTS * 40
    pg.stop()


LOGGING = """
import os, sys, time
path, stop = sys.argv[1:]
log, n, last, pause = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND), 0, time.monotonic(), 0.0
while not os.path.exists(stop):
    os.write(log, b"%d\\n" % n)
    os.fsync(log)
    n, before, last = n + 1, last, time.monotonic()
    pause = max(pause, last - before)
print(n, pause)
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--survive",)])
def test_kills_of_the_mount_process_are_not_noticed(cluster, server, base):
    """Kills cause only pauses: no error, server restart or loss, also for a synced log beside it."""
    pg, acknowledged, took = server, set(), []
    holder = int((cluster.dir / "run" / "mount-pg.pid").read_text())
    pg.run("pgbench", "-i", "-s", SCALE)
    pg.sql("CREATE EXTENSION amcheck; CREATE TABLE acked (w int, n int, PRIMARY KEY (w, n))")
    log, stop = pg.data / "beside.log", base / "stop"
    command = [sys.executable, "-c", LOGGING, log, stop]
    program = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def kill():
        for _ in range(KILLS):
            time.sleep(random.uniform(0, 2))
            began = time.monotonic()
            (server,) = servers_of(holder)
            os.kill(server, signal.SIGKILL)
            wait_gone(server)
            os.statvfs(pg.data)
            took.append(time.monotonic() - began)

    loads = 0
    killer = threading.Thread(target=kill)
    killer.start()
    try:
        while killer.is_alive():
            done = pg.load(acknowledged)
            assert done.returncode == 0, done.stderr + pg.log()
            loads += 1
            print(f"{len(took)} kills; {tps(done):.0f} tps")
    finally:
        killer.join()
        stop.touch()
        output, _ = program.communicate(timeout=60)
    assert len(took) == KILLS
    lines, pause = output.split()
    print(f"the longest pause: {float(pause):.2f} s for the log, {max(took):.2f} s for a look")
    assert log.read_text() == "".join(f"{n}\n" for n in range(int(lines)))
    assert acknowledged
    assert "PANIC" not in pg.log()
    assert "ERROR" not in pg.log()
    pg.check(acknowledged)
    pg.stop()
