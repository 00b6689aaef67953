"""The order of a drain, against a model of the eviction API, and the uninstall hook."""

from dataclasses import replace
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from dfs.admin.storage.schemes import scheme_states
from dfs.base.ids import Scheme
from dfs.client.registry import CREATED
from dfs.cluster.map import ClusterMap
from dfs.errors import InUse, Unreachable
from dfs.kubernetes.api import collection
from dfs.kubernetes.budgets import DAEMONS, SERVICES, DisruptionBudgets
from dfs.kubernetes.daemons import VOLUMES
from dfs.kubernetes.exposure import EvictionExposure, find_exposure
from dfs.kubernetes.nodes import KubernetesNode
from dfs.kubernetes.uninstall import require_unused
from dfs.kubernetes.workloads import APP
from dfs.monitor.report import VolumeSummary
from dfs.testing.maps.scenario_growth import whole_machine
from tests.support.services.kubernetes_api import MemoryApi

BUDGETS = collection("dfs", "poddisruptionbudgets")
CLAIM = {"name": "d", "persistentVolumeClaim": {"claimName": "writer-d"}}
EXPOSURE = find_exposure.__module__
ONE_COPY = EvictionExposure(narrow=True, volumes=frozenset({"v", "default"}))


class DrainModel(MemoryApi):
    """Evicted pods get no successors. `events` has the flushes and the pods that have ended."""

    def __init__(self, exposure=ONE_COPY, storage="a", nodes="a"):
        super().__init__()
        self.exposure, self.nodes = exposure, nodes
        self.pods, self.events, self.cordoned = [], [], ""
        self.labels, self.hosts = {}, set()
        for name in DAEMONS + SERVICES:
            self.create(BUDGETS, {"metadata": {"name": name}, "spec": {}})
            for node in storage if name in DAEMONS else "a" if name == "setup" else "a" + nodes[-1]:
                self.add(name, node, "dfs")
        mount = self.add("mount-default", "a", "dfs", {"hostPath": {"path": "/var/lib/dfs/mnt"}})
        for pod in (mount, self.add("agent", "a")):
            pod["metadata"]["ownerReferences"] = [{"kind": "DaemonSet"}]
        spec = {"csi": {"driver": "csi.dfs", "volumeHandle": "v@00"}}
        spec["claimRef"] = {"namespace": "apps", "name": "writer-d"}
        self.create(VOLUMES, {"metadata": {"name": "pv"}, "spec": spec})

    def add(self, name, node, namespace="apps", *volumes):
        metadata = {"name": name, "namespace": namespace, "labels": {APP: name}}
        self.pods.append({"metadata": metadata, "spec": {"nodeName": node, "volumes": volumes}})
        return self.pods[-1]

    def items(self, path, selector=""):
        if not path.endswith("/pods"):
            return super().items(path, selector)
        return [p for p in self.pods if "/dfs/" not in path or p["metadata"]["namespace"] == "dfs"]

    def ask(self, flush):
        if self.exposure is None or (self.exposure.narrow and "metadata" in self.events):
            raise Unreachable("no node answers")
        self.events += ["flush"] * flush
        return self.exposure

    def update(self):
        status = {"conditions": [{"type": "Ready", "status": "True"}]}
        specs = {name: {"unschedulable": name in self.cordoned} for name in self.nodes}
        raw = (
            {"metadata": {"name": n, "labels": self.labels}, "spec": s, "status": status}
            for n, s in specs.items()
        )
        nodes = [KubernetesNode.parse(node, "zone") for node in raw]
        self.warnings = DisruptionBudgets(self, "dfs", nodes, self.hosts).update(self.ask)

    def evictable(self, name):
        budget = self.get(f"{BUDGETS}/{name}")
        limit = budget["spec"].get("maxUnavailable", 0) if budget else "100%"
        return limit == "100%" or self.events.count(name) < limit

    def drain(self, node, seed=0):
        """Return whether the drain completes. The controller learns of it late."""
        self.update()
        self.cordoned, random = node, Random(seed)
        for _ in range(150):
            here = [p for p in self.pods if p["spec"]["nodeName"] == node]
            if not (left := [p for p in here if "ownerReferences" not in p["metadata"]]):
                return True
            metadata = (pod := random.choice(left))["metadata"]
            if metadata["namespace"] != "dfs" and "deletionTimestamp" not in metadata:
                metadata["deletionTimestamp"] = "now"
            elif self.evictable(metadata["name"]):
                self.pods.remove(pod)
                self.events.append(metadata["name"])
            if "setup" not in self.events and random.random() < 0.3:
                self.update()
        return False


@pytest.mark.parametrize("seed", range(20))
def test_the_only_node_drains_its_workloads_first(seed):
    model = DrainModel()
    model.add("writer", "a", "apps", CLAIM)
    model.add("s3-client", "a")
    assert model.drain("a", seed)
    assert set(model.events[: model.events.index("flush")]) == {"writer", "s3-client"}


@pytest.mark.parametrize("storage", ["a", "abc"])
@pytest.mark.parametrize(
    "volume",
    [CLAIM, {"name": "d", "ephemeral": {}}, {"hostPath": {"path": "/var/lib/dfs/mnt/default/fs"}}],
)
def test_a_single_copy_waits_for_its_users_on_other_nodes(storage, volume):
    model = DrainModel(ONE_COPY._replace(narrow=storage == "a"), storage, "abc")
    writer = model.add("writer", "b", "apps", volume)
    assert not model.drain("a")
    assert not {*DAEMONS, "setup"} & set(model.events)
    assert "stop apps/writer" in model.warnings[0]
    writer["status"] = {"phase": "Succeeded"}
    assert model.drain("a")


@pytest.mark.parametrize("exposure", [None, EvictionExposure(obstacle="data is moving")])
def test_three_copies_drain_unless_the_cluster_is_changing_or_unknown(exposure):
    model = DrainModel(exposure, "abc", "abcd")
    model.add("writer", "b", "apps", CLAIM)
    assert model.drain("d")
    model.events.clear()
    assert not model.drain("a")
    model.exposure = EvictionExposure()
    assert model.drain("a")
    assert not model.drain("b")


def test_the_budgets_close_again_after_an_uncordon():
    model = DrainModel()
    for model.cordoned in ("a", ""):
        model.update()
        assert model.evictable("metadata") == bool(model.cordoned)


def test_uninstalling_refuses_running_users_and_waits_for_terminating_ones():
    model = DrainModel()
    writer = model.add("writer", "a", "apps", CLAIM)
    with pytest.raises(InUse, match="by apps/writer:"):
        require_unused(model, "dfs")
    writer["metadata"]["deletionTimestamp"] = "now"
    require_unused(model, "dfs", lambda _: model.pods.remove(writer))
    assert writer not in model.pods


def test_nodes_that_are_cordoned_together_drain_in_turn():
    model = DrainModel(ONE_COPY._replace(narrow=False), "abc", "abcd")
    model.add("web", "b")
    first = model.add("web", "a")
    model.cordoned = "ab"
    model.update()
    assert not model.evictable("metadata")
    model.pods.remove(first)
    model.update()
    assert model.evictable("metadata")


@pytest.mark.parametrize("storage", ["a", "abc"])
@pytest.mark.parametrize("change", ["consent", "copies", "network disk", "no pool"])
def test_a_node_pool_upgrade_cannot_discard_the_only_copy(storage, change):
    model = DrainModel(ONE_COPY._replace(narrow=storage == "a"), storage, "abcd")
    model.labels = {"eks.amazonaws.com/nodegroup": "main"}
    model.hosts = set(storage)
    assert not model.drain("a")
    assert not set(DAEMONS) & set(model.events)
    assert "kubectl label node a csi.dfs/allow-drain=true" in model.warnings[0]
    if change == "consent":
        model.labels["csi.dfs/allow-drain"] = "true"
    elif change == "copies":
        model.exposure = EvictionExposure()
    else:
        (model.labels if change == "no pool" else model.hosts).clear()
    assert model.drain("a")


async def test_redundancy_that_does_not_survive_a_host_is_exposed(monkeypatch):
    nodes = map(whole_machine, (1, 2, 3))
    m = ClusterMap.create(bytes(16), list(nodes))
    volumes = []
    for scheme in (Scheme(4, 2), Scheme(4, 1)):
        m, name = m.with_scheme(scheme, force=True), str(scheme)
        volumes.append(VolumeSummary(name, "00", state=CREATED, copies=scheme.m + 1, erasure=name))
    status = {"erasure": scheme_states(m, {})}
    tracker = Mock(update=AsyncMock(), summaries=lambda: volumes)
    monkeypatch.setattr(f"{EXPOSURE}.ask_daemons", AsyncMock(return_value=(m, {}, status)))
    monkeypatch.setattr(f"{EXPOSURE}.best_replicas", Mock())
    monkeypatch.setattr(f"{EXPOSURE}.VolumeTracker", lambda _: tracker)
    assert (await find_exposure(None, flush=False)).volumes == {"4+1"}
    assert not (await find_exposure(None, flush=False)).narrow

    disks = [replace(node, host="a", zone="a", rack="") for node in m.nodes]
    m = ClusterMap.create(bytes(16), disks)
    monkeypatch.setattr(f"{EXPOSURE}.ask_daemons", AsyncMock(return_value=(m, {}, status)))
    assert (await find_exposure(None, flush=False)).narrow
