"""Kubernetes, Compose and systemd files: valid against schemas, and consistent with each other."""

import re
import shutil
import subprocess
from pathlib import Path

import kubernetes_validate
import pytest
import yaml

from dfs.admin.shutdown import MOUNTS_TIMEOUT
from dfs.csi.identity import NAME
from dfs.fuse.ending import FLUSH_TIMEOUT
from dfs.fuse.mount import TIDY_TIMEOUT
from dfs.mountservice.container_main import SUCCESSOR_TIMEOUT

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
BASE = DEPLOY / "k8s" / "base"
KUBERNETES = ["1.29", "1.33"]
MANIFESTS = sorted(
    p
    for p in (DEPLOY / "k8s").rglob("*.yaml")
    if p.name not in ("kustomization.yaml", "cluster.yaml")
    # templates of Helm, see test_chart.py; and a kind that Kubernetes has no schema of
    if p.relative_to(DEPLOY / "k8s").parts[0] not in ("chart", "snapshots")
)
PRIVILEGED = {  # FUSE and bind mounts with Bidirectional propagation need this
    ("mount-default", "mount"),
    ("mounts", "mounts"),
    ("csi-node", "driver"),
}


def documents(path):
    return [d for d in yaml.safe_load_all(path.read_text()) if d]


def host_of(address):
    """The HOST of tcp://HOST:PORT."""
    _scheme, host_and_port = address.split("//")
    host, _port = host_and_port.split(":")
    return host


def everything():
    return [d for p in MANIFESTS for d in documents(p)]


@pytest.mark.full
@pytest.mark.parametrize("version", KUBERNETES)
@pytest.mark.parametrize("path", MANIFESTS, ids=lambda p: p.name)
def test_manifests_fit_the_kubernetes_schemas(path, version):
    for d in documents(path):
        kubernetes_validate.validate(d, version, strict=True)


def test_the_validator_can_fail():
    bad = documents(BASE / "metadata.yaml")[-1]
    bad["spec"]["replicaz"] = 3
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(bad, KUBERNETES[0], strict=True)


def test_kustomization_lists_every_file():
    listed = set(yaml.safe_load((BASE / "kustomization.yaml").read_text())["resources"])
    assert listed == {p.name for p in MANIFESTS if p.parent == BASE}


@pytest.mark.parametrize("role", ["metadata", "chunkserver"])
def test_stateful_sets_match_the_assumptions_of_placement(role):
    by_kind = {d["kind"]: d for d in documents(BASE / f"{role}.yaml")}
    sts, svc = by_kind["StatefulSet"], by_kind["Service"]
    labels = sts["spec"]["template"]["metadata"]["labels"]
    assert svc["spec"]["clusterIP"] == "None"
    assert svc["spec"]["selector"].items() <= labels.items()
    assert sts["spec"]["serviceName"] == svc["metadata"]["name"]
    for who in (sts["spec"]["selector"], by_kind["PodDisruptionBudget"]["spec"]["selector"]):
        assert who["matchLabels"].items() <= labels.items()
    assert by_kind["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1
    anti = sts["spec"]["template"]["spec"]["affinity"]["podAntiAffinity"]
    required = anti["requiredDuringSchedulingIgnoredDuringExecution"]
    assert [a["topologyKey"] for a in required] == ["kubernetes.io/hostname"]
    container = sts["spec"]["template"]["spec"]["containers"][0]
    assert {"startupProbe", "readinessProbe", "livenessProbe"} <= container.keys()
    assert container["ports"][0]["containerPort"] == svc["spec"]["ports"][0]["port"]
    assert sts["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] == "data"
    # The map's addresses are the pods' names in DNS.
    spec = yaml.safe_load((BASE / "cluster.yaml").read_text())["nodes"]
    key = {"metadata": "metadata_addr", "chunkserver": "chunk_addr"}[role]
    want = [
        f"tcp://{role}-{i}.{svc['metadata']['name']}.dfs.svc:{svc['spec']['ports'][0]['port']}"
        for i in range(sts["spec"]["replicas"])
    ]
    assert [n[key] for n in spec if key in n] == want


def pod_specs():
    for d in everything():
        if d["kind"] == "Pod":
            yield d["metadata"]["name"], d["spec"]
        elif d["kind"] == "CronJob":
            yield d["metadata"]["name"], d["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        elif "template" in d.get("spec", {}):
            yield d["metadata"]["name"], d["spec"]["template"]["spec"]


@pytest.mark.parametrize(
    ("name", "spec"), [*pod_specs()], ids=lambda x: x if type(x) is str else ""
)
def test_pods_have_no_more_rights_than_they_need(name, spec):
    assert spec["automountServiceAccountToken"] is False
    if any(c["image"].startswith("dfs:") for c in spec["containers"]):
        assert spec["nodeSelector"] == {"kubernetes.io/os": "linux"}
    for c in [*spec.get("initContainers", []), *spec["containers"]]:
        if c["image"].startswith("dfs:"):
            assert "command" not in c  # it would replace the image's entry point, tini
            assert spec["enableServiceLinks"] is False
        if (name, c["name"]) in PRIVILEGED:
            assert c["securityContext"] == {"privileged": True, "runAsUser": 0}
            continue
        if name != "csi-node":  # where sockets are root's
            assert spec["securityContext"]["runAsNonRoot"] is True
        context = c["securityContext"]
        assert context["allowPrivilegeEscalation"] is False
        assert context["readOnlyRootFilesystem"] is True
        assert context["capabilities"] == {"drop": ["ALL"]}


def test_the_manifests_use_the_name_of_the_driver():
    found = {(d["kind"], d["metadata"]["name"]): d for d in everything()}
    assert ("CSIDriver", NAME) in found
    for name in ("dfs", "dfs-db", "dfs-block"):
        assert found["StorageClass", name]["provisioner"] == NAME
    assert found["StorageClass", "dfs-db"]["mountOptions"] == ["x-dfs.database"]
    (snapshots,) = documents(DEPLOY / "k8s/snapshots/class.yaml")
    assert snapshots["driver"] == NAME
    node = found["DaemonSet", "csi-node"]["spec"]["template"]["spec"]
    where = f"/var/lib/kubelet/plugins/{NAME}"
    assert {v["hostPath"]["path"] for v in node["volumes"] if v["name"] == "plugin"} == {where}
    registrar = next(c for c in node["containers"] if c["name"] == "registrar")
    assert f"--kubelet-registration-path={where}/csi.sock" in registrar["args"]


def test_only_pods_that_need_the_api_have_access_and_controllers_elect_a_leader():
    found = {(d["kind"], d["metadata"]["name"]): d for d in everything()}
    controller = found["Deployment", "csi-controller"]["spec"]
    assert controller["replicas"] == 2
    for container in controller["template"]["spec"]["containers"]:
        calls_api = bool({"--leader-election", "--oversized-claims=warn"} & {*container["args"]})
        assert calls_api == any(m["name"] == "token" for m in container["volumeMounts"])
    (optional,) = found.pop(("Role", "csi-peers"))["rules"]  # of example/several-clusters.yaml
    assert (optional["resourceNames"], optional["verbs"]) == (["dfs-peers"], ["get"])
    for (kind, _), role in found.items():
        if kind not in ("Role", "ClusterRole"):
            continue
        for rule in role["rules"]:
            assert not {"*", "secrets"} & {*rule["resources"], *rule["verbs"]}


def test_an_old_mounts_pod_stops_only_after_the_takeover():
    spec = documents(BASE / "csi-node.yaml")[0]["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    ready_file = container["readinessProbe"]["exec"]["command"][-1]
    assert container["args"][4:7] == ["--container", "--ready-file", ready_file]
    assert spec["updateStrategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}


@pytest.mark.parametrize("role", ["metadata", "chunkserver"])
def test_probes_and_the_network_policy_use_the_metrics_port(role):
    by_kind = {d["kind"]: d for d in documents(BASE / f"{role}.yaml")}
    template = by_kind["StatefulSet"]["spec"]["template"]
    (container,) = template["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    # a daemon that cannot work is not ready; it is restarted only when it does not even answer
    for probe, path in (
        ("startup", "/metrics"),
        ("readiness", "/healthz"),
        ("liveness", "/metrics"),
    ):
        assert container[f"{probe}Probe"]["httpGet"] == {"path": path, "port": "metrics"}
    assert template["metadata"]["annotations"]["prometheus.io/port"] == str(ports["metrics"])
    inside, outside = by_kind["NetworkPolicy"]["spec"]["ingress"]
    assert (inside["from"], inside["ports"]) == ([{"podSelector": {}}], [{"port": "rpc"}])
    assert outside["ports"] == [{"port": "metrics"}]
    assert "namespaceSelector" in outside["from"][0]


def test_the_mount_reaches_pods():
    (daemon_set,) = documents(BASE / "mount.yaml")
    container = daemon_set["spec"]["template"]["spec"]["containers"][0]
    mount = next(m for m in container["volumeMounts"] if m["name"] == "mnt")
    assert mount["mountPropagation"] == "Bidirectional"
    assert container["securityContext"]["privileged"] is True
    pv, pvc, pod = documents(DEPLOY / "k8s" / "example" / "pv.yaml")
    host = next(v for v in daemon_set["spec"]["template"]["spec"]["volumes"] if v["name"] == "mnt")
    # the folder around the mount point: a bind of the mount point itself would outlive the mount
    assert pv["spec"]["hostPath"]["path"] == host["hostPath"]["path"]
    (where,) = pod["spec"]["containers"][0]["volumeMounts"]
    assert where["mountPropagation"] == "HostToContainer"
    assert pod["spec"]["securityContext"]["runAsNonRoot"] is True
    assert pvc["spec"]["volumeName"] == pv["metadata"]["name"]
    assert pvc["spec"]["storageClassName"] == pv["spec"]["storageClassName"]
    claim = pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
    assert claim == pvc["metadata"]["name"]


@pytest.mark.full
@pytest.mark.needs("kubectl")
@pytest.mark.parametrize(
    "secrets", [set(), {"authority.pem", "credential.pem"}], ids=["base", "all"]
)
def test_kustomize_renders(tmp_path, secrets):
    shutil.copytree(BASE.parent, tmp_path / "k8s", ignore=shutil.ignore_patterns("generated"))
    base = tmp_path / "k8s/base"
    (base / "generated").mkdir()
    for name in secrets:  # a cluster without credentials has none of them
        (base / "generated" / name).write_text("key")
    (base / "generated" / "map").write_bytes(b"\xff\x00map")
    (base / "generated" / "cluster.json").write_text("{}")
    done = subprocess.run(
        ["kubectl", "kustomize", base.parent if secrets else base],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    rendered = [d for d in yaml.safe_load_all(done.stdout) if d]
    kinds = [d["kind"] for d in rendered]
    assert kinds.count("StatefulSet") == 2
    config = next(d for d in rendered if d["kind"] == "ConfigMap")
    assert "map" in config["binaryData"]
    assert "cluster.json" in config["data"]
    assert {name for d in rendered if d["kind"] == "Secret" for name in d["data"]} == secrets
    for d in rendered:
        kubernetes_validate.validate(d, KUBERNETES[-1], strict=True)


def test_stop_timeouts_exceed_the_longest_last_commit_of_a_mount():
    # A stopping mount commits while it still serves, cleans up, and commits again.
    last_commit = FLUSH_TIMEOUT + TIDY_TIMEOUT + FLUSH_TIMEOUT
    after_handover = SUCCESSOR_TIMEOUT + last_commit
    needs = {
        "systemd/dfs-mount@.service": last_commit,
        "systemd/dfs-mounts.service": last_commit,
        "k8s/base/mount.yaml": last_commit,
        "k8s/chart/templates/mount-default.yaml": last_commit,
        "k8s/base/csi-node.yaml": after_handover,
        "k8s/chart/templates/mounts.yaml": after_handover,
    }
    setting = re.compile(r"(?m)^ *(?:TimeoutStopSec=|terminationGracePeriodSeconds: )(\d+)\b")
    for name, needed in needs.items():
        (seconds,) = setting.findall((DEPLOY / name).read_text())
        assert int(seconds) > needed, name
    compose = yaml.safe_load((DEPLOY / "docker" / "compose.yaml").read_text())
    assert int(compose["services"]["mount"]["stop_grace_period"].removesuffix("s")) > last_commit
    assert last_commit < MOUNTS_TIMEOUT


def test_compose_names_nodes_and_volumes_consistently():
    compose = yaml.safe_load((DEPLOY / "docker" / "compose.yaml").read_text())
    nodes = yaml.safe_load((DEPLOY / "docker" / "cluster.yaml").read_text())["nodes"]
    for n in nodes:
        for role, key in (("metadata", "metadata_addr"), ("chunkserver", "chunk_addr")):
            service = compose["services"][host_of(n[key])]
            assert service["command"][2] == role
            assert f"{n['name']}:/data" in service["volumes"]
            assert f"/data/{role}" in service["command"]
    used = {
        v.split(":")[0]
        for s in compose["services"].values()
        for v in s.get("volumes", [])
        if isinstance(v, str) and not v.startswith(".")
    }
    assert used == set(compose["volumes"])


def test_compose_keeps_scratch_files_out_of_memory():
    services = yaml.safe_load((DEPLOY / "docker" / "compose.yaml").read_text())["services"]
    for name in services.keys() - {"init", "bootstrap", "wait-for-mounts"}:
        place = services[name]["environment"].get("SQLITE_TMPDIR", "/var/tmp")
        assert any(str(v).endswith(f":{place}") for v in services[name]["volumes"]), name


def test_the_host_resolves_every_compose_daemon_to_its_fixed_address():
    docker = DEPLOY / "docker"
    services = yaml.safe_load((docker / "compose.plugin.yaml").read_text())["services"]
    fixed = {s["networks"]["storage"]["ipv4_address"]: name for name, s in services.items()}
    assert dict(map(str.split, (docker / "hosts").read_text().splitlines()[1:])) == fixed
    nodes = yaml.safe_load((docker / "cluster.yaml").read_text())["nodes"]
    addresses = [node[key] for node in nodes for key in ("metadata_addr", "chunk_addr")]
    assert {host_of(address) for address in addresses} == set(fixed.values())


@pytest.mark.parametrize("name", ["postgres.yaml", "active-active/pair.yaml"])
def test_an_example_database_requests_cpu_time_and_memory(name):
    example = documents(DEPLOY / "k8s" / "example" / name)
    (database,) = (each for each in example if each["kind"] == "StatefulSet")
    for container in database["spec"]["template"]["spec"]["containers"]:
        assert container["resources"]["requests"].keys() == {"cpu", "memory"}
