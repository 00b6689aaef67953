"""Follows all pods, so that a scenario fails at the first fault and keeps deleted pods' logs."""

import contextlib
import json
import os
import subprocess
import threading

RESTARTS = 4  # a container that has ended this often is in a crash loop


class PodWatch:
    """While it is `running`, collects in `faults` what must not happen in any scenario."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._kubectl = None
        self._starting = threading.Lock()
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
        self.faults += [f"{name} on {node}: {fault}" for fault in _faults(pod["status"])]
        pattern = f"{node}/var/log/pods/*_{pod['metadata']['uid']}/*/*.log"
        with contextlib.suppress(FileNotFoundError):  # kubelet is removing the pod
            for log in self._cluster.directory.glob(pattern):
                if not (link := self.logs / "_".join(log.parts[-3:])).exists():
                    os.link(log, link)


def _faults(status):
    if status.get("reason") == "Preempting":  # by kubelet, to admit a critical pod
        yield status["message"]
    for condition in status.get("conditions", []):
        if condition.get("reason") == "PreemptionByScheduler":
            yield condition["message"]
    for container in status.get("initContainerStatuses", []) + status.get("containerStatuses", []):
        states = [*container["state"].values(), *container["lastState"].values()]
        reasons = {state.get("reason") for state in states}
        if container["restartCount"] >= RESTARTS or reasons & {"ImagePullBackOff", "OOMKilled"}:
            yield f"container {container['name']} has failed: {states}"
