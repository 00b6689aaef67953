"""Two PostgreSQL servers that replicate to each other, as deploy/k8s/example/active-active sets them up.

Each has a volume of its own. One dies with its mount, goes on elsewhere and catches up.
Needs Debian's package postgresql-15-pglogical, which tests/run.sh installs.
"""

import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml

from tests.support.clusters.localcluster import free_ports, wait_gone
from tests.support.services.postgresserver import Postgres, directory
from tests.support.waiting import wait_until

EXAMPLE = Path(__file__).resolve().parents[3] / "deploy/k8s/example/active-active"
PASSWORD = "secret"
# Each change is made on both servers, a moment apart, before either has replicated it.
CONFLICTS = [
    ("UPDATE seats SET a = 1 WHERE id = 1", "UPDATE seats SET b = 1 WHERE id = 1"),
    ("DELETE FROM seats WHERE id = 2", "UPDATE seats SET b = 1 WHERE id = 2"),
    ("INSERT INTO seats VALUES (3, 1, 0)", "INSERT INTO seats VALUES (3, 0, 1)"),
]
RESOLVED = ["1|0|1", "3|0|1"]

pytestmark = [
    pytest.mark.mount,
    pytest.mark.needs("pglogical_create_subscriber"),
    pytest.mark.full,
]


class Machine:
    """A failure domain: a mount and the server that runs on it."""

    def __init__(self, cluster, base, volume, port):
        """Mount the volume. No local state is shared with other machines."""
        self.cluster, self.pid_file = cluster, base / "mount.pid"
        data = base / "data"
        cluster.mount(volume, data, "--exclusive", "--pid-file", self.pid_file)
        for place, mode in ((base, 0o755), (data, 0o700)):
            shutil.chown(place, "postgres", "postgres")
            os.chmod(place, mode)
        self.postgres = Postgres(base, data, *arguments(base), port=port)

    def lose(self):
        mount = int(self.pid_file.read_text())
        os.kill(mount, signal.SIGKILL)
        self.postgres.kill()
        wait_gone(mount)

    def close(self):
        server = self.postgres.server
        if server is not None and server.poll() is None:
            self.postgres.kill()
        self.cluster.umount(self.postgres.data)


def arguments(base):
    """The server arguments from the manifest, with its configuration in `base`."""
    shutil.copy(EXAMPLE / "postgresql.conf", base)
    objects = yaml.safe_load_all((EXAMPLE / "pair.yaml").read_text())
    (pod,) = (d["spec"]["template"]["spec"] for d in objects if d["kind"] == "StatefulSet")
    places = {"/etc/pair/": f"{base}/", "listen_addresses=*": "listen_addresses=127.0.0.1"}
    words = pod["containers"][0]["args"]
    for theirs, ours in places.items():
        assert any(theirs in word for word in words)
        words = [word.replace(theirs, ours) for word in words]
    return words


def create(postgres, *options):
    """Make an empty server, with users as the image makes them."""
    password = postgres.base / "password"
    password.write_text(PASSWORD)
    password.chmod(0o644)
    users = ("--auth-local=trust", "--auth-host=scram-sha-256", "--pwfile", password)
    postgres.create(*users, *options)
    postgres.start()


def set_up(one, two, *options, check=True):
    """Run the example's script, with our addresses."""
    script = (EXAMPLE / "setup.sql").read_text()
    for name, postgres in (("pair-0.pair", one), ("pair-1.pair", two)):
        assert f"host={name} " in script
        script = script.replace(name, f"127.0.0.1 port={postgres.env['PGPORT']}")
    path = one.base / "setup.sql"
    path.write_text(script)
    path.chmod(0o644)
    one.env["POSTGRES_PASSWORD"] = PASSWORD
    return one.run("psql", "-X", *options, "-f", path, check=check)


def ask(client, statement):
    client.stdin.write(f"{statement}; SELECT 'done';\n")
    assert client.stdout.readline() == "done\n", statement


def disagree(one, two):
    with one.client() as first, two.client() as second:
        for client, statements in zip((first, second), zip(*CONFLICTS, strict=True), strict=True):
            ask(client, f"BEGIN; {'; '.join(statements)}")
        for client in (first, second):
            ask(client, "COMMIT")


def same(one, two, query, rows=None):
    """Wait until both servers return the same rows (the expected ones, if given), and return them."""

    def alike():
        # At once, instead of within minutes, as the example's page says
        for postgres in (one, two):
            postgres.sql(
                "SELECT pglogical.alter_subscription_enable(subscription_name, true)"
                " FROM pglogical.show_subscription_status() WHERE status = 'down'"
            )
        found.append(one.sql(query).splitlines())
        return found[-1] == two.sql(query).splitlines() and rows in (None, found[-1])

    found = []
    wait_until(alike, 120, lambda: f"{query}: {found[-1][-5:]}\n{one.log()}\n{two.log()}")
    return found[-1]


@pytest.fixture
def base():
    with directory() as where:
        yield where


def test_the_setup_fails_with_a_message_when_replication_cannot_start(base):
    port = free_ports(2)
    servers = []
    try:
        for number in range(2):
            home = base / str(number)
            home.mkdir()
            shutil.chown(home, "postgres", "postgres")
            servers.append(Postgres(home, home / "data", *arguments(home), port=port + number))
            create(servers[-1], "--no-sync")
        one, two = servers
        usual = two.options

        def complaint(setting, *options):
            two.stop()
            two.options = (*usual, "-c", setting)
            two.start()
            done = set_up(one, two, *options, check=False)
            assert done.returncode
            return done.stderr

        assert "requires wal_level >= logical" in complaint("wal_level=replica")
        # Without a background worker, the subscription is created and never starts.
        message = complaint("max_worker_processes=0", "-v", "seconds=5")
        assert "the subscription of server two did not start within 5s" in message
    finally:
        for postgres in servers:
            if postgres.server is not None and postgres.server.poll() is None:
                postgres.kill()


def test_a_server_dies_and_catches_up_elsewhere(cluster, base):
    port = free_ports(2)
    acknowledged, stopping = (set(), set()), threading.Event()
    machines = []
    threads = []

    def machine(name, volume, number):
        (base / name).mkdir()
        machines.append(Machine(cluster, base / name, volume, port + number))
        return machines[-1]

    def write(number, postgres):
        threads.append(
            threading.Thread(target=postgres.writer, args=(acknowledged[number], stopping))
        )
        threads[-1].start()

    def more(*numbers):
        for number in numbers:
            enough = len(acknowledged[number]) + 20
            wait_until(lambda n=number, e=enough: len(acknowledged[n]) > e, 60, "more is committed")

    try:
        for volume in ("one", "two"):
            cluster.dfs("volume", "create", volume)
        here, there = machine("here", "one", 0), machine("there", "two", 1)
        one, two = here.postgres, there.postgres
        with ThreadPoolExecutor() as pool:
            list(pool.map(create, (one, two)))
        set_up(one, two)
        for statement in (
            "CREATE TABLE public.acked (w int, n int, PRIMARY KEY (w, n))",
            "CREATE TABLE public.seats (id int PRIMARY KEY, a int, b int)",
        ):
            one.sql(f"SELECT pglogical.replicate_ddl_command('{statement}')")
        one.sql("CREATE TEMPORARY TABLE mine (n int)")  # must not be replicated
        one.sql("INSERT INTO seats VALUES (1, 0, 0), (2, 0, 0)")
        same(one, two, "TABLE seats ORDER BY id", ["1|0|0", "2|0|0"])

        two.number = 100
        write(0, one)
        write(1, two)
        more(0, 1)
        disagree(one, two)
        same(one, two, "TABLE seats ORDER BY id", RESOLVED)
        assert "Resolution: keep_local" in (two.base / "log").read_text()

        there.lose()
        threads[1].join(60)
        more(0)

        elsewhere = machine("elsewhere", "two", 1).postgres
        elsewhere.number = 200
        elsewhere.start()
        write(1, elsewhere)
        more(0, 1)
        stopping.set()
        for thread in threads:
            thread.join(60)
        rows = same(one, elsewhere, "TABLE acked ORDER BY w, n")
        there_are = {tuple(map(int, row.split("|"))) for row in rows}
        assert acknowledged[0] | acknowledged[1] <= there_are
    finally:
        stopping.set()
        for each in machines:
            each.close()
