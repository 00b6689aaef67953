"""A real Kubernetes cluster on this machine, with no route to any other network.

The host `control` runs the control plane and routes between the nodes.  Its PID namespace contains
those of the nodes, so the whole cluster ends with the process that started it.
"""

import contextlib
import fcntl
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kubernetes import daemons, images, registry
from kubernetes.hosts import Host

from tests.support.waiting import wait_until

SNAPSHOT_CRDS = os.environ.get("DFS_LAB_SNAPSHOT_CRDS")
PROGRAMS = (
    *("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubelet"),
    *("kubectl", "helm", "coredns", "etcd", "containerd", "ctr", "runc", "/usr/lib/cni/bridge"),
    *("csi-provisioner", "csi-resizer", "csi-node-driver-registrar", "livenessprobe"),
    *("csi-snapshotter", "snapshot-controller"),
    *("busybox", "curl", "ip", "iptables", "mkfs.ext4", "mmdebstrap", "openssl", "pgrep", "tini"),
)


def require(*programs):
    missing = [name for name in programs if not shutil.which(name)]
    assert not missing, f"not on PATH: {', '.join(missing)}; see tests/kubernetes/README.md"


def unmet_requirement():
    """Say what this machine lacks for a new cluster, or return None."""
    missing = [name for name in PROGRAMS if not shutil.which(name)]
    if os.geteuid() != 0:
        missing.append("root")
    if not Path("/sys/fs/cgroup/memory").is_dir():
        missing.append("cgroup v1")
    if not SNAPSHOT_CRDS:
        missing.append("DFS_LAB_SNAPSHOT_CRDS")
    if not missing:
        return None
    return f"the lab needs {', '.join(missing)}: see tests/kubernetes/README.md"


class Kubernetes:
    """The cluster with a given name.  Clusters with different names are independent."""

    def __init__(self, name):
        assert re.fullmatch(r"[\w-]+", name), f"{name!r}: use only letters, digits and hyphens"
        self.directory = Path(tempfile.gettempdir(), "dfs-lab", name)
        self.control = Host(self.directory / "control")
        self._nodes = {}

    @contextlib.contextmanager
    def running(self, nodes):
        """Start an empty cluster, and remove it at the end of the block."""
        lack = unmet_requirement()
        assert not lack, lack
        assert not self.control.pid, f"{self.directory} is running; run `down` or use another name"
        self.down()
        self.directory.parent.mkdir(mode=0o700, exist_ok=True)
        (self.directory / "images").mkdir(parents=True)
        try:
            self._start_control_plane()
            self.load(images.busybox(daemons.PAUSE, "sleep", "inf"))
            self.load(images.busybox("busybox:1.36", "sh"), *images.sidecars())
            self.add_nodes(*range(1, nodes + 1))
            wait_until(
                lambda: self.get("serviceaccounts"), 300, "the controller manager", interval=1
            )
            yield self
        finally:
            self.down()

    def _start_control_plane(self):
        self.control.boot()
        self.control.ip(
            "link add switch address 02:00:00:00:00:01 type bridge",  # stays when a node leaves
            f"address add {daemons.CONTROL}/24 dev switch",
            "link set switch up",
        )
        self.control.start(
            sys.executable, "-I", registry.__file__, self.directory / "images", daemons.CONTROL
        )
        daemons.start_api_server(self.control)
        wait_until(
            lambda: self.succeeds("kubectl", "get", "--raw=/readyz"),
            300,
            "the API server",
            interval=1,
        )
        self.run("kubectl", "create", "--kustomize", SNAPSHOT_CRDS)
        daemons.start_controllers(self.control)

    def down(self):
        """Remove all processes, cgroups and files of the cluster, if there are any."""
        if not self.directory.exists():
            return
        with self.directory.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # `down` makes a waiting `up` clean up too
            hosts = [*self.nodes, self.control]
            for host in hosts:
                host.kill()
            for host in hosts:
                host.remove_cgroups()
            subprocess.run(["rm", "-rf", "--one-file-system", self.directory], check=True)

    def node(self, number):
        return self._nodes.setdefault(number, Host(self.directory / f"node{number}"))

    @property
    def nodes(self):
        """All nodes, including those that were killed."""
        return [self.node(int(path.name[4:])) for path in sorted(self.directory.glob("node*"))]

    def add_nodes(self, *numbers):
        """Start new nodes, or killed ones with their old files, and wait until they are ready."""
        assert self.control.pid, f"{self.directory} is not running"
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._start_node, numbers))
        ready = ["kubectl", "wait", "--for=condition=Ready", *(f"node/node{n}" for n in numbers)]
        wait_until(lambda: self.succeeds(*ready), 300, "the nodes", interval=1)

    def _start_node(self, number):
        node, address = self.node(number), daemons.node_address(number)
        assert not node.pid, f"{node.name} is already running"
        node.boot(inside=self.control)
        self.control.ip(
            f"link add port{node.pid} type veth peer name eth0 netns {node.pid}",
            f"link set port{node.pid} master switch up",
            f"route replace {daemons.pod_network(number)} via {address}",
        )
        node.ip(
            f"address add {address}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {daemons.CONTROL}",
        )
        daemons.start_containerd(node, number)
        wait_until(
            lambda: self.succeeds(*node.enter(), "ctr", "version"), 300, "containerd", interval=1
        )
        daemons.start_node(node, number, self.control)

    def load(self, *loaded):
        """Push images to the registry.  As in any cluster, a node keeps a tag that it has pulled."""
        assert self.control.pid, f"{self.directory} is not running"
        for image in loaded:
            registry.push(self.directory / "images", image)

    def add_disks(self):
        """Create a default StorageClass, `local`, with two local volumes on each node."""
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage_class = {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        self.apply(storage_class, *(_disk(node, name) for node in self.nodes for name in "ab"))

    def command(self, *words):
        """The command line that runs a client, such as kubectl or helm, against this cluster."""
        settings = {
            "PATH": os.environ["PATH"],
            "HOME": self.control.directory,
            "KUBECONFIG": self.control.directory / "kubeconfig",
        }
        environment = ["env", "-i", *(f"{name}={value}" for name, value in settings.items())]
        return [*self.control.enter("--net"), *environment, *map(str, words)]

    def attempt(self, *words, **options):
        """Run a client, and return the CompletedProcess."""
        return subprocess.run(
            self.command(*words), capture_output=True, text=True, check=False, **options
        )

    def succeeds(self, *words):
        return self.attempt(*words).returncode == 0

    def run(self, *words, **options):
        """Run a client that must succeed, and return its output."""
        done = self.attempt(*words, **options)
        assert done.returncode == 0, f"{shlex.join(map(str, words))}\n{done.stdout}{done.stderr}"
        return done.stdout

    def get(self, *words):
        """The objects that `kubectl get` finds."""
        found = json.loads(self.run("kubectl", "get", "--output=json", *words))
        return found.get("items", [found])

    def apply(self, *objects):
        self.run("kubectl", "apply", "-f", "-", input="\n".join(map(json.dumps, objects)))


def _disk(node, name):
    (node.directory / "mnt" / name).mkdir(exist_ok=True)
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"{node.name}-{name}"},
        "spec": {
            "storageClassName": "local",
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/mnt/{name}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
        },
    }
