"""The StatefulSet of one role: how many pods it runs, and the host directories for its claims."""

import logging
from collections import Counter
from collections.abc import Sequence

from dfs.errors import ConfigError
from dfs.kubernetes.api import LABELS, KubernetesApi, Resource, collection
from dfs.kubernetes.nodes import HOSTNAME, KubernetesNode

log = logging.getLogger(__name__)

WANTED = "csi.dfs/replicas"  # the annotation of a StatefulSet that grows with the nodes
VOLUMES = "/api/v1/persistentvolumes"
COPIES = 3
_NAME = "app.kubernetes.io/name"


class DaemonGroup:
    """A StatefulSet with its claims and host volumes, as read at the start of one pass."""

    def __init__(
        self, api: KubernetesApi, namespace: str, name: str, nodes: Sequence[KubernetesNode]
    ) -> None:
        """Read the objects. Raises `ConfigError` if the StatefulSet is missing."""
        self._api, self._namespace, self._nodes, self.name = api, namespace, nodes, name
        self._path = f"{collection(namespace, 'statefulsets')}/{name}"
        found = api.get(self._path)
        if found is None:
            raise ConfigError(f"the StatefulSet {name} is missing: install the whole chart")
        self._set = found
        self.replicas: int = found["spec"]["replicas"]
        self.eligible = [node for node in nodes if node.admits(found["spec"]["template"]["spec"])]
        self._claims = self._by_name("persistentvolumeclaims")
        self._volumes = {  # by the name of the claim
            volume["metadata"]["name"].removeprefix(f"{namespace}."): volume
            for volume in api.items(VOLUMES, f"{_NAME}={name}")
            if volume["metadata"]["name"].startswith(f"{namespace}.")
        }

    def grow(self) -> None:
        """Add the pods for which there are nodes or data. Never remove a pod."""
        wanted = int(self._set["metadata"].get("annotations", {}).get(WANTED, 0))
        target = min(wanted, len(self._taken() | {node.hostname for node in self.eligible}))
        if target < min(wanted, COPIES):
            target = min(wanted, 1)  # with two copies, the failure of either node stops writes
        for ordinal in range(target, wanted):  # after a reinstallation, a member's node may be down
            if self._claim_name(ordinal) in self._claims.keys() | self._volumes.keys():
                target = ordinal + 1
        if target > self.replicas:
            self._api.patch(f"{self._path}/scale", self._set, {"spec": {"replicas": target}})
            log.info(f"scaled {self.name} from {self.replicas} to {target} pods")
            self.replicas = target

    def orphaned_volumes(self) -> list[str]:
        """Return the names of the host volumes that have outlived their claims."""
        return [v["metadata"]["name"] for c, v in self._volumes.items() if not self._reserved(c)]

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
            owner = {"namespace": self._namespace, "name": name, "uid": claim["metadata"]["uid"]}
            if volume := self._volumes.get(name):
                if not self._reserved(name):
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
                    f" {self.name}.nodeSelector and {self.name}.tolerations"
                ]
        return []

    def placement(self) -> dict[str, KubernetesNode | None]:
        """Return the node of each pod, or None for a pod that is not scheduled."""
        nodes = {node.name: node for node in self._nodes}
        hosts = {name: pod["spec"].get("nodeName") for name, pod in self._by_name("pods").items()}
        names = (f"{self.name}-{ordinal}" for ordinal in range(self.replicas))
        return {name: nodes.get(hosts.get(name, "")) for name in names}

    def _by_name(self, kind: str) -> dict[str, Resource]:
        found = self._api.items(collection(self._namespace, kind), f"{_NAME}={self.name}")
        return {item["metadata"]["name"]: item for item in found}

    def _claim_name(self, ordinal: int) -> str:
        return f"data-{self.name}-{ordinal}"

    def _reserved(self, claim: str) -> bool:
        """Whether the claim's volume refers to this claim, not to an earlier one of its name."""
        uid = self._volumes[claim]["spec"].get("claimRef", {}).get("uid")
        return claim in self._claims and uid == self._claims[claim]["metadata"]["uid"]

    def _taken(self) -> set[str]:
        """Return the host names of the nodes that have a pod or a volume of this role."""
        running = {node.hostname for node in self.placement().values() if node}
        return running | {_hostname(volume) for volume in self._volumes.values()}

    def _free_node(self) -> KubernetesNode | None:
        """Choose a node without a daemon of this role, in the zone that has the fewest."""
        taken = self._taken()
        used = Counter(node.zone for node in self._nodes if node.hostname in taken)
        free = (node for node in self.eligible if node.hostname not in taken)
        return min(free, key=lambda node: (used[node.zone], node.name), default=None)

    def _host_volume(
        self, claim: Resource, owner: Resource, node: KubernetesNode, directory: str
    ) -> Resource:
        pin = {"key": HOSTNAME, "operator": "In", "values": [node.hostname]}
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


def _hostname(volume: Resource) -> str:
    term = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]
    return str(term["matchExpressions"][0]["values"][0])
