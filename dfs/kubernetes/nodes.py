"""The nodes of Kubernetes, and which of them can run a daemon."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime

from dfs.kubernetes.resources import NodeResource, PodSpec, Taint, Toleration

HOSTNAME = "kubernetes.io/hostname"
_SPOT_LABELS = {
    ("cloud.google.com/gke-preemptible", "true"),
    ("cloud.google.com/gke-spot", "true"),
    ("eks.amazonaws.com/capacityType", "SPOT"),
    ("karpenter.sh/capacity-type", "spot"),
    ("kubernetes.azure.com/scalesetpriority", "spot"),
    ("node.kubernetes.io/lifecycle", "spot"),
}
_POOL_LABELS = {
    "alpha.eksctl.io/nodegroup-name",
    "cloud.google.com/gke-nodepool",
    "doks.digitalocean.com/node-pool",
    "eks.amazonaws.com/nodegroup",
    "karpenter.sh/nodepool",
    "kops.k8s.io/instancegroup",
    "kubernetes.azure.com/agentpool",
}
DISK_PRESSURE = "node.kubernetes.io/disk-pressure"
_UNFIT_TAINTS = {  # a daemon may tolerate these to return to its data, but not to start there
    DISK_PRESSURE,
    "node.kubernetes.io/memory-pressure",
    "node.kubernetes.io/pid-pressure",
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
}
_UNNEEDED_TAINT = "DeletionCandidateOfClusterAutoscaler"
_UNITS = {unit: 1000.0**n for n, unit in enumerate([*"num", "", *"kMGTPE"], -3)}
_UNITS |= {f"{unit}i": 1024.0**n for n, unit in enumerate("KMGTPE", 1)}


@dataclass(frozen=True, slots=True)
class KubernetesNode:
    """The parts of a Node object that decide where daemons run."""

    name: str
    zone: str  # "" without a zone label
    labels: dict[str, str]
    taints: list[Taint]
    schedulable: bool
    created: float = 0.0  # seconds since the epoch
    allocatable: dict[str, str] = field(default_factory=dict)
    cordoned: bool = False

    @classmethod
    def parse(cls, node: NodeResource, zone_label: str) -> KubernetesNode:
        """Extract the fields from a Node object."""
        labels = node["metadata"].get("labels", {})
        spec = node.get("spec", {})
        conditions = node.get("status", {}).get("conditions", ())
        ready = any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)
        created = node["metadata"].get("creationTimestamp")
        return cls(
            node["metadata"]["name"],
            labels.get(zone_label, ""),
            labels,
            spec.get("taints", []),
            ready and not spec.get("unschedulable") and "deletionTimestamp" not in node["metadata"],
            datetime.fromisoformat(created).timestamp() if created else 0.0,
            node.get("status", {}).get("allocatable", {}),
            bool(spec.get("unschedulable")),
        )

    @property
    def hostname(self) -> str:
        """The label by which volumes are pinned to this node."""
        return self.labels.get(HOSTNAME, self.name)

    @property
    def unneeded(self) -> bool:
        """Whether the cluster autoscaler will remove this node unless it gets more pods."""
        return self.has_taint(_UNNEEDED_TAINT)

    @property
    def pooled(self) -> bool:
        """Whether a platform upgrades this node by draining it and discarding its disks."""
        return not _POOL_LABELS.isdisjoint(self.labels)

    def has_taint(self, key: str) -> bool:
        """Whether the node has a taint with this key."""
        return any(taint["key"] == key for taint in self.taints)

    def admits(self, pod: PodSpec) -> bool:
        """Whether a new daemon with this pod spec may start here, disregarding its resources."""
        tolerations = pod.get("tolerations", ())
        binding = [taint for taint in self.taints if taint["effect"] != "PreferNoSchedule"]
        return (
            self.schedulable
            and pod.get("nodeSelector", {}).items() <= self.labels.items()
            and all(any(tolerates(t, taint) for t in tolerations) for taint in binding)
            and not any(map(self.has_taint, _UNFIT_TAINTS))
        )

    def pinning_problem(self, pod: PodSpec, daemons: Sequence[PodSpec]) -> str:
        """Return why a pod must not get a host directory here, or "".

        `daemons` has the pod specs of all roles. Applications do not count, because daemons
        preempt them.
        """
        spot = _SPOT_LABELS & self.labels.items()
        if spot and not spot & pod.get("nodeSelector", {}).items():
            return "is a spot node"
        containers = [c for d in daemons if self.admits(d) for c in d.get("containers", ())]
        requests = [
            r.get("limits", {}) | r.get("requests", {})
            for c in containers
            if (r := c.get("resources"))
        ]
        for resource, available in self.allocatable.items():
            if sum(_quantity(r.get(resource, "0")) for r in requests) > _quantity(available):
                return f"has too little {resource}"
        return ""


def _quantity(text: str) -> float:
    """Parse a quantity that the API server has validated, such as `250m`, `2Gi` or `1e3`."""
    number = re.sub("[A-Za-z]+$", "", text)
    return float(number) * _UNITS[text.removeprefix(number)]


def tolerates(toleration: Toleration, taint: Taint) -> bool:
    """Whether a toleration matches a taint."""
    if any(toleration.get(part, "") not in ("", taint[part]) for part in ("key", "effect")):
        return False
    any_value = toleration.get("operator") == "Exists"
    return bool(any_value or toleration.get("value", "") == taint.get("value", ""))
