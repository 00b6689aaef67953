"""An operator's terminal session, which prints each command with its time and output."""

import contextlib
import json
import shlex
import textwrap
import time

from kubernetes.images import REPO

from tests.support.waiting import wait_until


class Session:
    """Runs commands against `cluster`, at the top of the checkout."""

    def __init__(self, cluster):
        self.cluster = cluster
        self._started = time.monotonic()

    def say(self, text):
        print(f"[{time.monotonic() - self._started:4.0f} s] {text}", flush=True)

    @contextlib.contextmanager
    def step(self, text):
        self.say(text)
        started = time.monotonic()
        yield
        self.say(f"  took {time.monotonic() - started:.1f} s")

    def run(self, line):
        """Run a command that must succeed, and return its output."""
        with self.step(f"$ {line}"):
            output = self.cluster.run(*shlex.split(line), cwd=REPO)
            print(textwrap.indent(output, " " * 11), end="")
        return output

    def wait(self, what, condition):
        with self.step(f"wait for {what}"):
            wait_until(condition, 600, what, interval=4)

    def rollout(self, *workloads, namespace="dfs"):
        self.run(f"kubectl -n {namespace} rollout status --timeout=10m {' '.join(workloads)}")

    def dfs(self, line, pod="metadata-0"):
        return self.run(_in_pod(pod, line))

    def status(self):
        """The result of `dfs cluster status`, which also describes a degraded cluster."""
        done = self.cluster.attempt(*_in_pod("metadata-0", "cluster status --json").split())
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def containers(self, *selection):
        """The ID of each container of some pods.  A restart changes the ID."""
        return {
            (pod["metadata"]["name"], container["name"]): container["containerID"]
            for pod in self.cluster.get("pods", *selection)
            for container in pod["status"]["containerStatuses"]
        }

    def save_evidence(self, directory):
        """Save the pods, the events and the logs that the nodes still have."""
        for kind in ("pods", "events"):
            done = self.cluster.attempt("kubectl", "get", kind, "-A", "--output=wide")
            (directory / f"{kind}.txt").write_text(done.stdout + done.stderr)
        for pattern in ("*/*.log", "*/var/log/pods/*/*/*.log", "*/var/lib/dfs-mounts/log/*"):
            for log in self.cluster.directory.glob(pattern):
                name = "_".join(log.relative_to(self.cluster.directory).parts)
                with contextlib.suppress(FileNotFoundError):  # its pod was deleted just now
                    (directory / name).write_bytes(log.read_bytes())
        self.say(f"the logs are in {directory}")


def _in_pod(pod, line):
    return f"kubectl -n dfs exec {pod} -- dfs --cluster /etc/dfs/cluster.json {line}"
