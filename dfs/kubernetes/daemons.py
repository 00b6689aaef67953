"""The StatefulSet of one role: how many pods it runs, and the host directories for its claims.

In this module, a *node* is a Kubernetes node, a *claim* is a daemon's PersistentVolumeClaim, and a
*volume* is a PersistentVolume. A claim without a storage class gets a *host volume*: a directory on
one node, which pins the pod to that node.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Sequence

from dfs.errors import ConfigError
from dfs.kubernetes.api import LABELS, ApiPath, KubernetesApi, collection
from dfs.kubernetes.classes import StorageClasses
from dfs.kubernetes.nodes import DISK_PRESSURE, HOSTNAME, KubernetesNode
from dfs.kubernetes.resources import (
    ClaimReference,
    ClaimResource,
    KubernetesObject,
    NodeSelectorRequirement,
    StatefulSetResource,
    VolumeResource,
)

log = logging.getLogger(__name__)

WANTED = "csi.dfs/replicas"  # the annotation of a StatefulSet that grows with the nodes
GROW_AFTER = "csi.dfs/grow-after-minutes"  # its annotation for the age at which a node counts
VOLUMES: ApiPath[VolumeResource] = ApiPath("/api/v1/persistentvolumes")
COPIES = 3  # the pods that a role needs to survive the loss of a node
_NAME = "app.kubernetes.io/name"


def _read_stateful_set(api: KubernetesApi, namespace: str, name: str) -> StatefulSetResource:
    """Return the StatefulSet of a role. Raises `ConfigError` if it is missing."""
    found = api.get(collection(namespace, "statefulsets").member(name))
    if found is None:
        raise ConfigError(f"the StatefulSet {name} is missing: install the whole chart")
    return found


class DaemonGroup:
    """A StatefulSet with its claims and host volumes, as read at the start of one pass."""

    def __init__(
        self,
        api: KubernetesApi,
        namespace: str,
        name: str,
        nodes: Sequence[KubernetesNode],
        roles: Iterable[str] = (),
    ) -> None:
        """Read the objects. All `roles` must fit on a node together. Raises `ConfigError`."""
        sets = {role: _read_stateful_set(api, namespace, role) for role in sorted({name, *roles})}
        self._api = api
        self._namespace = namespace
        self._nodes = nodes
        self.name = name
        self._path = f"{collection(namespace, 'statefulsets')}/{name}"
        self._set = sets[name]
        self.replicas: int = self._set["spec"]["replicas"]
        self._classes = StorageClasses.read(api)
        self._class = self._classes.default  # that a new claim gets; empty for a host volume
        for template in self._set["spec"].get("volumeClaimTemplates", ()):
            self._class = template["spec"].get("storageClassName", self._class)
        pods = {role: found["spec"]["template"]["spec"] for role, found in sets.items()}
        admitting = [node for node in nodes if node.admits(pods[name])]
        self._problems = {  # why a node should get no host volume, by its name
            node.name: problem
            for node in admitting
            if (problem := node.pinning_problem(pods[name], list(pods.values())))
        }
        self.eligible = [n for n in admitting if self._class or n.name not in self._problems]
        self._claims = self._by_name(collection(self._namespace, "persistentvolumeclaims"))
        self._volumes = {  # by the name of the claim
            volume["metadata"]["name"].removeprefix(f"{namespace}."): volume
            for volume in api.items(VOLUMES, f"{_NAME}={name}")
            if volume["metadata"]["name"].startswith(f"{namespace}.")
        }

    def grow(self, now: float | None = None) -> list[str]:
        """Add the pods for which there are nodes or data. Never remove a pod. Return warnings.

        `now` is in seconds since the epoch. Without it, nodes of any age count.

        A cluster in use grows to three pods only onto nodes that are `csi.dfs/grow-after-minutes`
        old. Two pods would not help, because the failure of either would stop writes. No node
        counts while new claims would be dfs volumes (`classes.py`).
        """
        annotations = self._set["metadata"].get("annotations", {})
        wanted = int(annotations.get(WANTED, 0))
        taken = self._taken()
        warnings = []
        usable = [] if self._class in self._classes.own else self.eligible
        if now is not None and self.replicas < min(wanted, COPIES):
            # The step to three copies cannot be undone, so a brief scale-up must not cause it.
            minutes = int(annotations.get(GROW_AFTER, 0))
            brief = [n for n in usable if n.unneeded or max(0, now - n.created) < 60 * minutes]
            usable = [node for node in usable if node not in brief]
            warnings = [
                f"{self.name} grows onto {node.name} only when that node is {minutes} minutes old"
                " (growAfterMinutes) and no autoscaler plans to remove it"
                for node in brief
                if node.hostname not in taken
            ]
        target = min(wanted, len(taken | {node.hostname for node in usable}))
        if target < min(wanted, COPIES):
            target = min(wanted, 1)  # with two copies, the failure of either node stops writes
        for ordinal in range(target, wanted):  # after a reinstallation, a member's node may be down
            if self._claim_name(ordinal) in self._claims.keys() | self._volumes.keys():
                target = ordinal + 1
        if target > self.replicas:
            self._api.patch(f"{self._path}/scale", self._set, {"spec": {"replicas": target}})
            log.info(f"scaled {self.name} from {self.replicas} to {target} pods")
            self.replicas = target
        if self.replicas >= wanted:
            return []
        return warnings if self._class else warnings + self._skipped_nodes()

    def storage_warnings(self) -> list[str]:
        """Return warnings about claims of dfs's own classes, and about full host disks."""
        warnings = [
            f"the claim {name} is a dfs volume, which cannot hold the data of dfs: see"
            ' "Replacing a lost node or disk" in docs/kubernetes.md'
            for name, claim in self._claims.items()
            if claim["spec"].get("storageClassName") in self._classes.own
        ]
        if self._class in self._classes.own:
            warnings.append(
                f"{self.name} gets no new pods, because they would keep their data in dfs's own"
                f' class {self._class}: see "Where the data is stored" in docs/kubernetes.md'
            )
        hosts = self.directory_hosts()
        return warnings + [
            f"kubelet's disk on {node.name} is nearly full, and {self.name} has a host directory on"
            ' that node: see "Full nodes" in docs/kubernetes-nodes.md'
            for node in self._nodes
            if node.hostname in hosts and node.has_taint(DISK_PRESSURE)
        ]

    def directory_hosts(self) -> set[str]:
        """Return the host names of the nodes that have a host directory of this role."""
        return set(map(_hostname, self._volumes.values()))

    def disk_hosts(self) -> set[str]:
        """Return the host names of the nodes on which this role has `chunkserver.disks`."""
        volumes = self._set["spec"]["template"]["spec"].get("volumes", ())
        return self._taken() if any("hostPath" in volume for volume in volumes) else set()

    def orphaned_volumes(self) -> list[str]:
        """Return the names of the host volumes that have outlived their claims."""
        # Another controller may have served a claim that is newer than the first list.
        claims = self._by_name(collection(self._namespace, "persistentvolumeclaims"))
        volumes = self._volumes.items()
        return [v["metadata"]["name"] for c, v in volumes if not self._reserved(c, claims)]

    def provide_volumes(self, directory: str) -> list[str]:
        """Give each claim without a storage class a host directory. Return warnings.

        Claims are served in order, so concurrent controllers conflict on the same volume instead
        of choosing one node for two claims.
        """
        for name in map(self._claim_name, range(self.replicas)):
            if (claim := self._claims.get(name)) is None:
                break
            if claim["spec"].get("storageClassName") or claim["spec"].get("volumeName"):
                continue
            owner: ClaimReference = {
                "namespace": self._namespace,
                "name": name,
                "uid": claim["metadata"]["uid"],
            }
            if volume := self._volumes.get(name):
                if not self._reserved(name, self._claims):
                    path = f"{VOLUMES}/{volume['metadata']['name']}"
                    self._api.patch(path, volume, {"spec": {"claimRef": owner}})
                    log.info(f"{name} uses its earlier directory on {_hostname(volume)}")
            elif node := self._free_node():
                self._volumes[name] = self._host_volume(claim, owner, node, directory)
                self._api.create(VOLUMES, self._volumes[name])
                log.info(f"{name} uses a directory on {node.name}")
            else:
                return [
                    f"no node is free for {name}: add a node, or change the values"
                    f" {self.name}.nodeSelector and {self.name}.tolerations",
                    *self._skipped_nodes(),
                ]
        return []

    def placement(self) -> dict[str, KubernetesNode | None]:
        """Return the node of each pod, or None for a pod that is not scheduled."""
        nodes = {node.name: node for node in self._nodes}
        pods = self._by_name(collection(self._namespace, "pods"))
        hosts = {name: pod["spec"].get("nodeName", "") for name, pod in pods.items()}
        names = (f"{self.name}-{ordinal}" for ordinal in range(self.replicas))
        return {name: nodes.get(hosts.get(name, "")) for name in names}

    def _by_name[ResourceT: KubernetesObject](
        self, path: ApiPath[ResourceT]
    ) -> dict[str, ResourceT]:
        found = self._api.items(path, f"{_NAME}={self.name}")
        return {item["metadata"]["name"]: item for item in found}

    def _claim_name(self, ordinal: int) -> str:
        return f"data-{self.name}-{ordinal}"

    def _reserved(self, claim: str, claims: dict[str, ClaimResource]) -> bool:
        """Whether the claim's volume refers to this claim, not to an earlier one of its name."""
        uid = self._volumes[claim]["spec"].get("claimRef", {}).get("uid")
        return claim in claims and uid == claims[claim]["metadata"]["uid"]

    def _taken(self) -> set[str]:
        """Return the host names of the nodes that have a pod or a volume of this role."""
        running = {node.hostname for node in self.placement().values() if node}
        return running | self.directory_hosts()

    def _skipped_nodes(self) -> list[str]:
        return [
            f'{name} {problem}, so it gets no new directory for {self.name}: see "Autoscalers" in'
            " docs/kubernetes-nodes.md"
            for name, problem in self._problems.items()
        ]

    def _free_node(self) -> KubernetesNode | None:
        """Choose the oldest node without a daemon of this role, in the zone that has the fewest."""
        taken = self._taken()
        used = Counter(node.zone for node in self._nodes if node.hostname in taken)
        free = (
            n for n in self.eligible if n.hostname not in taken and n.name not in self._problems
        )
        return min(free, key=lambda n: (n.unneeded, used[n.zone], n.created, n.name), default=None)

    def _host_volume(
        self, claim: ClaimResource, owner: ClaimReference, node: KubernetesNode, directory: str
    ) -> VolumeResource:
        pin: NodeSelectorRequirement = {
            "key": HOSTNAME,
            "operator": "In",
            "values": [node.hostname],
        }
        # The path has no ordinal, so a pod finds and refuses any other member's data on its node.
        path = f"{directory.rstrip('/')}/{self._namespace}/{self.name}"
        return {
            "metadata": {
                "name": f"{self._namespace}.{owner['name']}",
                "labels": LABELS | {_NAME: self.name},
            },
            "spec": {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": claim["spec"]["resources"]["requests"],
                "claimRef": owner,
                "hostPath": {"path": path, "type": "DirectoryOrCreate"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [pin]}]}},
                "persistentVolumeReclaimPolicy": "Retain",
            },
        }


def _hostname(volume: VolumeResource) -> str:
    term = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]
    return str(term["matchExpressions"][0]["values"][0])
