"""The setup controller, which repeats one idempotent pass; README.md lists its steps.

The cluster's *identity* is its certificate authority, operator credential and first map
(`identity.py`). An installation goes through three states:

- Without an identity, the controller waits until all daemon pods have nodes, and creates one.
- With an identity but no `IN_USE`, it creates the system volume, and then records `IN_USE`.
- With `IN_USE`, the cluster is ready, and each pass also updates the disruption budgets.
"""

import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

import trio

from dfs.admin.processes import bootstrap_cluster
from dfs.base.clock import Clock, SystemClock
from dfs.base.formatting import count
from dfs.cluster.label_spelling import similar_names
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.errors import ConfigError, DfsError
from dfs.kubernetes.api import LABELS, NODES, KubernetesApi, WriteConflict, collection
from dfs.kubernetes.budgets import DisruptionBudgets
from dfs.kubernetes.daemons import COPIES, DaemonGroup
from dfs.kubernetes.exposure import read_exposure
from dfs.kubernetes.identity import MAP, RESTORE, Files, IdentityStore, cluster_file_of
from dfs.kubernetes.nodes import KubernetesNode
from dfs.kubernetes.resources import DataResource
from dfs.kubernetes.workloads import claim_volumes

log = logging.getLogger(__name__)

PORTS = {"metadata": 7401, "chunkserver": 7402}  # by the name of the StatefulSet
STATE = "dfs-setup"  # a ConfigMap with the zone of each node, IN_USE and FAILOVER
IN_USE = "_cluster"  # the cluster's ID, once it may hold data; no node can have this name
FAILOVER = "_failover"  # "true" in a new installation: the default for automatic failover
BOOTSTRAP_TIMEOUT = 5.0  # seconds
BUSY_PAUSE, IDLE_PAUSE = 2.0, 15.0  # seconds between passes


@dataclass(frozen=True, slots=True)
class SetupOptions:
    """The options of `dfs kubernetes-setup`."""

    namespace: str
    zone_label: str
    host_path: str = ""
    existing_secret: str = ""
    cluster_domain: str = ""

    def address(self, group: str, pod: str) -> str:
        """Return the address of a pod of a StatefulSet."""
        host = f"{pod}.{group}.{self.namespace}.svc.{self.cluster_domain}".rstrip(".")
        return f"tcp://{host}:{PORTS[group]}"


class SetupProgress(NamedTuple):
    """The result of one pass."""

    ready: bool  # the cluster has its system volume
    warnings: list[str]


def create_system_volume(identity: Files) -> None:
    """Bootstrap the cluster if it is new. Raises `DfsError` while its daemons do not answer."""
    with cluster_file_of(identity) as file:
        trio.run(bootstrap_cluster, file, BOOTSTRAP_TIMEOUT)


class SetupController:
    """Turns the chart's StatefulSets into a cluster. All of its state is in Kubernetes."""

    def __init__(
        self,
        api: KubernetesApi,
        options: SetupOptions,
        bootstrap: Callable[[Files], None] = create_system_volume,
        clock: Clock | None = None,
    ) -> None:
        self._clock = clock or SystemClock()
        self._api = api
        self._options = options
        self._bootstrap = bootstrap
        self._store = IdentityStore(api, options.namespace, options.existing_secret)
        self._configmaps = collection(options.namespace, "configmaps")

    def run(self, ready_file: Path, sleep: Callable[[float], None] = time.sleep) -> NoReturn:
        """Repeat the pass forever. `ready_file` exists while the cluster is set up."""
        last = SetupProgress(False, [])
        while True:
            try:
                progress = self.reconcile()
            except WriteConflict as e:
                log.debug(f"repeating the pass: {e}")
                sleep(BUSY_PAUSE)
                continue
            except DfsError as e:
                progress = SetupProgress(False, [str(e)])
            for warning in progress.warnings:
                if warning not in last.warnings:
                    log.warning(warning)
            if not progress.ready:
                ready_file.unlink(missing_ok=True)
            elif not last.ready:
                log.info("the cluster is set up")
                ready_file.touch()
            last = progress
            sleep(IDLE_PAUSE if progress.ready else BUSY_PAUSE)

    def reconcile(self) -> SetupProgress:
        """Take every step that is possible now. Raises `DfsError` or `WriteConflict`."""
        api = self._api
        options = self._options
        nodes = [KubernetesNode.parse(n, options.zone_label) for n in api.items(NODES)]
        in_use = self._publish_zones(nodes).get(IN_USE, "")
        groups = [DaemonGroup(api, options.namespace, name, nodes, PORTS) for name in PORTS]
        identity = self._store.load()
        _check_identity(identity, in_use, groups)
        self._store.ensure_metrics_token()
        advice = f"give their nodes one value of the label {options.zone_label}"
        warnings = similar_names("zones", (node.zone for node in nodes), advice)
        now = self._clock.time_ns() / 1e9 if in_use else None  # an installation does not wait
        for group in groups:
            warnings += group.storage_warnings() + group.grow(now)
            if options.host_path:
                warnings += group.provide_volumes(options.host_path)
            if group.replicas < COPIES:
                warnings.append(
                    f"NO FAULT TOLERANCE: {group.name} has {count(group.replicas, 'pod')} and can"
                    f" run on {count(len(group.eligible), 'node')}. It needs {COPIES} of each"
                    " to survive the loss of a node"
                )
        if identity is None:
            return SetupProgress(False, warnings + self._create_identity(groups))
        if not in_use:
            try:
                self._bootstrap(identity)
            except DfsError as e:
                return SetupProgress(False, [*warnings, f"waiting for the metadata pods: {e}"])
            self._update_state(self._read_state(), {IN_USE: _cluster_id(identity)})
        hosts = {host for group in groups for host in group.directory_hosts() | group.disk_hosts()}
        budgets = DisruptionBudgets(api, options.namespace, nodes, hosts)
        return SetupProgress(True, warnings + budgets.update(partial(read_exposure, identity)))

    def _create_identity(self, groups: Sequence[DaemonGroup]) -> list[str]:
        """Create the identity once all pods have nodes. Until then, return a warning."""
        members: list[ClusterNode] = []
        for group in groups:
            for pod, node in group.placement().items():
                if node is None:
                    describe = f"kubectl -n {self._options.namespace} describe pod {pod}"
                    return [f"waiting until {pod} is scheduled: `{describe}` shows the reason"]
                address = self._options.address(group.name, pod)
                member = ClusterNode(
                    number=len(members) + 1,
                    node_id=secrets.token_bytes(16),
                    name=pod,
                    zone=node.zone or node.name,
                    rack="",
                    host=node.name,
                    metadata_addr=address if group.name == "metadata" else "",
                    chunk_addr="" if group.name == "metadata" else address,
                )
                members.append(member)
        # Future pods are seeds too, so that a cluster that has grown survives its first node.
        seeds = max(COPIES, sum(bool(member.metadata_addr) for member in members))
        self._store.create(
            members, [self._options.address("metadata", f"metadata-{i}") for i in range(seeds)]
        )
        log.info("created the identity of the cluster")
        return []

    def _publish_zones(self, nodes: Sequence[KubernetesNode]) -> dict[str, str]:
        """Record the zones for pods that join later. Return the previous state."""
        state = self._read_state()
        data: dict[str, str] = state.get("data", {}) if state else {}
        # A node that is gone keeps the value None, with which the patch deletes its entry.
        zones = dict.fromkeys(data.keys() - {IN_USE, FAILOVER})
        zones |= {node.name: node.zone for node in nodes}
        # Only this pass can tell an installation from an upgrade, since Argo CD renders both alike.
        if state is None and not claim_volumes(self._api):  # COMPAT(0.2): it had no such state
            zones[FAILOVER] = "true"
        if changes := {name: zone for name, zone in zones.items() if data.get(name) != zone}:
            self._update_state(state, changes)
        return data

    def _read_state(self) -> DataResource | None:
        return self._api.get(self._configmaps.member(STATE))

    def _update_state(self, state: DataResource | None, changes: Mapping[str, str | None]) -> None:
        if state is None:
            metadata = {"name": STATE, "labels": LABELS}
            self._api.create(self._configmaps, {"metadata": metadata, "data": changes})
        else:
            self._api.patch(f"{self._configmaps}/{STATE}", state, {"data": changes})


def _cluster_id(identity: Files) -> str:
    try:
        return ClusterMap.decode(identity[MAP]).cluster_id.hex()
    except DfsError as e:
        raise ConfigError(f"the map in the cluster's identity is damaged ({e}): {RESTORE}") from e


def _check_identity(identity: Files | None, in_use: str, groups: Sequence[DaemonGroup]) -> None:
    """Raise `ConfigError` if there is data that the identity, or a new one, does not belong to."""
    if identity is not None:
        if in_use not in ("", given := _cluster_id(identity)):
            raise ConfigError(
                f"the data belongs to cluster {in_use}, but the identity to {given}: {RESTORE}"
            )
    elif in_use:
        raise ConfigError(
            f"cluster {in_use} has data here, but the ConfigMap dfs-cluster is missing: {RESTORE}"
        )
    elif orphans := [name for group in groups for name in group.orphaned_volumes()]:
        raise ConfigError(
            f"the PersistentVolumes {', '.join(orphans)} belong to an earlier cluster whose"
            f" identity is missing: {RESTORE}"
        )
