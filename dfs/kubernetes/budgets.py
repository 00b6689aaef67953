"""Orders a drain by opening and closing the PodDisruptionBudgets; see README.md.

A drain evicts all pods at once, so a budget must be closed before the drain begins. A closed budget
has no `maxUnavailable`, as the chart installs it, and Kubernetes then allows no eviction.

A node counts as *draining* if it is cordoned and runs a daemon. The *exposure* says which data
depends on a single daemon: all of it if the cluster is `narrow`, or that of certain `volumes`.
"""

import logging
from collections.abc import Callable, Collection, Sequence

from dfs.errors import DfsError
from dfs.kubernetes.api import KubernetesApi, collection
from dfs.kubernetes.exposure import EvictionExposure
from dfs.kubernetes.nodes import KubernetesNode
from dfs.kubernetes.resources import PodSpec
from dfs.kubernetes.workloads import APP, pod_names, workload_pods

log = logging.getLogger(__name__)

DAEMONS = ("metadata", "chunkserver")
SERVICES = ("s3", "kv", "csi-controller", "setup")  # `setup` is last, because it opens the others
CLOSED, ONE, ALL = None, 1, "100%"  # values of maxUnavailable
ALLOW_DRAIN = "csi.dfs/allow-drain"  # a node label by which the operator risks its only copies


class DisruptionBudgets:
    """The budgets and the scheduled pods of dfs, as read at the start of one pass."""

    def __init__(
        self,
        api: KubernetesApi,
        namespace: str,
        nodes: Sequence[KubernetesNode],
        directory_hosts: Collection[str],
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._nodes = nodes
        self._path = collection(namespace, "poddisruptionbudgets")
        self._budgets = {budget["metadata"]["name"]: budget for budget in api.items(self._path)}
        self._pods = [
            p for p in api.items(collection(namespace, "pods")) if p["spec"].get("nodeName")
        ]
        self._storage_nodes = {spec["nodeName"] for spec in self._specs(*DAEMONS)}
        self._draining = {n.name for n in nodes if n.cordoned} & self._storage_nodes
        # A node pool may delete these nodes after the drain, together with their host directories.
        self._endangered = self._draining & {
            n.name
            for n in nodes
            if n.pooled and n.hostname in directory_hosts and n.labels.get(ALLOW_DRAIN) != "true"
        }

    def update(self, exposure: Callable[[bool], EvictionExposure]) -> list[str]:
        """Set all budgets, and return warnings. `exposure(flush)` asks the dfs cluster."""
        if not self._budgets:
            return []
        try:
            obstacle = self._obstacle(exposure)
        except DfsError as e:
            # The first eviction may have stopped the cluster, and that drain must still finish.
            begun = self._draining and any(map(self._limit, DAEMONS))
            obstacle = "" if begun else f"the cluster cannot be checked: {e}"
        for name in DAEMONS:
            self._set(name, CLOSED if obstacle else ONE)
        for name in SERVICES:
            specs = self._specs(name)
            if obstacle and all(spec["nodeName"] in self._storage_nodes for spec in specs):
                self._set(name, CLOSED)
            else:  # Without a node for its successor, the second pod would wait forever.
                movable = all(any(node.admits(spec) for node in self._nodes) for spec in specs)
                self._set(name, ONE if movable else ALL)
        if obstacle and self._draining:
            return [f"a drain of {', '.join(sorted(self._draining))} must wait, because {obstacle}"]
        return []

    def _obstacle(self, exposure: Callable[[bool], EvictionExposure]) -> str:
        """Say why no daemon may be evicted, or return ""."""
        found = exposure(False)
        if found.obstacle or not (found.narrow or found.volumes):
            return found.obstacle
        if not self._draining:
            return "some data has only one copy"
        if self._endangered:
            data = "all data" if found.narrow else f"volume {min(found.volumes)}"
            return (
                f"a node pool may delete a drained node, and with it the only copy of {data}: add"
                " copies, or accept that with `kubectl label node"
                f" {' '.join(sorted(self._endangered))} {ALLOW_DRAIN}=true`"
            )
        pods = list(workload_pods(self._api, self._namespace, DAEMONS + SERVICES))
        if users := [pod for pod in pods if pod.volumes & found.volumes]:
            return f"damaged or single-copy volumes are in use: stop {pod_names(users)}"
        # Any of these may be a client of a gateway. Tools cordon many nodes, and drain only one.
        left = [pod for pod in pods if pod.drainable and pod.node in self._draining]
        if {pod.node for pod in left} == self._draining:
            return f"other pods must leave first: {pod_names(left)}"
        # The DaemonSet `mount-default` stays mounted during a drain, so its writes are flushed.
        return exposure(True).obstacle

    def _specs(self, *components: str) -> list[PodSpec]:
        return [
            p["spec"] for p in self._pods if p["metadata"].get("labels", {}).get(APP) in components
        ]

    def _limit(self, name: str) -> object:
        return self._budgets.get(name, {}).get("spec", {}).get("maxUnavailable")

    def _set(self, name: str, limit: int | str | None) -> None:
        if name in self._budgets and self._limit(name) != limit:
            changes = {"spec": {"maxUnavailable": limit}}
            self._api.patch(f"{self._path}/{name}", self._budgets[name], changes)
            log.info(f"the disruption budget of {name} is now {limit or 'closed'}")
