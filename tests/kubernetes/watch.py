"""Follows all pods, so that a scenario fails at the first fault and keeps deleted pods' logs."""

import contextlib
import json
import os
import subprocess
import threading
from datetime import datetime
from typing import NamedTuple

RESTARTS = 4  # a container that has ended this often since `forget_restarts` is in a crash loop


class LogLine(NamedTuple):
    at: float  # Unix time
    text: str


class PodWatch:
    """While it is `running`, collects in `faults` what must not happen in any scenario."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._kubectl = None
        self._starting = threading.Lock()
        self._earlier_restarts = {}
        self.faults = []
        self.logs = cluster.directory / "pods"

    @contextlib.contextmanager
    def running(self):
        self.logs.mkdir(exist_ok=True)
        stop = threading.Event()
        follower = threading.Thread(target=self._keep_following, args=[stop])
        follower.start()
        try:
            yield self
        finally:
            with self._starting:
                stop.set()
                if self._kubectl:
                    self._kubectl.kill()
            follower.join()

    def forget_restarts(self):
        """Count from zero, so that the kills and reboots of several scenarios do not add up."""
        self._earlier_restarts = {}

    def lines(self, prefix):
        """All that the pods with this prefix in the namespace `default` have logged, in order."""
        found = []
        for log in self.logs.glob(f"default_{prefix}*"):
            for line in log.read_text().split("\n")[:-1]:  # The last one may be incomplete.
                at, _stream, _tag, text = line.split(" ", 3)
                found.append(LogLine(datetime.fromisoformat(at).timestamp(), text))
        return sorted(found)

    def _keep_following(self, stop):
        """A pause of the API server ends a watch.  The next one begins with all pods."""
        url = "/api/v1/pods?watch=true&resourceVersion=0&timeoutSeconds=86400"
        command = self._cluster.command("kubectl", "get", "--raw", url)
        try:
            while True:
                with self._starting:
                    if stop.is_set():
                        return
                    self._kubectl = subprocess.Popen(command, stdout=subprocess.PIPE)
                with self._kubectl as kubectl:
                    for line in kubectl.stdout:
                        if line.endswith(b"\n"):
                            self._inspect(json.loads(line)["object"])
                stop.wait(2)
        finally:
            self.faults.append("the watch of the pods has ended")

    def _inspect(self, pod):
        name, node = pod["metadata"]["name"], pod["spec"].get("nodeName")
        earlier = self._earlier_restarts.setdefault(pod["metadata"]["uid"], {})
        self.faults += [f"{name} on {node}: {fault}" for fault in _faults(pod["status"], earlier)]
        pattern = f"{node}/var/log/pods/*_{pod['metadata']['uid']}/*/*.log"
        with contextlib.suppress(FileNotFoundError):  # kubelet is removing the pod
            for log in self._cluster.directory.glob(pattern):
                if not (link := self.logs / "_".join(log.parts[-3:])).exists():
                    os.link(log, link)


def _faults(status, earlier_restarts):
    if status.get("reason") == "Preempting":  # by kubelet, to admit a critical pod
        yield status["message"]
    for condition in status.get("conditions", []):
        if condition.get("reason") == "PreemptionByScheduler":
            yield condition["message"]
    for container in status.get("initContainerStatuses", []) + status.get("containerStatuses", []):
        states = [*container["state"].values(), *container["lastState"].values()]
        reasons = {state.get("reason") for state in states}
        restarts = container["restartCount"]
        restarts -= earlier_restarts.setdefault(container["name"], restarts)
        if restarts >= RESTARTS or reasons & {"ImagePullBackOff", "OOMKilled"}:
            yield f"container {container['name']} has failed: {states}"
