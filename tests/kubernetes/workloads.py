"""Applications on claims, which know what they wrote and can check that it is still there."""

import contextlib
import hashlib
import re
import secrets
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import yaml
from kubernetes import images, services


def pod(name, app, spec):
    metadata = {"name": name, "labels": {"app": app}}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def until_stopped(work="sleep inf", at_sigterm=":"):
    return ["sh", "-c", f"trap '{at_sigterm}; exit' TERM; {work} & wait"]


def empty_disk_caches(cluster):
    """Keep the caches from hiding data that the cluster has lost."""
    for node in cluster.nodes:
        for directory in node.path(services.CACHE).glob("dfs-cache-0/*/"):
            shutil.rmtree(directory)


class Claim:
    """A claim like that of example/claim.yaml, with a pod on each node that is asked to use it."""

    def __init__(self, session, annotations=None, **spec):
        self._session = session
        self.name = f"claim-{secrets.token_hex(3)}"
        self.digests = {}
        example = (images.REPO / "deploy/k8s/example/claim.yaml").read_text()
        self._claim, self._deployment = yaml.safe_load_all(example.replace("shared", self.name))
        self._spec = self._deployment["spec"]["template"]["spec"]
        self._claim["metadata"]["annotations"] = annotations or {}
        self.create(**spec)

    def create(self, **spec):
        self._claim["spec"] |= spec
        self._session.cluster.apply(self._claim)

    @property
    def persistent_volume(self):
        return self._session.cluster.get(f"pvc/{self.name}")[0]["spec"]["volumeName"]

    @property
    def volume(self):
        (found,) = self._session.cluster.get(f"pv/{self.persistent_volume}")
        return found["spec"]["csi"]["volumeHandle"].partition("@")[0]

    def mount_read_only(self):
        self._spec["volumes"][0]["persistentVolumeClaim"]["readOnly"] = True

    def expand(self, size):
        self.create(resources={"requests": {"storage": size}})
        grown = f"jsonpath={{.status.capacity.storage}}={size}"
        self._session.run(f"kubectl wait --for={grown} --timeout=4m pvc/{self.name}")

    def write(self, node, name, mebibytes=16):
        store = f"dd of=/data/{name} bs=1M iflag=fullblock conv=fsync status=none"
        data = f"head -c {mebibytes << 20} /dev/urandom"
        script = f"{{ {data} | tee /dev/fd/3 | {store}; }} 3>&1 | sha256sum"
        self.digests[name] = self.shell(node, script).split()[0]

    def verify(self, node):
        empty_disk_caches(self._session.cluster)
        output = self.shell(node, f"cd /data && sha256sum {' '.join(self.digests)}")
        assert output.split()[::2] == list(self.digests.values())

    def shell(self, node, script, **options):
        name, appends = f"{self.name}-node{node}", self._spec["containers"][0]["command"][-1]
        self._session.cluster.apply(pod(name, self.name, self._on(node, until_stopped(appends))))
        self._session.run(f"kubectl wait --for=condition=Ready --timeout=3m pod/{name}")
        return self._session.run(f"kubectl exec {name} -- sh -eo pipefail -c '{script}'", **options)

    @contextlib.contextmanager
    def saving_late(self, node):
        """Run a program that writes a file 20 s after SIGTERM, and exits without syncing it."""
        save = f"sleep 20; seq 300000 | sed s/^/{self.name}/ >/data/late"
        text = "".join(f"{self.name}{line + 1}\n" for line in range(300000))
        self.deploy(node, at_sigterm=save)
        yield
        assert not self._session.containers("-l", f"app={self.name}"), "the program still runs"
        self.undeploy()
        self.digests["late"] = hashlib.sha256(text.encode()).hexdigest()

    def deploy(self, node, at_sigterm=":"):
        """Run a Deployment whose program would never notice that its mount is fenced."""
        self._deployment["spec"]["replicas"] = 1
        spec = self._on(node, until_stopped(at_sigterm=at_sigterm))
        self._deployment["spec"]["template"]["spec"] = spec
        self._session.cluster.apply(self._deployment)
        self._session.rollout(f"deploy/{self.name}", namespace="default")
        return self

    def deploy_everywhere(self, script):
        """Run a script on each of three nodes, with the node's name in NODE."""
        node_name = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
        program = {"command": until_stopped(script), "env": [node_name]}
        peers = self._deployment["spec"]["selector"]
        apart = {"topologyKey": "kubernetes.io/hostname", "labelSelector": peers}
        rule = {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
        self._deployment["spec"]["template"]["spec"] = self._spec | {
            "affinity": {"podAntiAffinity": rule},
            "containers": [self._spec["containers"][0] | program],
        }
        self._session.cluster.apply(self._deployment)
        self._session.rollout(f"deploy/{self.name}", namespace="default")

    def has_working_pod(self):
        write = ("dd", "if=/etc/hostname", "of=/data/file", "conv=fsync")
        return self._session.cluster.succeeds(
            "kubectl", "exec", f"deploy/{self.name}", "--", *write
        )

    def undeploy(self):
        self._session.run(f"kubectl delete deploy/{self.name} --cascade=foreground")

    def stop_pods(self):
        self._session.run(f"kubectl delete pod -l app={self.name}")

    def delete(self):
        volume = self.persistent_volume
        self.stop_pods()
        self._session.run(f"kubectl delete pvc/{self.name}")
        self._session.run(f"kubectl wait --for=delete --timeout=3m pv/{volume}")

    def _on(self, node, command):
        return {
            **self._spec,
            "nodeSelector": {"kubernetes.io/hostname": f"node{node}"} if node else {},
            "containers": [{**self._spec["containers"][0], "command": command}],
        }


class DeviceClaim(Claim):
    """A raw block claim, which its pods have as /dev/data."""

    def __init__(self, session, **spec):
        super().__init__(session, volumeMode="Block", **spec)
        (container,) = self._spec["containers"]
        del container["volumeMounts"]
        container["volumeDevices"] = [{"name": "data", "devicePath": "/dev/data"}]
        container["command"] = ["sleep inf"]
        del self._spec["securityContext"]  # containerd gives a device to root by default.

    def deploy(self, node, at_sigterm=":"):
        """Run a Deployment that starts on this node, and may move to any other."""
        others = f"-l kubernetes.io/hostname!=node{node}"
        self._session.run(f"kubectl cordon {others}")
        super().deploy(None, at_sigterm)
        self._session.run(f"kubectl uncordon {others}")
        return self

    def store(self, text):
        """Write to the start of the device in the Deployment's pod, and flush it."""
        script = f"echo {text} | dd of=/dev/data conv=fsync status=none"
        self._session.run(f"kubectl exec deploy/{self.name} -- sh -ec '{script}'")

    def holds(self, text):
        """Whether the Deployment has a pod that reads this text past its page cache."""
        read = "dd if=/dev/data bs=4096 count=1 iflag=direct"
        command = f"kubectl exec --pod-running-timeout=1s deploy/{self.name} -- {read}"
        return self._session.cluster.attempt(*command.split()).stdout.startswith(f"{text}\n")


class Database:
    """The PostgreSQL of example/postgres.yaml, with pgbench's tables."""

    EXEC = "kubectl exec postgres-0 --"
    ROUND = f"{EXEC} pgbench --no-vacuum --client=4 --rate=40 --time=10 --log --log-prefix=/tmp/log"

    def __init__(self, session, storage_class="dfs-db"):
        self._session = session
        self._committed = 0
        session.cluster.load(images.postgres())
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "postgres"}}
        session.cluster.apply({**secret, "stringData": {"password": "unused"}})
        example = (images.REPO / "deploy/k8s/example/postgres.yaml").read_text()
        self._manifests = [*yaml.safe_load_all(example.replace("dfs-db", storage_class))]
        self.apply()
        self.wait()
        session.run(f"{self.EXEC} pgbench --initialize --quiet --scale=2")

    def apply(self):
        self._session.cluster.apply(*self._manifests)

    @property
    def node(self):
        return self._session.cluster.get("pod/postgres-0")[0]["spec"]["nodeName"]

    @property
    def volume(self):
        return self._session.cluster.get("pvc/data-postgres-0")[0]["spec"]["volumeName"]

    def start_pgbench(self):
        """Run pgbench inside the pod, until the pod ends."""
        script = "pgbench --no-vacuum --client=2 --rate=20 --time=86400 >/dev/null 2>&1 &"
        self._session.run(f"{self.EXEC} sh -c '{script}'")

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
