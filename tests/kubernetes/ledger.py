"""Clients outside Kubernetes that write to PostgreSQL through a failover, and keep its answers."""

import contextlib
import itertools
import json
import subprocess
import threading
import time
from typing import NamedTuple

PSQL = "/usr/lib/postgresql/15/bin/psql"
CONNECTION = "user=postgres connect_timeout=2 tcp_user_timeout=5000 keepalives_idle=2"


def now():
    """Unix time, as in the conditions of nodes."""
    return time.time_ns() / 1e9


class Acknowledgement(NamedTuple):
    entry: int
    pod: str  # its UID
    node: str
    at: float  # Unix time


class Ledger:
    """Each address of each pod that is ever called postgres-0 gets a client, which never gives up."""

    def __init__(self, session, database):
        self._session = session
        self._database = database
        self._entries = itertools.count()
        self.acknowledged = []
        self.failures = []  # Unix times
        self._query("drop table if exists ledger; create table ledger (entry bigint primary key)")

    def _query(self, text):
        return self._session.cluster.run(*self._database.EXEC.split(), "psql", "-Atc", text)

    @contextlib.contextmanager
    def writing(self):
        stop, clients = threading.Event(), {}

        def follow_pods():
            while not stop.wait(1):
                done = self._session.cluster.attempt("kubectl", "get", "pod/postgres-0", "-ojson")
                pod = json.loads(done.stdout or "{}")
                address = pod.get("status", {}).get("podIP")  # A reboot changes it.
                if address and (pod["metadata"]["uid"], address) not in clients:
                    client = threading.Thread(target=self._write, args=(pod, stop))
                    clients[pod["metadata"]["uid"], address] = client
                    client.start()

        follower = threading.Thread(target=follow_pods)
        before = len(self.acknowledged)
        follower.start()
        try:
            self._session.wait("100 transactions", lambda: len(self.acknowledged) > before + 100)
            yield
        finally:
            stop.set()
            follower.join()
            for client in clients.values():
                client.join()

    def _write(self, pod, stop):
        target = f"host={pod['status']['podIP']} {CONNECTION}"
        command = self._session.cluster.command(PSQL, target, "-qAt", "-vON_ERROR_STOP=1")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        where = pod["metadata"]["uid"], pod["spec"]["nodeName"]
        while not stop.wait(0.3):
            with subprocess.Popen(command, bufsize=0, **pipes) as psql:
                while not stop.wait(0.02):
                    entry = next(self._entries)
                    statement = b"insert into ledger values (%d) returning entry;\n" % entry
                    with contextlib.suppress(BrokenPipeError):
                        psql.stdin.write(statement)
                    if psql.stdout.readline() != b"%d\n" % entry:
                        self.failures.append(now())
                        break
                    self.acknowledged.append(Acknowledgement(entry, *where, now()))

    def first_elsewhere(self, node, after):
        """The first transaction since a time that another node has acknowledged, or None."""
        later = (each for each in self.acknowledged if each.at > after)
        return next((each for each in later if each.node != node), None)

    def verify(self):
        """Check that no transaction is lost, and that no pod has written after its successor."""
        pods = [pod for pod, _ in itertools.groupby(each.pod for each in self.acknowledged)]
        assert len(pods) == len(set(pods)), "two pods were writing"
        stored = set(map(int, self._query("select entry from ledger").split()))
        lost = [each for each in self.acknowledged if each.entry not in stored]
        assert not lost, f"{len(lost)} transactions are lost, such as {lost[0]}"
        self._session.say(f"all {len(self.acknowledged)} acknowledged transactions are there")
        self._session.run(f"{self._database.EXEC} pg_amcheck --install-missing --heapallindexed")
