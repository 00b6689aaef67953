"""Decides which pods may be deleted.  This module does no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from dfs.kubernetes.failover.node_watch import ANNOTATION, NodeHealth, parse_time
from dfs.kubernetes.nodes import tolerates
from dfs.kubernetes.resources import PodResource, PodSpec, PodVolume, Taint
from dfs.kubernetes.workloads import ClaimVolumes, claim_of

_STATELESS = {"configMap", "downwardAPI", "emptyDir", "image", "projected", "secret"}
_UNREACHABLE: Taint = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}
PLACEMENT_DELAY = 10.0  # seconds for which the scheduler may still choose a node that is NotReady


@dataclass(frozen=True, slots=True)
class FailoverPod:
    """The parts of a Pod object that decide a failover."""

    namespace: str
    name: str
    uid: str
    created: float  # seconds since the epoch
    controller: str  # its kind, or ""
    annotation: str | None  # the value of `ANNOTATION`; without one, `automatic` decides
    volumes: frozenset[str]  # the names of the dfs volumes of its claims
    other_storage: tuple[str, ...]  # the names in its spec of all other persistent volumes
    pinned: bool  # it tolerates an unreachable node for ever
    terminating: bool
    gone: bool  # it has finished, or only a finalizer keeps its object

    @classmethod
    def parse(cls, pod: PodResource, claims: ClaimVolumes) -> FailoverPod:
        """Extract the fields from a Pod object."""
        metadata = pod["metadata"]
        spec = pod["spec"]
        volumes = set()
        other_storage = []
        for volume in spec.get("volumes", ()):
            claim = claim_of(pod, volume)
            if claim in claims:
                volumes.add(claims[claim])
            elif claim is not None or _keeps_state(spec, volume):
                other_storage.append(volume["name"])
        owners = metadata.get("ownerReferences", ())
        forever = (each for each in spec.get("tolerations", ()) if "tolerationSeconds" not in each)
        terminating = "deletionTimestamp" in metadata
        finished = pod.get("status", {}).get("phase") in ("Succeeded", "Failed")
        return cls(
            namespace=metadata["namespace"],
            name=metadata["name"],
            uid=metadata["uid"],
            created=parse_time(metadata.get("creationTimestamp")),
            controller=next((owner["kind"] for owner in owners if owner.get("controller")), ""),
            annotation=metadata.get("annotations", {}).get(ANNOTATION),
            volumes=frozenset(volumes),
            other_storage=tuple(other_storage),
            pinned=any(tolerates(toleration, _UNREACHABLE) for toleration in forever),
            terminating=terminating,
            gone=metadata.get("deletionGracePeriodSeconds") == 0 if terminating else finished,
        )

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"

    def restart_obstacle(self, *, automatic: bool) -> str:
        """Say why the pod must not be deleted at all, or return ""."""
        if self.annotation is None and not automatic:
            return "automatic failover is off"
        if self.annotation not in (None, "true"):
            return f'its annotation {ANNOTATION} is not "true"'
        # A static pod has its Node as its controller.
        if self.controller in ("", "Node"):
            return "no controller would recreate it"
        return ""

    def move_obstacle(self, node: NodeHealth, *, automatic: bool) -> str:
        """Say why the pod must not be deleted from its lost node, or return ""."""
        if obstacle := self.restart_obstacle(automatic=automatic):
            return obstacle
        if self.controller == "DaemonSet":
            return "it belongs to a DaemonSet"
        if self.other_storage:
            return f"dfs cannot fence its volume {self.other_storage[0]}"
        if self.pinned and self.annotation is None:
            return "it tolerates an unreachable node without a time limit"
        if self.created > node.changed + PLACEMENT_DELAY:  # Its successor would land there too.
            return "it was placed on the node after the failure"
        return ""


def _keeps_state(spec: PodSpec, volume: PodVolume) -> bool:
    """Whether the pod can write to a volume that outlives it."""
    # The one key beside the name is the volume's type. Kubernetes defaults to emptyDir.
    (kind,) = volume.keys() - {"name"} or {"emptyDir"}
    source = volume.get(kind)
    if kind in _STATELESS or (isinstance(source, dict) and source.get("readOnly")):
        return False
    containers = (*spec.get("initContainers", ()), *spec.get("containers", ()))
    mounts = (mount for container in containers for mount in container.get("volumeMounts", ()))
    return any(mount["name"] == volume["name"] and not mount.get("readOnly") for mount in mounts)


def sharing_obstacles(
    moving: Iterable[FailoverPod], staying: Sequence[FailoverPod]
) -> Mapping[FailoverPod, str]:
    """Find the pods that must stay because their fence would cut off another pod that stays."""
    obstacles: dict[FailoverPod, str] = {}
    moving = list(moving)
    unchecked = list(staying)
    while unchecked:
        other = unchecked.pop()
        for pod in moving:
            if pod not in obstacles and pod.volumes & other.volumes:
                obstacles[pod] = f"it shares a working mount with pod {other}, which stays"
                unchecked.append(pod)
    return obstacles
