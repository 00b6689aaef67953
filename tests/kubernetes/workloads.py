"""Applications on claims, which know what they wrote and can check that it is still there."""

import contextlib
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import yaml
from kubernetes import images


class SharedClaim:
    """The claim of example/claim.yaml, with a pod on each node that is asked to use it."""

    def __init__(self, session):
        self._session = session
        example = (images.REPO / "deploy/k8s/example/claim.yaml").read_text()
        claim, deployment = yaml.safe_load_all(example)
        session.cluster.apply(claim)
        self._spec = deployment["spec"]["template"]["spec"]
        self._digests = {}

    def write(self, node, name):
        store = f"dd of=/data/{name} bs=1M conv=fsync"
        script = (
            f"head -c 16777216 /dev/urandom >/dev/shm/f; {store} </dev/shm/f; sha256sum </dev/shm/f"
        )
        self._digests[name] = self._shell(node, script).split()[0]

    def verify(self, node):
        output = self._shell(node, f"cd /data && sha256sum {' '.join(self._digests)}")
        assert output.split()[::2] == list(self._digests.values())

    def _shell(self, node, script):
        name, spec = f"on-node{node}", {**self._spec, "nodeName": f"node{node}"}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
        self._session.cluster.apply(pod)
        self._session.run(f"kubectl wait --for=condition=Ready --timeout=10m pod/{name}")
        return self._session.run(f"kubectl exec {name} -- sh -eo pipefail -c '{script}'")


class Database:
    """The PostgreSQL of example/postgres.yaml, with pgbench's tables."""

    EXEC = "kubectl exec postgres-0 --"
    ROUND = f"{EXEC} pgbench --no-vacuum --client=4 --rate=40 --time=10 --log --log-prefix=/tmp/log"

    def __init__(self, session):
        self._session = session
        self._committed = 0
        session.cluster.load(images.postgres())
        session.run("kubectl create secret generic postgres --from-literal=password=unused")
        session.run("kubectl apply -f deploy/k8s/example/postgres.yaml")
        self.wait()
        session.run(f"{self.EXEC} pgbench --initialize --scale=2")

    @property
    def node(self):
        return self._session.cluster.get("pod/postgres-0")[0]["spec"]["nodeName"]

    def wait(self):
        ready = f"{self.EXEC} pg_isready".split()
        self._session.wait("PostgreSQL", lambda: self._session.cluster.succeeds(*ready))

    @contextlib.contextmanager
    def under_load(self):
        """Run pgbench during the block and once more after it.  Nothing may fail or restart."""
        session, stop = self._session, threading.Event()
        before, committed = session.containers("postgres-0"), self._committed

        def load():
            while not stop.is_set():
                self._round()
            self._round()

        session.say(f"repeat in the background: {self.ROUND}")
        with ThreadPoolExecutor() as pool:
            running = pool.submit(load)
            try:
                yield
            finally:
                stop.set()
            running.result()
        assert session.containers("postgres-0") == before, "PostgreSQL was restarted"
        log = session.cluster.run("kubectl", "logs", "postgres-0")
        problems = re.findall(r"(?:WARNING|ERROR|FATAL|PANIC): .*|terminated by signal", log)
        # A readiness probe may come too early, or give up after 3 seconds while a daemon restarts.
        from_probes = re.compile("the database system is starting up|connection to client lost")
        assert all(map(from_probes.search, problems)), problems
        session.say(
            f"pgbench: {self._committed - committed} transactions, no error, no restart; "
            f"the slowest took {self._slowest():.1f} s"
        )

    def _round(self):
        report = self._session.cluster.run(*self.ROUND.split())
        assert "number of failed transactions: 0 " in report, report
        self._committed += int(re.search(r"actually processed: (\d+)", report)[1])

    def _slowest(self):
        """The longest latency in seconds, without the time spent behind earlier transactions."""
        script = "cat /tmp/log.* && rm /tmp/log.*"
        log = self._session.cluster.run(*self.EXEC.split(), "sh", "-c", script)
        return max(int(row[2]) - int(row[6]) for row in map(str.split, log.splitlines())) / 1e6

    def move(self):
        """Restart the pod on another node, so that it reads from the cluster and not a cache."""
        node = self.node
        self._session.run(f"kubectl cordon {node}")
        self._session.run("kubectl delete pod postgres-0")
        self.wait()
        self._session.run(f"kubectl uncordon {node}")

    def verify(self):
        """Check that every acknowledged transaction is in all tables, and that no page is damaged."""
        query = (
            "select count(*), sum(delta), (select sum(abalance) from pgbench_accounts), "
            "(select sum(tbalance) from pgbench_tellers), "
            "(select sum(bbalance) from pgbench_branches) from pgbench_history"
        )
        count, *sums = map(int, self._session.run(f"{self.EXEC} psql -Atc '{query}'").split("|"))
        assert count == self._committed > 0, f"pgbench committed {self._committed} transactions"
        assert len(set(sums)) == 1
        self._session.run(f"{self.EXEC} pg_amcheck --install-missing --heapallindexed postgres")
