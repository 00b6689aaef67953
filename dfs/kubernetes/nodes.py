"""The nodes of Kubernetes, and which of them can run a daemon."""

from dataclasses import dataclass

from dfs.kubernetes.api import Resource

HOSTNAME = "kubernetes.io/hostname"


@dataclass(frozen=True, slots=True)
class KubernetesNode:
    """The parts of a Node object that decide where daemons run."""

    name: str
    zone: str  # "" without a zone label
    labels: dict[str, str]
    taints: list[Resource]
    schedulable: bool

    @classmethod
    def parse(cls, node: Resource, zone_label: str) -> "KubernetesNode":
        """Extract the fields from a Node object."""
        labels, spec = node["metadata"].get("labels", {}), node.get("spec", {})
        conditions = node.get("status", {}).get("conditions", ())
        ready = any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)
        return cls(
            node["metadata"]["name"],
            labels.get(zone_label, ""),
            labels,
            [taint for taint in spec.get("taints", ()) if taint["effect"] != "PreferNoSchedule"],
            ready and not spec.get("unschedulable"),
        )

    @property
    def hostname(self) -> str:
        """The label by which volumes are pinned to this node."""
        return self.labels.get(HOSTNAME, self.name)

    def admits(self, pod: Resource) -> bool:
        """Whether a pod with this spec may be scheduled here, disregarding its resources."""
        tolerations = pod.get("tolerations", ())
        return (
            self.schedulable
            and pod.get("nodeSelector", {}).items() <= self.labels.items()
            and all(any(_tolerates(t, taint) for t in tolerations) for taint in self.taints)
        )


def _tolerates(toleration: Resource, taint: Resource) -> bool:
    if any(toleration.get(field, "") not in ("", taint[field]) for field in ("key", "effect")):
        return False
    any_value = toleration.get("operator") == "Exists"
    return bool(any_value or toleration.get("value", "") == taint.get("value", ""))
