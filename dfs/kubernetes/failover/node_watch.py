"""Decides from successive lists of nodes which ones are lost, and which have recovered.

All durations are on the controller's monotonic clock.  This module does no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from math import inf

from dfs.kubernetes.resources import KubernetesNodeCondition, NodeResource

ANNOTATION = "csi.dfs/failover"  # of a pod or a node
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
GRACE = 15.0  # seconds of NotReady before a node is fenced although its mounts may be alive
MASS_GRACE = 90.0  # the same if many nodes have failed, for one that dfs has lost too
SETTLE = 30.0  # seconds without a failover after an outage, in which kubelets and mounts reconnect
RECOVERY = 60.0  # seconds of Ready in which kubelet learns that its pods were deleted
AT_ONCE = 600.0  # seconds between two failures that count as simultaneous


class MountActivity(Enum):
    """What the leaders of its pods' volumes know about a node."""

    WORKING = auto()  # It has sent a request lately, or no leader can tell yet.
    SILENT = auto()  # All its sessions have timed out.
    ABSENT = auto()  # It has no session: none was opened yet, or other clients have ended them.


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """The parts of a Node object that decide a failover."""

    name: str
    uid: str
    condition: str  # Ready is "True", "False" as kubelet reports, or "Unknown" if it is silent
    changed: float  # when the condition last changed, in seconds since the epoch
    out_of_service: bool
    exempt: bool  # by its annotation

    @classmethod
    def parse(cls, node: NodeResource) -> NodeHealth:
        """Extract the fields from a Node object."""
        metadata = node["metadata"]
        conditions = node.get("status", {}).get("conditions", ())
        ready = next(
            (each for each in conditions if each["type"] == "Ready"), KubernetesNodeCondition()
        )
        taints = node.get("spec", {}).get("taints", ())
        return cls(
            name=metadata["name"],
            uid=metadata["uid"],
            condition=ready.get("status", "False"),
            changed=parse_time(ready.get("lastTransitionTime")),
            out_of_service=any(taint["key"] == OUT_OF_SERVICE for taint in taints),
            exempt=metadata.get("annotations", {}).get(ANNOTATION, "true") != "true",
        )

    @property
    def ready(self) -> bool:
        """Whether Kubernetes shows the node as `Ready`."""
        return self.condition == "True"

    @property
    def failed(self) -> bool:
        """Whether the node is `NotReady`, and no operator has dealt with that."""
        return not self.ready and not self.out_of_service


def parse_time(text: str | None) -> float:
    """Convert a time of the Kubernetes API to seconds since the epoch; 0 if it is missing."""
    return datetime.fromisoformat(text).timestamp() if text else 0.0


class NodeWatch:
    """The latest state of all nodes, and for how long this controller has seen it."""

    def __init__(self) -> None:
        self.nodes: dict[str, NodeHealth] = {}
        self.listed_at = -inf  # when the request for `nodes` was sent
        self._seen_since: dict[str, float] = {}
        self._excused_until: dict[str, float] = {}  # the nodes of a mass failure
        self._settled_at = -inf
        self._first_settled_at = -inf

    def observe(self, nodes: Iterable[NodeHealth], asked_at: float, now: float) -> None:
        """Record a complete list of nodes."""
        before = self.nodes
        self.nodes = {node.name: node for node in nodes}
        if self.listed_at == -inf:  # An outage may have ended just before this controller began.
            self._first_settled_at = now + SETTLE
        self.listed_at = asked_at
        self._seen_since = {
            name: self._seen_since[name] if _is_unchanged(before.get(name), node) else now
            for name, node in self.nodes.items()
        }
        # The last node to recover from a common cause must not count as lost for all that time.
        failed = [node for node in self.nodes.values() if node.failed]
        self._excused_until = {
            node.name: now + SETTLE
            if self.fails_with_many(node)
            else self._excused_until.get(node.name, -inf)
            for node in failed
        }

    def note_outage(self, now: float) -> None:
        """Record that the API server, dfs or this controller was not working until now."""
        self._settled_at = now + SETTLE

    def is_settled(self, now: float) -> bool:
        """Whether silence says something about a node, and not about the last outage."""
        return now >= self._settled_at

    def fails_with_many(self, node: NodeHealth) -> bool:
        """Whether several nodes, and over a third of all, have failed at about the same time.

        The network or the control plane is then the likely cause, and the nodes may be working.

        The times of the failures are compared with each other. A node that died last week thus
        blocks nothing, and a mass failure does not become a series of single ones by lasting.
        """
        others = (other for other in self.nodes.values() if other.failed)
        together = sum(abs(other.changed - node.changed) <= AT_ONCE for other in others)
        return together > 1 and 3 * together > len(self.nodes)

    @property
    def has_ready_node(self) -> bool:
        """Whether a deleted pod could start anywhere."""
        return any(node.ready for node in self.nodes.values())

    def is_lost(self, node: NodeHealth, now: float, mounts: MountActivity) -> bool:
        """Whether the pods of a node should move."""
        if not node.failed or node.exempt or not self.has_ready_node or not self.is_settled(now):
            return False
        since = max(self._seen_since[node.name], self._settled_at, self._first_settled_at)
        if self.fails_with_many(node) or now < self._excused_until[node.name]:
            return mounts is not MountActivity.WORKING and now - since >= MASS_GRACE
        if mounts is MountActivity.SILENT:
            return True
        if mounts is MountActivity.WORKING and node.condition == "False":
            return False  # A kubelet that reports a problem can still stop its pods in order.
        return now - since >= GRACE

    def has_recovered(self, node: NodeHealth) -> bool:
        """Whether the node may have clients again.

        A kubelet that returns reports `Ready` before it has read the list of its pods.  Until then,
        it restarts the containers of deleted pods, and asks for their volumes.
        """
        ready_for = self.listed_at - self._seen_since[node.name]
        return node.ready and not node.out_of_service and ready_for >= RECOVERY


def _is_unchanged(before: NodeHealth | None, node: NodeHealth) -> bool:
    if before is None:
        return False
    return (before.uid, before.condition, before.changed) == (
        node.uid,
        node.condition,
        node.changed,
    )
