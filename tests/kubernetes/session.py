"""An operator's terminal session, which prints each command with its time and output."""

import contextlib
import json
import shlex
import shutil
import subprocess
import textwrap
import time

from kubernetes.images import REPO

from tests.support.waiting import wait_until

TIMEOUT = 300  # seconds for one command or wait


class Session:
    """Runs commands against `cluster`, at the top of the checkout, until `watch` sees a fault."""

    def __init__(self, cluster, watch):
        self.cluster = cluster
        self.watch = watch
        self._started = time.monotonic()

    def say(self, text):
        print(f"[{time.monotonic() - self._started:4.0f} s] {text}", flush=True)

    @contextlib.contextmanager
    def step(self, text):
        self.say(text)
        started = time.monotonic()
        try:
            yield
        except AssertionError as error:
            error.add_note(self._look("pods"))
            warnings = self._look("events", "--field-selector=type=Warning")
            error.add_note("\n".join(warnings.splitlines()[-10:]))
            raise
        if (seconds := time.monotonic() - started) >= 2:
            self.say(f"  took {seconds:.0f} s")

    def run(self, line, *, status=0, timeout=TIMEOUT):
        """Run a command that must exit with `status`.  Return its output, or else its errors."""
        command, streams = self.cluster.command(*shlex.split(line)), []
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}

        def has_ended():
            with contextlib.suppress(subprocess.TimeoutExpired):
                streams.extend(process.communicate(timeout=1))
            return bool(streams)

        with self.step(f"$ {line}"):
            process = subprocess.Popen(command, cwd=REPO, text=True, **pipes)
            try:
                self._poll(line, has_ended, timeout, interval=0.01)
            finally:
                process.kill()
                output, errors = streams or process.communicate()
                if text := (output + errors).rstrip():
                    print(textwrap.indent(text, " " * 11))
            assert process.returncode == status, f"{line}\n{output}{errors}"
        return errors if status else output

    def script(self, commands, directory):
        """Run several lines of the manual in a directory.  None may fail."""
        shell = f"env -C {directory} bash -eo pipefail -c {shlex.quote(commands)}"
        return self.run(shell, timeout=2 * TIMEOUT)

    def wait(self, what, condition, timeout=TIMEOUT):
        with self.step(f"wait for {what}"):
            self._poll(what, condition, timeout, interval=2)

    def _poll(self, what, condition, timeout, interval):
        wait_until(lambda: condition() or self.watch.faults, timeout, what, interval=interval)
        assert not self.watch.faults, self.watch.faults[0]

    def rollout(self, *workloads, namespace="dfs"):
        self.run(f"kubectl -n {namespace} rollout status {' '.join(workloads)}")

    def dfs(self, line, pod="metadata-0"):
        return self.run(_in_pod(pod, line))

    def report(self, line):
        """The JSON result of a dfs command, even if its exit status tells of a degraded cluster."""
        done = self.cluster.attempt(*_in_pod("metadata-0", f"{line} --json").split())
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def containers(self, *selection):
        """The ID of each running container of some pods.  A restart changes the ID."""
        return {
            (pod["metadata"]["name"], container["name"]): container["containerID"]
            for pod in self.cluster.get("pods", *selection)
            for container in pod["status"].get("containerStatuses", [])
            if "running" in container["state"]
        }

    def save_evidence(self, directory):
        """Save the pods, the events and the logs."""
        for kind in ("pods", "events", "pdb"):
            (directory / f"{kind}.txt").write_text(self._look(kind))
        for log in self.cluster.directory.glob("*/*.log"):
            shutil.copyfile(log, directory / f"{log.parent.name}_{log.name}")
        for node in self.cluster.nodes:
            for log in node.path("/var/lib/dfs-mounts/log").glob("*"):
                with contextlib.suppress(FileNotFoundError):  # its mount ended just now
                    shutil.copyfile(log, directory / f"{node.name}_{log.name}")
        self.say(f"the logs are in {directory}")

    def _look(self, *words):
        options = ("--all-namespaces", "--output=wide", "--sort-by=.metadata.creationTimestamp")
        done = self.cluster.attempt("kubectl", "get", *words, *options)
        return done.stdout + done.stderr


def _in_pod(pod, line):
    return f"kubectl -n dfs exec {pod} -- dfs --cluster /etc/dfs/cluster.json {line}"
