"""The setup controller against a model of Kubernetes, with crashes and concurrent controllers."""

import contextlib
import copy
import json
from base64 import b64encode
from random import Random
from unittest.mock import Mock

import pytest

from dfs.auth.authority import CertificateAuthority
from dfs.cluster.map import ROLES, ClusterMap
from dfs.csi.identity import NAME
from dfs.errors import ConfigError, Unreachable
from dfs.kubernetes.api import WriteConflict, collection
from dfs.kubernetes.classes import CLASSES, DEFAULT
from dfs.kubernetes.controller import FAILOVER, PORTS, STATE, SetupController, SetupOptions
from dfs.kubernetes.daemons import GROW_AFTER, VOLUMES, WANTED
from dfs.kubernetes.identity import IdentityStore
from dfs.kubernetes.nodes import HOSTNAME, KubernetesNode
from tests.support.services.kubernetes_api import MemoryApi, merge
from tests.support.services.kubernetes_objects import persistent_volume

SETS, CLAIMS, PODS, SECRETS, CONFIGMAPS = (
    collection("dfs", kind)
    for kind in ("statefulsets", "persistentvolumeclaims", "pods", "secrets", "configmaps")
)
IDENTITY = (f"{SECRETS}/dfs-authority", f"{SECRETS}/dfs-credential", f"{CONFIGMAPS}/dfs-cluster")


def node(name, zone="", ready="True", **spec):
    return {
        "metadata": {"name": name, "labels": {HOSTNAME: f"host-{name}", "zone": zone}},
        "spec": spec,
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    }


def pinned_to(volume):
    (term,) = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
    return term["matchExpressions"][0]["values"][0].removeprefix("host-")


class KubernetesModel(MemoryApi):
    """Adds the StatefulSet controller, the volume binder and the scheduler to the API."""

    def __init__(self, storage_class=None, **zones):
        super().__init__()
        self.now = 86400
        self.storage_class, self.bootstrapped = storage_class, []
        self.add_nodes(**zones)
        self.install()

    def add_nodes(self, **zones):
        for name, zone in zones.items():
            self.create("/api/v1/nodes", node(name, zone))

    def time_ns(self):
        return self.now * 10**9

    def install(self):
        for name in PORTS:
            metadata = {"name": name, "annotations": {WANTED: "3", GROW_AFTER: "30"}}
            spec = {"replicas": 1, "template": {"spec": {}}}
            self.create(SETS, {"metadata": metadata, "spec": spec})

    def delete(self, *prefixes):
        return {p: self.objects.pop(p) for p in list(self.objects) if p.startswith(prefixes)}

    def step(self):
        for name in PORTS:
            for ordinal in range(self.objects[f"{SETS}/{name}"]["spec"]["replicas"]):
                self._schedule(name, ordinal)

    def _schedule(self, group, ordinal):
        pod, labels = f"{group}-{ordinal}", {"app.kubernetes.io/name": group}
        request = {"accessModes": [], "resources": {"requests": {}}}
        request["storageClassName"] = self.storage_class
        for path, name, spec in ((CLAIMS, f"data-{pod}", request), (PODS, pod, {})):
            if f"{path}/{name}" not in self.objects:
                self.create(path, {"metadata": {"name": name, "labels": labels}, "spec": spec})
        claim, spec = self.objects[f"{CLAIMS}/data-{pod}"], self.objects[f"{PODS}/{pod}"]["spec"]
        volume = self.objects.get(f"{VOLUMES}/dfs.data-{pod}")
        if self.storage_class:
            spec["nodeName"] = self.items("/api/v1/nodes")[~ordinal]["metadata"]["name"]
        elif volume and volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]:
            claim["spec"]["volumeName"] = volume["metadata"]["name"]
            spec["nodeName"] = pinned_to(volume)

    def controller(self, api=None, **options):
        options = SetupOptions("dfs", "zone", "/var/lib/dfs", **options)
        return SetupController(api or self, options, self.bootstrapped.append, clock=self)

    def settle(self, **options):
        for _ in range(5):
            self.step()
            progress = self.controller(**options).reconcile()
        return progress

    def hosts(self, group="metadata"):
        pods = self.items(PODS, f"app.kubernetes.io/name={group}")
        return [pod["spec"].get("nodeName") for pod in pods]

    def first_map(self):
        return ClusterMap.decode(self.bootstrapped[0]["map"])


def test_three_zones_are_used_and_a_further_pass_writes_nothing():
    model = KubernetesModel(a="x", b="x", c="y", d="z")
    assert model.settle(cluster_domain="seoul.example") == (True, [])
    first = model.first_map()
    assert [n.host + n.zone for n in first.nodes] == ["ax", "cy", "dz"] * 2
    assert [first.copies(role) for role in ROLES] == [3, 3]
    assert first.nodes[0].metadata_addr == "tcp://metadata-0.metadata.dfs.svc.seoul.example:7401"
    before = copy.deepcopy(model.objects)
    model.settle()
    assert (model.objects, len(model.bootstrapped)) == (before, 1)


@pytest.mark.parametrize("before", ["nothing", "0.4", "0.2"])
def test_failover_is_on_only_in_a_new_installation(before):
    model = KubernetesModel(a="x")
    if before == "0.4":
        model.create(CONFIGMAPS, {"metadata": {"name": STATE}, "data": {"a": "x"}})
    elif before == "0.2":
        model.create(VOLUMES, persistent_volume("v", "data"))
    model.settle()
    model.add_nodes(b="y")
    model.create(VOLUMES, persistent_volume("later", "later"))
    model.settle()
    state = model.get(f"{CONFIGMAPS}/{STATE}")["data"]
    assert state.get(FAILOVER) == ("true" if before == "nothing" else None)


def test_with_a_storage_class_the_scheduler_chooses_the_nodes():
    model = KubernetesModel("fast", a="", b="", c="", d="")
    assert model.settle().ready
    assert [n.zone for n in model.first_map().nodes] == list("dcbdcb")
    assert not model.items(VOLUMES)


def test_one_node_warns_and_grows_when_there_are_three():
    model = KubernetesModel(m="x")
    ready, warnings = model.settle()
    assert ready
    assert "NO FAULT TOLERANCE" in warnings[0]
    assert model.first_map().n == 3
    assert len(json.loads(model.bootstrapped[0]["cluster.json"])["seeds"]) == 3
    model.add_nodes(a="y")
    model.settle()
    assert model.hosts() == ["m"]
    model.add_nodes(b="z")
    assert model.settle() == (True, [])
    assert model.hosts() == model.hosts("chunkserver") == ["m", "a", "b"]
    assert model.get(f"{CONFIGMAPS}/dfs-setup")["data"]["b"] == "z"


def test_a_dead_node_keeps_its_pod_and_does_not_prevent_scaling():
    model = KubernetesModel(a="", b="", c="")
    model.settle()
    model.objects["/api/v1/nodes/a"] = node("a", ready="Unknown")
    model.add_nodes(d="")
    model.objects[f"{SETS}/metadata"]["metadata"]["annotations"][WANTED] = "5"
    model.settle()
    assert model.hosts() == ["a", "b", "c", "d"]


def test_a_stateful_set_with_fixed_replicas_is_not_scaled():
    model = KubernetesModel(a="", b="", c="")
    del model.objects[f"{SETS}/metadata"]["metadata"]["annotations"]
    model.settle()
    assert model.hosts() == ["a"]


def test_no_identity_is_created_while_a_pod_has_no_node():
    model = KubernetesModel(a="")
    model.objects[f"{SETS}/metadata"]["spec"]["replicas"] = 3
    ready, warnings = model.settle()
    assert not ready
    assert "no node is free for data-metadata-1" in warnings[0]
    assert not any(map(model.get, IDENTITY))


@pytest.mark.parametrize("deleted", [(SETS, PODS), (SETS, PODS, CLAIMS)])
def test_after_a_reinstallation_pods_return_to_their_data_even_if_a_node_is_gone(deleted):
    model = KubernetesModel(b="", c="", d="")
    model.settle()
    identity = list(map(model.get, IDENTITY))
    model.delete(*deleted, "/api/v1/nodes/b", "/api/v1/nodes/c")
    model.add_nodes(a="")
    model.install()
    assert model.settle().ready
    assert model.hosts() == ["b", "c", "d"]
    assert (list(map(model.get, IDENTITY)), len(model.bootstrapped)) == (identity, 1)


@pytest.mark.full
@pytest.mark.parametrize(
    "lost", [*((path,) for path in IDENTITY), IDENTITY, (SECRETS, CONFIGMAPS, CLAIMS, PODS)]
)
def test_a_lost_identity_must_be_restored(lost):
    model = KubernetesModel(a="")
    model.settle()
    backup = {path: model.get(path) for path in IDENTITY}
    gone = model.delete(*lost).keys() & backup.keys()
    for _ in range(2):
        with pytest.raises(ConfigError, match="Restoring the identity"):
            model.settle()
    assert not gone & model.objects.keys()
    model.objects |= backup
    assert model.settle().ready


@pytest.mark.full
def test_an_existing_secret_must_be_complete_and_match_the_data():
    source, new, used = (KubernetesModel(a="") for _ in range(3))
    source.settle()
    used.settle()
    data = {name: b64encode(content).decode() for name, content in source.bootstrapped[0].items()}
    for model, content, message in (
        (new, None, "has no secrets/own"),
        (new, {"data": data | {"authority.pem": ""}}, "lacks authority"),
        (new, {"data": data | {"map": "AAAA"}}, "is damaged"),
        (used, {"data": data}, "the data belongs to cluster"),
    ):
        model.objects[f"{SECRETS}/own"] = content
        with pytest.raises(ConfigError, match=message):
            model.settle(existing_secret="own")
    new.objects[f"{SECRETS}/own"] = {"data": data}
    assert new.settle(existing_secret="own").ready
    assert new.bootstrapped == source.bootstrapped
    assert not any(map(new.get, IDENTITY))


class FaultyApi:
    """Around each request, the controller may crash, and Kubernetes or a rival may act."""

    def __init__(self, model, random, rivals=1):
        self.model, self.random, self.rivals = model, random, rivals

    def attempt(self):
        with contextlib.suppress(Unreachable, WriteConflict):
            self.model.controller(self).reconcile()

    def disturb(self, chance):
        if self.random.random() < chance:
            self.model.step()
        if self.random.random() < chance / 4:  # the new node would be chosen first
            self.model.add_nodes(**{f"n{999 - len(self.model.objects)}": ""})
        while self.rivals and self.random.random() < 2 * chance:
            FaultyApi(self.model, self.random, self.rivals - 1).attempt()
        if self.random.random() < chance / 2:
            raise Unreachable("crashed")

    def __getattr__(self, verb):
        def request(*arguments):
            chance = 0.25 if verb in ("create", "patch") else 0.01
            self.disturb(chance)
            reply = getattr(self.model, verb)(*arguments)
            self.disturb(chance)
            return reply

        return request


def check_faulty_run(seed):
    model, random = KubernetesModel(**dict.fromkeys("xyz"[: 1 + seed % 3], "")), Random(seed)
    while not model.bootstrapped:
        FaultyApi(model, random).attempt()
    assert model.settle().ready
    files, first = IdentityStore(model, "dfs").load(), model.first_map()
    assert all(seen == files for seen in model.bootstrapped), "mixed identities"
    certificate = CertificateAuthority(files["authority.pem"]).certificate
    assert certificate in files["credential.pem"], "mixed identities"
    assert json.loads(files["cluster.json"])["cluster_id"] == first.cluster_id.hex()
    assert all(model.get(f"{PODS}/{n.name}")["spec"]["nodeName"] == n.host for n in first.nodes)
    for hosts in map(model.hosts, PORTS):
        assert len(set(hosts) - {None}) == len(hosts) in (1, 3)


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.full)])
def test_crashes_and_races_leave_one_identity_and_one_daemon_of_a_role_per_node(seeds):
    for seed in seeds:
        check_faulty_run(seed)


@pytest.mark.full
def test_the_races_expose_a_controller_that_overwrites(monkeypatch):
    def overwrite(self, path, resource):
        if path == SECRETS:
            self.delete(f"{path}/{resource['metadata']['name']}")
        MemoryApi.create(self, path, resource)

    monkeypatch.setattr(KubernetesModel, "create", overwrite)
    with pytest.raises((AssertionError, ConfigError), match=r"mixed identities|belongs to"):
        list(map(check_faulty_run, range(30)))


def test_the_pod_is_ready_only_after_the_bootstrap_and_logs_a_problem_once(tmp_path, caplog):
    model, ready, attempts = KubernetesModel(a=""), tmp_path / "ready", []

    def bootstrap(_identity):
        attempts.append(ready.exists())
        if len(attempts) < 3:
            raise Unreachable("no answer")

    def sleep(_seconds):
        model.step()
        if ready.exists():
            raise SystemExit

    with pytest.raises(SystemExit):
        SetupController(model, SetupOptions("dfs", "zone", "/d"), bootstrap).run(ready, sleep)
    assert attempts == [False] * 3
    assert caplog.messages.count("waiting for the metadata pods: no answer") == 1


TAINT = {"key": "disk", "value": "ssd", "effect": "NoSchedule"}


@pytest.mark.parametrize(
    ("fields", "pod", "admitted"),
    [
        ({"ready": "Unknown"}, {}, False),
        ({"unschedulable": True}, {}, False),
        ({"zone": "x"}, {"nodeSelector": {"zone": "x"}}, True),
        ({"zone": "x"}, {"nodeSelector": {"zone": "y"}}, False),
        ({"taints": [TAINT]}, {}, False),
        ({"taints": [TAINT | {"effect": "PreferNoSchedule"}]}, {}, True),
        ({"taints": [TAINT]}, {"tolerations": [TAINT]}, True),
        ({"taints": [TAINT]}, {"tolerations": [{"operator": "Exists"}]}, True),
        *(({"taints": [TAINT]}, {"tolerations": [TAINT | {k: "other"}]}, False) for k in TAINT),
    ],
)
def test_which_nodes_admit_a_pod(fields, pod, admitted):
    assert KubernetesNode.parse(node("a", **fields), "zone").admits(pod) == admitted


def tainted(key, effect="NoSchedule"):
    return {"spec": {"taints": [{"key": key, "effect": effect}]}}


def change_pods(model, **spec):
    for role in PORTS:
        model.objects[f"{SETS}/{role}"]["spec"]["template"]["spec"] |= spec


def add_default_class(model, name, provisioner, created):
    metadata = {"name": name, "annotations": {DEFAULT: "true"}, "creationTimestamp": created}
    model.create(CLASSES, {"metadata": metadata, "provisioner": provisioner})
    model.storage_class = name


SPOT = {"karpenter.sh/capacity-type": "spot"}
NEW = {"metadata": {"creationTimestamp": "1970-01-02T00:00:00Z"}}
UNNEEDED = tainted("DeletionCandidateOfClusterAutoscaler", "PreferNoSchedule")


@pytest.mark.full
@pytest.mark.parametrize(
    "unfit",
    [
        NEW,
        UNNEEDED,
        {"metadata": {"labels": SPOT}},
        {"metadata": {"deletionTimestamp": "1970-01-02T00:00:00Z"}},
        {"status": {"allocatable": {"memory": "1048575Ki"}}},
        {"status": {"allocatable": {"cpu": "499m"}}},
        tainted("ToBeDeletedByClusterAutoscaler"),
        tainted("karpenter.sh/disrupted"),
        tainted("node.kubernetes.io/disk-pressure"),
    ],
)
def test_an_unfit_node_causes_no_growth_and_gets_no_directory(unfit):
    model = KubernetesModel(a="")
    resources = {"requests": {"memory": "512Mi"}, "limits": {"memory": "2Gi", "cpu": "250m"}}
    change_pods(model, tolerations=[{"operator": "Exists"}], containers=[{"resources": resources}])
    model.settle()
    model.add_nodes(b="", c="")
    merge(model.objects["/api/v1/nodes/b"], unfit)
    model.objects["/api/v1/nodes/c"]["status"]["allocatable"] = {"memory": "1Gi", "cpu": "1e3"}
    model.settle()
    assert model.hosts() == ["a"]
    model.add_nodes(d="")
    model.settle()
    assert model.hosts() == model.hosts("chunkserver") == ["a", "c", "d"]


@pytest.mark.parametrize("in_use", [False, True])
def test_only_a_cluster_in_use_waits_for_new_nodes_to_age(in_use):
    model = KubernetesModel(a="")
    if in_use:
        model.settle()
    model.add_nodes(b="", c="")
    merge(model.objects["/api/v1/nodes/b"], NEW)
    model.now += 1799
    assert ("growAfterMinutes" in str(model.settle().warnings)) == in_use
    assert len(model.hosts()) == (1 if in_use else 3)
    model.now += 1
    assert model.settle() == (True, [])


def test_a_replacement_does_not_wait_for_its_node_to_age():
    model = KubernetesModel(a="", b="", c="")
    model.settle()
    model.add_nodes(d="")
    merge(model.objects["/api/v1/nodes/d"], NEW | UNNEEDED)
    model.delete("/api/v1/nodes/c", *(p for p in model.objects if p.endswith("metadata-2")))
    model.settle()
    assert model.hosts() == ["a", "b", "d"]


@pytest.mark.parametrize("selected", [False, True])
def test_spot_nodes_are_used_if_selected_or_with_a_storage_class(selected):
    model = KubernetesModel(a="", b="", c="")
    for name in "abc":
        model.objects[f"/api/v1/nodes/{name}"]["metadata"]["labels"] |= SPOT
    assert "a is a spot node" in model.settle().warnings[0]
    if selected:
        change_pods(model, nodeSelector=SPOT)
    else:
        add_default_class(model, "network", "other", "2025")
        model.delete(CLAIMS)
    assert model.settle() == (True, [])


@pytest.mark.parametrize("remedy", ["newer default", "claim template"])
def test_no_pod_is_added_while_its_claim_would_be_a_dfs_volume(remedy):
    model = KubernetesModel(a="")
    model.settle()
    add_default_class(model, "dfs", NAME, "2025")
    model.add_nodes(b="", c="")
    assert "own class dfs" in model.settle().warnings[0]
    assert len(model.items(CLAIMS)) == 2
    if remedy == "newer default":
        add_default_class(model, "ssd", "other", "2026")
    else:
        model.storage_class, template = "ssd", {"spec": {"storageClassName": "ssd"}}
        for role in PORTS:
            model.objects[f"{SETS}/{role}"]["spec"]["volumeClaimTemplates"] = [template]
    assert model.settle() == (True, [])
    model.objects[f"{CLAIMS}/data-metadata-1"]["spec"]["storageClassName"] = "dfs"
    assert "data-metadata-1 is a dfs volume" in model.settle().warnings[0]


def test_disk_pressure_beside_a_host_directory_is_reported():
    model = KubernetesModel(a="", b="", c="")
    model.settle()
    merge(model.objects["/api/v1/nodes/b"], tainted("node.kubernetes.io/disk-pressure"))
    assert "kubelet's disk on b" in model.settle().warnings[0]


def test_further_disks_count_as_host_directories_in_a_drain(monkeypatch):
    budgets = Mock(return_value=Mock(update=lambda _: []))
    monkeypatch.setattr("dfs.kubernetes.controller.DisruptionBudgets", budgets)
    model = KubernetesModel("local", a="x")
    model.settle()
    assert budgets.call_args.args[-1] == set()
    model.objects[f"{SETS}/chunkserver"]["spec"]["template"]["spec"]["volumes"] = [{"hostPath": {}}]
    model.settle()
    assert budgets.call_args.args[-1] == {"host-a"}


def test_zones_that_differ_only_in_case_get_a_warning():
    ready, (warning,) = KubernetesModel(a="North", b="north", c="south").settle()
    assert ready
    assert warning.startswith("the zones 'North' and 'north' differ only in case")
