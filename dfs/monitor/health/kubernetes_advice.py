"""The remedies for daemons that run in pods, where neither systemd nor `dfs node disk` applies.

A daemon's address shows that it runs in a pod, so the advice is the same on every machine.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from dfs.cluster.disks import position_of
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.monitor.report import Advice

_ADDRESS = re.compile(
    r"tcp://(?P<pod>(?P<role>metadata|chunkserver)-\d+)\.(?P=role)\.(?P<namespace>[^.]+)\.svc[.:]"
)
_REPLACE = (
    'follow "Replacing a lost node or disk" in docs/kubernetes.md. For a member called POD-diskN,'
    " mount an empty disk and delete the pod."
)
_GROW = 'Delete data, or follow "Growing the disks" in docs/kubernetes.md.'
REMEDIES = {  # These replace the remedies of `codes.py`.
    "DISK_FULL": f"These daemons accept only writes that free space. {_GROW}",
    "DISK_FAILED": f"Read the kernel log of the pod's node. Repair the disk, or {_REPLACE}",
    "NODE_DOWN": f"Read the pod's events and log. If its node or disk is lost, {_REPLACE}",
    "NODE_OUT": f"Wait if the pod is running. If its node or disk is lost, {_REPLACE}",
    "DISK_CORRUPTING": f"Check its SMART data and the node's memory. To replace it, {_REPLACE}",
}


class DaemonPod(NamedTuple):
    """Where Kubernetes runs a member of the cluster."""

    namespace: str
    name: str
    container: str


def pod_of(node: ClusterNode) -> DaemonPod | None:
    """The pod of a member, if the chart or the kustomize manifests run it."""
    found = _ADDRESS.match(node.metadata_addr or node.chunk_addr)
    if found is None:
        return None
    disk = position_of(node.name)
    return DaemonPod(found["namespace"], found["pod"], f"disk{disk}" if disk else found["role"])


def remedies_for(m: ClusterMap) -> dict[str, str]:
    """The remedies that differ from the usual ones in this cluster, by code."""
    return REMEDIES if any(map(pod_of, m.nodes)) else {}


def revive_pod(subject: str, pod: DaemonPod, code: str) -> Iterator[Advice]:
    """Yield the commands for a broken daemon. Kubelet restarts one that has exited."""
    kubectl = "kubectl", "-n", pod.namespace
    yield Advice("describe-pod", subject, (*kubectl, "describe", "pod", pod.name))
    yield Advice("read-log", subject, (*kubectl, "logs", pod.name, "-c", pod.container))
    if code == "NODE_UNRESPONSIVE":
        argv = *kubectl, "delete", "pod", pod.name
        yield Advice("restart", subject, argv, when="its node is ready")
