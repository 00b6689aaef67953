"""The Helm chart, rendered by Helm: new installations, every value, and upgrades.

`render` returns the objects by "Kind/name". The keys of `PORTS` are the two daemon roles. The
commits 7bc1a43, c120a5b, 289427f, 7cfa7bd, 0f38d05 and fe8673c are the releases 0.2 to 0.7. Copying an old
`values.yaml` into the new chart imitates `helm upgrade --reuse-values`.
"""

import json
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import ANY

import kubernetes_validate
import pytest
import yaml

from dfs.cli.keys import serve_cmd
from dfs.cli.servers import s3_cmd
from dfs.cli.servers.csi_cmd import csi
from dfs.cli.servers.kubernetes_failover_cmd import kubernetes_failover
from dfs.cli.servers.kubernetes_setup_cmd import kubernetes_setup
from dfs.csi.requests import DATABASE
from dfs.daemon.datadir import MARKER
from dfs.kubernetes.budgets import SERVICES
from dfs.kubernetes.controller import FAILOVER, IN_USE, PORTS, SetupOptions
from dfs.kubernetes.daemons import GROW_AFTER, WANTED
from tests.support.plugins.needs import require
from tests.support.services.kubernetes_api import TOKEN, MemoryApi, serving

K8S = Path(__file__).resolve().parents[3] / "deploy/k8s"
CHART = K8S / "chart"
OPTIONAL = ("backup", "dashboard", "s3", "kv", "mountDefault", "serviceMonitor", "prometheusRule")
EVERYTHING = {name: {"enabled": True} for name in OPTIONAL} | {"snapshots": True}
LINUX = {"kubernetes.io/os": "linux"}
COMPONENTS = (
    *PORTS,
    "setup",
    "failover",
    "csiController",
    "csiNode",
    "mounts",
    "mountDefault",
    "backup",
    "dashboard",
    "s3",
    "kv",
)
DISKS = {"chunkserver": {"disks": [{"path": "/a"}, {"path": "/b", "allowDirectory": True}]}}
FEW_FILES = {"name": "few", "parameters": {"files": 10**6}}
KINDS = {
    "v1": "Namespace Node ConfigMap Secret Service ServiceAccount ResourceQuota Pod",
    "apps/v1": "StatefulSet DaemonSet Deployment",
    "policy/v1": "PodDisruptionBudget",
    "networking.k8s.io/v1": "NetworkPolicy",
    "rbac.authorization.k8s.io/v1": "Role RoleBinding ClusterRole ClusterRoleBinding",
    "storage.k8s.io/v1": "CSIDriver StorageClass",
    "snapshot.storage.k8s.io/v1": "VolumeSnapshotClass",
}


def by_name(text):
    documents = filter(None, yaml.load_all(text, yaml.CSafeLoader))
    return {f"{d['kind']}/{d['metadata']['name']}": d for d in documents}


def render(values=None, *options, chart=CHART, **environment):
    require("helm")
    done = subprocess.run(
        ["helm", "template", "dfs", chart, "--namespace=default", "--values=-", *options],
        input=json.dumps(values or {}),
        env={"PATH": os.environ["PATH"], "KUBECONFIG": os.devnull, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise ValueError(done.stderr)
    return by_name(done.stdout)


def render_over(installed, folder, values=None, chart=CHART):
    """Render for a cluster in which the release has installed these objects."""
    api = MemoryApi()
    groups = [
        {"name": v.removesuffix("/v1"), "versions": [{"groupVersion": v, "version": "v1"}]}
        for v in KINDS
        if v != "v1"
    ]
    api.objects = {"/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
    api.objects["/version"] = {"major": "1", "minor": "33", "gitVersion": "v1.33.0"}
    api.objects["/api/v1/nodes"] = {"apiVersion": "v1", "kind": "NodeList", "items": []}
    owner = {"meta.helm.sh/release-name": "dfs", "meta.helm.sh/release-namespace": "default"}
    for version, kinds in KINDS.items():
        root = "/api/v1" if version == "v1" else f"/apis/{version}"
        api.objects[root] = {"groupVersion": version, "resources": []}
        for kind in kinds.split():
            plural, namespaced = f"{kind.lower()}s", kind not in ("Namespace", "Node")
            resource = {"name": plural, "kind": kind, "namespaced": namespaced}
            api.objects[root]["resources"].append(resource)
            for found in (d for d in installed.values() if d["kind"] == kind):
                marks = {"annotations": found["metadata"].get("annotations", {}) | owner}
                marks["labels"] = {"app.kubernetes.io/managed-by": "Helm"}
                path = f"{root}{'/namespaces/dfs' * namespaced}/{plural}"
                api.create(path, found | {"metadata": found["metadata"] | marks})
    with serving(api, folder) as port:
        server = f"--kube-apiserver=https://127.0.0.1:{port}", f"--kube-ca-file={folder}/ca.crt"
        options = "--dry-run=server", "--disable-openapi-validation", f"--kube-token={TOKEN}"
        return render(values, *options, *server, chart=chart, HOME=folder)


def released_chart(commit, folder):
    command = ["git", "archive", "--prefix=old/", f"{commit}:deploy/k8s/chart"]
    archive = subprocess.check_output(command, cwd=K8S.parents[1])
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder / "old"


def pods(objects):
    templates = {name: d.get("spec", {}).get("template") for name, d in objects.items()}
    return {name: template["spec"] for name, template in templates.items() if template}


def test_the_copies_in_the_chart_are_current():
    for name, text in runpy.run_path(str(K8S / "chart.py"))["make"]().items():
        assert (CHART / name).read_text() == text, "run: python deploy/k8s/chart.py"


@pytest.mark.full
def test_a_new_installation_is_deterministic_and_has_no_secret_or_job(tmp_path):
    objects = render()
    assert objects == render() == render_over({}, tmp_path) == render_over(objects, tmp_path)
    assert not {d["kind"] for d in objects.values()} & {"Secret", "ConfigMap", "Job"}
    assert not {"Deployment/s3", "Deployment/kv"} & objects.keys()
    assert "DaemonSet/mount-default" not in objects
    assert objects["Namespace/dfs"]["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"
    for role in PORTS:
        assert "replicas" not in objects[f"StatefulSet/{role}"]["spec"]
        assert objects[f"StatefulSet/{role}"]["metadata"]["annotations"][WANTED] == "3"
        assert objects[f"StatefulSet/{role}"]["metadata"]["annotations"][GROW_AFTER] == "30"


@pytest.mark.full
@pytest.mark.parametrize("version", ["1.29", "1.33"])
def test_the_objects_fit_the_kubernetes_schemas(version):
    for found in render(EVERYTHING).values():
        if not found["apiVersion"].startswith(("monitoring.", "snapshot.")):
            kubernetes_validate.validate(found, version, strict=True)


def test_the_chart_runs_the_same_containers_as_the_manifests():
    chart = render(EVERYTHING)
    files = (*PORTS, "csi-node", "csi-controller", "mount", "backup", "failover")
    base = by_name("\n---\n".join((K8S / f"base/{name}.yaml").read_text() for name in files))
    for name, pod in pods(base).items():
        assert chart[name]["spec"].get("updateStrategy") == base[name]["spec"].get("updateStrategy")
        ours = pods(chart)[name]
        for field in pod.keys() - {"containers", "initContainers", "volumes"}:
            assert ours[field] == pod[field], name
        assert all(volume in ours["volumes"] for volume in pod["volumes"] if "hostPath" in volume)
        for expected, container in zip(pod["containers"], ours["containers"], strict=False):
            variables = container.pop("env", [])
            assert all(variable in variables for variable in expected.pop("env", [])), name
            expected["args"] = [a for a in expected["args"] if a != "--insecure-listen-any"]
            assert container == expected, name


def test_the_mounts_can_reach_the_socket_of_each_disk():
    def variables(container):
        return {variable["name"]: variable.get("value") for variable in container["env"]}

    values = {"kubeletDir": "/k/", "chunkserver": {"disks": [{"path": "/mnt/a"}]}}
    found = pods(render(values))
    pod = found["StatefulSet/chunkserver"]
    assert {"name": "tmp", "emptyDir": {}} in pod["volumes"]
    assert len(pod["containers"]) == 2
    for container in pod["containers"]:
        env = variables(container)
        assert {"name": "tmp", "mountPath": env["DFS_READ_SOCKET_DIR"]} in container["volumeMounts"]
        on_host = "/k/pods/$(POD_UID)/volumes/kubernetes.io~empty-dir/tmp"
        assert env["DFS_READ_SOCKET_HOST_DIR"] == on_host
        # Kubernetes expands only the variables that come earlier.
        assert [*env].index("POD_UID") < [*env].index("DFS_READ_SOCKET_HOST_DIR")
    (mounts,) = found["DaemonSet/mounts"]["containers"]
    assert "/k" in [mount["mountPath"] for mount in mounts["volumeMounts"]]
    assert "DFS_READ_SOCKET" not in str(render(values | {"localReads": False}))


def test_no_liveness_probe_kills_a_container_that_starts_slowly():
    for name, pod in pods(render(EVERYTHING)).items():
        for container in pod["containers"]:
            if "livenessProbe" in container:
                probe = container["startupProbe"]
                assert probe["periodSeconds"] * probe["failureThreshold"] >= 600, name


def test_no_pod_takes_a_secret_or_config_map_in_a_way_that_kubelet_never_updates():
    for file in (*K8S.glob("base/*.yaml"), *K8S.glob("chart/templates/*.*")):
        for field in ("envFrom", "secretKeyRef", "configMapKeyRef", "subPath"):
            assert field not in file.read_text(), file


def test_the_values_reach_every_pod():
    placement = {
        "nodeSelector": {"a": "1"},
        "tolerations": [{"key": "b"}],
        "priorityClassName": "c",
    }
    settings = placement | {"resources": {"limits": None}, "env": [{"name": "D", "value": "e"}]}
    sidecars = ("provisioner", "resizer", "snapshotter", "registrar", "livenessProbe")
    objects = render(
        EVERYTHING
        | {name: EVERYTHING.get(name, {}) | settings for name in COMPONENTS}
        | {"image": "own/dfs", "sidecars": {name: f"own/{name}" for name in sidecars}}
        | {"imagePullSecrets": [{"name": "f"}], "imagePullPolicy": "Never", "kubeletDir": "/k/"}
        | {"namespace": "123", "existingSecret": "own", "clusterDomain": "seoul.example"}
    )
    assert {d["metadata"].get("namespace") for d in objects.values()} == {None, "123"}
    assert len(pods(objects)) == len(COMPONENTS)
    for pod in pods(objects).values():
        added = {"nodeSelector": {"a": "1"} | LINUX, "imagePullSecrets": [{"name": "f"}]}
        assert pod == pod | placement | added
        assert not pod["containers"][0]["resources"].get("limits")
        assert settings["env"][0] in pod["containers"][0]["env"]
        for container in pod["containers"] + pod.get("initContainers", []):
            assert (container["image"][:4], container["imagePullPolicy"]) == ("own/", "Never")
        for default in ("/var/lib/kubelet", "/k//", "dfs-cluster", "dfs-credential"):
            assert default not in json.dumps(pod)
    arguments = pods(objects)["Deployment/setup"]["containers"][0]["args"][2:]
    options = kubernetes_setup.make_context("setup", arguments).params
    del options["ready_file"]
    for role in PORTS:
        join = f"--join={SetupOptions(**options).address(role, '$(POD_NAME)')}"
        assert join in pods(objects)[f"StatefulSet/{role}"]["initContainers"][-1]["args"]
    alerts = yaml.safe_load((K8S.parent / "monitoring/alerts.yaml").read_text())
    assert objects["PrometheusRule/dfs"]["spec"] == alerts


def test_null_removes_a_default_and_the_driver_follows_the_mounts():
    mounts = {"tolerations": None, "nodeSelector": {"a": "b"}, "env": [{"name": "N", "value": 5}]}
    objects = render({"storageClasses": None, "mounts": mounts})
    assert "StorageClass/dfs" not in objects
    assert all(
        t["key"].endswith("-pressure") for t in pods(objects)["DaemonSet/mounts"]["tolerations"]
    )
    assert {"name": "N", "value": "5"} in pods(objects)["DaemonSet/mounts"]["containers"][0]["env"]
    assert pods(objects)["DaemonSet/csi-node"]["nodeSelector"] == {"a": "b"} | LINUX


@pytest.mark.parametrize("tls", ["", "certificate"])
@pytest.mark.parametrize("clients", [[], ["apps"]])
@pytest.mark.parametrize("name", ["s3", "kv"])
def test_a_gateway_is_open_to_all_clients_only_with_tls(name, tls, clients):
    values = {"tlsSecret": tls, "clientNamespaces": clients, "extraArgs": ["--max-requests=7"]}
    values |= {"keySecret": "vault"} if name == "s3" else {}
    objects = render({name: values | {"enabled": True}})
    serve = (s3_cmd if name == "s3" else serve_cmd).serve
    assert name in SERVICES
    _metrics, *rules = objects[f"NetworkPolicy/{name}"]["spec"]["ingress"]
    if clients:
        assert rules[0]["from"][0]["namespaceSelector"]["matchExpressions"][0]["values"] == clients
    else:
        assert rules == ([{"ports": [{"port": name}]}] if tls else [])
    pod = pods(objects)[f"Deployment/{name}"]
    (container,) = pod["containers"]
    flags = dict(argument.partition("=")[::2] for argument in container["args"][3:])
    assert flags.keys() <= {flag for option in serve.params for flag in option.opts}
    assert ("--behind-proxy" in flags, flags["--max-requests"]) == (not tls, "7")
    assert container["args"][:3] == ["dfs", name, "serve"]
    assert flags["--listen"] == f"*:{container['ports'][0]['containerPort']}"
    assert container["readinessProbe"]["httpGet"]["scheme"] == ("HTTPS" if tls else "HTTP")
    secrets = {v["name"]: v.get("secret", {}).get("secretName") for v in pod["volumes"]}
    mounted = {m["mountPath"]: secrets[m["name"]] for m in container["volumeMounts"]}
    assert mounted.get(os.path.dirname(flags.get("--tls-key", "")), "") == tls
    if name == "s3":
        assert mounted[os.path.dirname(container["env"][-1]["value"])] == "vault"


def test_the_values_of_the_s3_gateway_become_its_options():
    values = {"workers": 2, "cacheSize": "1GiB", "owner": "1:2", "umask": "002", "accessLog": True}
    values |= {"enabled": True, "domains": ["a.example", "b.example"], "corsOrigins": ["*"]}
    (container,) = pods(render({"s3": values}))["Deployment/s3"]["containers"]
    options = s3_cmd.serve.make_context("serve", container["args"][3:]).params
    expected = {"workers": 2, "cache_size": "1GiB", "owner": "1:2", "umask": "002"}
    expected |= {"domains": ("a.example", "b.example"), "origins": ("*",)}
    assert options.items() >= expected.items()
    assert str(options["access_log"]) == "-"


def test_storage_classes_need_no_root_and_no_right_to_create_volumes():
    own = {"name": "own", "default": True, "parameters": {"files": 10**7, "compress": False}}
    objects = render({role: {"storageClass": "ssd"} for role in PORTS} | {"storageClasses": [own]})
    assert objects["StorageClass/own"]["parameters"] == {"files": "10000000", "compress": "false"}
    assert all(rule["verbs"] == ["list"] for rule in objects["ClusterRole/dfs-setup"]["rules"])
    assert len(pods(objects)["StatefulSet/metadata"]["initContainers"]) == 1


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"imag": "dfs"}, "imag"),
        ({"metadata": {"replica": 3}}, "replica"),
        ({"backup": {"interval": "5m"}}, "interval"),
        ({"growAfterMinutes": -1}, "growAfterMinutes"),
        ({"seLinuxOptions": {"typ": "spc_t"}}, "typ"),
        ({"externalCluster": "a", "existingSecret": "b"}, "only one of them"),
        ({"externalCluster": "a", "dashboard": {"enabled": True}}, "dashboard"),
        ({"volumeAttributesClasses": {"classes": [FEW_FILES]}}, "enabled=true"),
        ({"storageClasses": [{"name": "a", "secret": {"name": "${pvc.name}"}}]}, "unrelated"),
        ({"hostPath": "relative"}, "hostPath"),
        ({"dashboard": {"url": "http://dfs.example"}}, "url"),
        ({"kv": {"keySecret": "vault"}}, "keySecret"),
        ({"s3": {"umask": "1777"}}, "umask"),
        ({"s3": {"clientNamespaces": "apps"}}, "clientNamespaces"),
        ({"metadata": {"storageClass": "dfs"}}, "own class"),
        ({"storageClasses": [{"name": "dfs", "default": True}]}, "own class"),
    ],
)
def test_bad_values_are_refused(values, message):
    with pytest.raises(ValueError, match=message):
        render(values)


@pytest.mark.full
def test_an_upgrade_never_changes_a_claim_template(tmp_path):
    installed = render({"metadata": {"storageClass": ""}})
    changed = {"metadata": {"storage": "1Ti"}, "chunkserver": {"storageClass": "ssd"}}
    assert render_over(installed, tmp_path, changed) == installed


@pytest.mark.full
@pytest.mark.parametrize("reuse_values", [False, True])
@pytest.mark.parametrize("generated", [False, True])
@pytest.mark.old_release
def test_an_installation_of_the_released_chart_upgrades_in_place(tmp_path, generated, reuse_values):
    old, new = released_chart("7bc1a43", tmp_path), shutil.copytree(CHART, tmp_path / "new")
    (old / "generated").mkdir()
    for name in ("map", "cluster.json", "credential.pem", "authority.pem"):
        (old / "generated" / name).write_bytes(b"\xff\0" + name.encode())
    values = {"chunkserver": {"replicas": 5, "storageClass": "ssd"}, "snapshots": True}
    before = render(values, chart=old)
    if reuse_values:
        shutil.copy(old / "values.yaml", new)
    if generated:  # without `lookup`, as under Argo CD
        shutil.copytree(old / "generated", new / "generated")
        after = render(values, chart=new)
    else:
        after = render_over(before, tmp_path, values, new)
        assert render_over(after, tmp_path, values, new) == after
    assert pods(after)["DaemonSet/mounts"]["tolerations"] == [{"operator": "Exists"}]
    del before["Job/bootstrap"]
    for role in PORTS:  # as the API server stores them
        (claim,) = before[f"StatefulSet/{role}"]["spec"]["volumeClaimTemplates"]
        claim.update(apiVersion="v1", kind="PersistentVolumeClaim")
    del before["StatefulSet/metadata"]["spec"]["volumeClaimTemplates"][0]["spec"][
        "storageClassName"
    ]
    for name, found in before.items():
        for field in found.keys() - {"metadata", "spec", "rules"}:
            assert after[name][field] == found[field], name
        found.get("spec", {}).pop("maxUnavailable", None)  # The setup controller restores it.
        for field in found.get("spec", {}).keys() - {"template", "updateStrategy", "ports"}:
            assert after[name]["spec"][field] == found["spec"][field], name


@pytest.mark.parametrize(
    ("has_data", "in_use", "answers", "zone"),
    [(0, 0, 0, "x y"), (0, 1, 1, "x y"), (0, 1, 0, None), (1, 1, 0, "")],
)
def test_an_empty_pod_of_a_used_cluster_needs_its_answer(tmp_path, has_data, in_use, answers, zone):
    # The fake `dfs node ...` prints its zone option. Other commands succeed only if the cluster
    # `answers`. A `zone` of None means that the script must fail.
    (tmp_path / "dfs").write_text(f'#!/bin/sh\n[ $1 = node ] || exit {1 - answers}\necho "$5"')
    (tmp_path / "dfs").chmod(0o755)
    (tmp_path / (MARKER if has_data else "node-a")).write_text("x y")
    if in_use:
        (tmp_path / IN_USE).touch()
    env = {"DATA": tmp_path, "SETUP": tmp_path, "NODE_NAME": "node-a", "PATH": f"{tmp_path}:/bin"}
    command = ["sh", "-e", CHART / "format.sh"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == ((1, "") if zone is None else (0, f"--zone={zone}\n"))


@pytest.mark.full
def test_the_disk_cache_is_a_host_directory_of_the_mount_service():
    assert "cache" not in json.dumps(pods(render())["DaemonSet/mounts"])
    pod = pods(render({"mounts": {"cacheDir": "/nvme", "cacheSize": "2Ti"}}))["DaemonSet/mounts"]
    (container,) = pod["containers"]
    assert container["args"][-4:] == ["--cache-dir", "/var/cache/dfs", "--cache-size", "2Ti"]
    assert {"name": "cache", "mountPath": "/var/cache/dfs"} in container["volumeMounts"]
    assert [v["hostPath"]["path"] for v in pod["volumes"] if v["name"] == "cache"] == ["/nvme"]
    for name, value in ("cacheDir", "nvme"), ("cacheSize", "1Mi"):
        with pytest.raises(ValueError, match=name):
            render({"mounts": {name: value}})


def test_pods_that_read_volumes_have_a_temporary_directory_on_disk():
    for name, pod in pods(render(EVERYTHING)).items():
        container = pod["containers"][0]
        if container["securityContext"].get("readOnlyRootFilesystem") and "csi-node" not in name:
            mounts = {m["mountPath"]: m["name"] for m in container["volumeMounts"]}
            first = mounts.get("/var/tmp") or mounts.get("/tmp")
            assert {"name": first, "emptyDir": {}} in pod["volumes"], name
    own = {"name": "own", "mountPath": "/var/tmp"}
    pod = pods(render({"backup": {"enabled": True, "volumeMounts": [own]}}))["Deployment/backup"]
    assert pod["containers"][0]["volumeMounts"][2:] == [own]


def test_backup_policies_run_by_default_except_in_an_external_cluster():
    assert render()["Deployment/backup"]["spec"]["replicas"] == 1
    assert "Deployment/backup" not in render({"backup": {"enabled": False}})
    assert "Deployment/backup" not in render({"externalCluster": "theirs"})
    base = yaml.safe_load((K8S / "base/kustomization.yaml").read_text())
    assert {"name": "backup", "count": 1} in base["replicas"]


def test_the_backup_pod_has_its_keys_and_targets_and_continues_after_a_failed_run():
    disk, where = {"name": "nas", "hostPath": {"path": "/a: b"}}, {"name": "nas", "mountPath": "/b"}
    values = {"enabled": True, "interval": 10**6, "envSecret": "123", "serviceAccountName": "iam"}
    objects = render({"backup": values | {"volumes": [disk], "volumeMounts": [where]}})
    pod = pods(objects)["Deployment/backup"]
    (container,) = pod["containers"]
    assert (pod["volumes"][-1], container["volumeMounts"][-1]) == (disk, where)
    assert pod["serviceAccountName"] == "iam"
    (keys,) = (volume for volume in pod["volumes"] if "secret" in volume)
    assert keys["secret"] == {"secretName": "123", "optional": True, "defaultMode": 0o400}
    (mount,) = (each for each in container["volumeMounts"] if each["name"] == keys["name"])
    assert {"name": "DFS_BACKUP_ENV_DIR", "value": mount["mountPath"]} in container["env"]
    *shell, script = container["args"]
    fakes = 'dfs() { echo "$@"; false; }; sleep() { echo $1; [ $((n += 1)) = 1 ] || exit 0; }; '
    lines = subprocess.check_output([*shell, fakes + script], text=True).splitlines()
    fill = f"backup fill-claims --identity {mount['mountPath']}/backup.key"
    assert sorted(lines) == sorted(["backup run", "1000000", fill, "2"] * 2)


@pytest.mark.full
def test_one_value_makes_the_driver_and_the_backup_pod_restore_claims():
    folder = "s3://backups/a, b/cluster"
    found = pods(render({"backup": {"restoreFrom": folder}}))
    driver, *_ = found["Deployment/csi-controller"]["containers"]
    assert csi.make_context("csi", driver["args"][4:]).params["restore_from"] == folder
    assert "Deployment/backup" in found


@pytest.mark.full
@pytest.mark.parametrize(
    ("values", "name"),
    [
        ({}, None),
        ({"externalCluster": "x"}, ""),
        ({"externalCluster": "x", "clusterName": "a"}, "a"),
    ],
)
def test_a_driver_for_an_external_cluster_restores_only_under_a_name(values, name):
    driver, *_ = pods(render(values))["Deployment/csi-controller"]["containers"]
    assert csi.make_context("csi", driver["args"][4:]).params["cluster_name"] == name


@pytest.mark.parametrize("metrics", [True, False])
def test_mount_metrics_reach_only_prometheus(metrics):
    values = {"mounts": {"metrics": metrics}, "mountDefault": {"enabled": True, "metrics": metrics}}
    objects = render(EVERYTHING | values | {"monitoringNamespace": "watch"})
    monitor = yaml.safe_load((K8S.parent / "monitoring/podmonitor.yaml").read_text())
    _, endpoint = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint in objects["ServiceMonitor/dfs"]["spec"]["endpoints"]
    for name in ("mounts", "mount-default"):
        container = pods(objects)[f"DaemonSet/{name}"]["containers"][0]
        assert ("--metrics" in str(container["args"])) == (f"Service/{name}" in objects) == metrics
        (rule,) = objects[f"NetworkPolicy/{name}"]["spec"]["ingress"]
        assert [*rule["from"][0]["namespaceSelector"]["matchLabels"].values()] == ["watch"]
        if metrics:
            (port,) = objects[f"Service/{name}"]["spec"]["ports"]
            assert port["name"] == endpoint["port"]
            assert port["targetPort"] == container["ports"][0]["name"] == rule["ports"][0]["port"]


@pytest.mark.parametrize(
    "reused",
    [
        "",
        *(
            pytest.param(c, marks=pytest.mark.full)
            for c in ("7bc1a43", "c120a5b", "289427f", "7cfa7bd", "0f38d05", "fe8673c")
        ),
    ],
)
@pytest.mark.old_release
def test_essential_pods_survive_disk_pressure_and_their_upgrade_preempts_nothing(tmp_path, reused):
    chart = shutil.copytree(CHART, tmp_path / "new")
    if reused:
        shutil.copy(released_chart(reused, tmp_path) / "values.yaml", chart)
    optional = {name: {"enabled": True} for name in ("backup", "dashboard", "s3", "kv")}
    values = {"snapshots": True, "metadata": {"tolerations": [{"key": "a"}]}, **optional}
    objects = render(values, chart=chart)
    (scope,) = objects["ResourceQuota/dfs-critical-pods"]["spec"]["scopeSelector"][
        "matchExpressions"
    ]
    for name, pod in pods(objects).items():
        if name.partition("/")[2] not in optional:
            assert pod["priorityClassName"] in scope["values"]
            tolerated = {toleration.get("key") for toleration in pod["tolerations"]}
            assert tolerated & {None, "node.kubernetes.io/disk-pressure"}
        if name.startswith(("Deployment/", "DaemonSet/mounts")):
            for container in pod["containers"]:
                assert container["resources"]["requests"] == {"cpu": "0", "memory": "0"}, name


@pytest.mark.full
@pytest.mark.parametrize(
    "release",
    ["c120a5b", "289427f", "7cfa7bd", "0f38d05", "fe8673c"],
    ids=["0.3", "0.4", "0.5", "0.6", "0.7"],
)
@pytest.mark.old_release
def test_an_upgrade_keeps_immutable_fields_and_chosen_values(tmp_path, release):
    old, new = released_chart(release, tmp_path), shutil.copytree(CHART, tmp_path / "new")
    shutil.copy(old / "values.yaml", new)
    values = {"mounts": {"resources": {"requests": {"cpu": "1"}}}}
    values["setup"] = {"priorityClassName": "", "resources": None}
    before = render(values, chart=old)
    after = render_over(before, tmp_path, values, new)
    for name in pods(before):
        assert before[name]["spec"] | {"template": 0} == after[name]["spec"] | {"template": 0}
    databases = "StorageClass/dfs-db"
    assert after[databases] == before[databases] | {"mountOptions": ANY}
    assert DATABASE in after[databases]["mountOptions"]
    assert pods(after)["DaemonSet/mounts"]["containers"][0]["resources"]["requests"]["cpu"] == "1"
    assert not pods(after)["Deployment/setup"].keys() & {"priorityClassName", "tolerations"}


def test_only_pods_with_host_directories_get_the_selinux_type_and_block_autoscalers():
    values = {"seLinuxOptions": {"type": "spc_t"}, "metadata": {"storageClass": "ssd"}}
    objects = render(EVERYTHING | values)
    for text, expected in (
        ('"seLinuxOptions": {"type": "spc_t"}', {"StatefulSet/chunkserver", "DaemonSet/csi-node"}),
        ('do-not-disrupt": "true"', {"StatefulSet/chunkserver"}),
        ('safe-to-evict": "false"', {"StatefulSet/chunkserver"}),
    ):
        assert {name for name in pods(objects) if text in json.dumps(objects[name])} == expected


def test_no_manifest_listens_on_ipv4_only():
    assert not [path for path in K8S.rglob("*.yaml") if "0.0.0.0:" in path.read_text()]


def test_a_daemon_refuses_to_format_a_dfs_volume(tmp_path):
    (tmp_path / "df").write_text("#!/bin/sh\necho Type; echo fuseblk.dfs")
    (tmp_path / "df").chmod(0o755)
    env = {"DATA": tmp_path, "PATH": f"{tmp_path}:/bin"}
    command = ["sh", "-e", CHART / "format.sh"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert (done.returncode, "is on a dfs volume" in done.stderr) == (1, True)


def all_pods(objects):
    return pods(objects) | {name: d["spec"] for name, d in objects.items() if d["kind"] == "Pod"}


def test_all_pods_select_linux_nodes():
    assert all(pod["nodeSelector"] == LINUX for pod in all_pods(render(EVERYTHING)).values())


def failover_options(objects):
    arguments = pods(objects)["Deployment/failover"]["containers"][0]["args"][3:]
    options = kubernetes_failover.make_context("failover", arguments).params
    return {name: value for name, value in options.items() if value}


@pytest.mark.parametrize(
    ("values", "options"),
    [
        ({}, {"automatic_if": Path("/etc/dfs-setup", FAILOVER)}),
        ({"failover": {"enabled": True}}, {"automatic": True}),
        ({"failover": {"enabled": False}}, {}),
        ({"externalCluster": "a"}, {"automatic": True, "claims_only": True}),
    ],
    ids=str,
)
def test_the_values_of_failover_become_its_options(values, options):
    assert failover_options(render(values)) == options


def test_the_failover_controller_may_watch_nodes():
    rules = render()["ClusterRole/dfs-failover"]["rules"]
    assert {"apiGroups": [""], "resources": ["nodes"], "verbs": ["list", "watch"]} in rules
    base = by_name((K8S / "base/failover.yaml").read_text())
    assert base["ClusterRole/dfs-failover"]["rules"] == rules


@pytest.mark.full
def test_a_class_can_pass_its_secret_to_running_mounts():
    own = {"name": "own", "secret": {"name": "user", "nodePublish": True}}
    parameters = render({"storageClasses": [own]})["StorageClass/own"]["parameters"]
    assert parameters["csi.storage.k8s.io/node-publish-secret-name"] == "user"
    assert parameters["csi.storage.k8s.io/node-publish-secret-namespace"] == "dfs"


def test_only_the_failover_controller_may_delete_pods():
    def allowed(objects):
        rules = ((name, rule) for name, found in objects.items() for rule in found.get("rules", ()))
        return [n for n, rule in rules if "pods" in rule["resources"] and "delete" in rule["verbs"]]

    assert allowed(render(EVERYTHING)) == ["ClusterRole/dfs-failover"]
    assert allowed(render({"failover": {"replicas": 0}})) == []


@pytest.mark.full
@pytest.mark.old_release
def test_failover_keeps_its_defaults_when_it_is_turned_on_with_the_values_of_0_4(tmp_path):
    chart, values = shutil.copytree(CHART, tmp_path / "new"), {"failover": {"enabled": True}}
    shutil.copy(released_chart("289427f", tmp_path) / "values.yaml", chart)
    name = "Deployment/failover"
    ours = render(values | {"image": "dfs:0.4"})
    assert render(values, chart=chart)[name] == ours[name]


def test_the_driver_alone_needs_nothing_that_setup_would_make():
    objects = render({"externalCluster": "outside", "s3": {"enabled": True}})
    names = {name.partition("/")[2] for name in pods(objects)}
    assert names == {"csi-controller", "csi-node", "mounts", "failover", "s3"}
    for pod in pods(objects).values():
        (cluster,) = (volume for volume in pod["volumes"] if volume["name"] == "cluster")
        assert cluster["secret"]["secretName"] == "outside"
    budgets = [d["spec"] for d in objects.values() if d["kind"] == "PodDisruptionBudget"]
    assert [budget["maxUnavailable"] for budget in budgets] == [1, 1]


@pytest.mark.full
def test_an_installation_cannot_drop_its_daemons_for_an_external_cluster(tmp_path):
    with pytest.raises(ValueError, match="hold the data"):
        render_over(render(), tmp_path, {"externalCluster": "outside"})


@pytest.mark.parametrize(
    ("secret", "kind", "namespace", "names"),
    [
        ({"name": "key"}, "Role", "dfs", ["key"]),
        ({"name": "key", "namespace": "${pvc.namespace}"}, "ClusterRole", None, ["key"]),
        ({"name": "${pvc.name}", "namespace": "keys"}, "Role", "keys", None),
    ],
    ids=str,
)
def test_the_provisioner_may_read_only_the_secret_of_a_class(secret, kind, namespace, names):
    vault = {"name": "vault", "parameters": {"encrypt": True}, "secret": secret}
    objects = render({"storageClasses": [vault]})
    expected = {"encrypt": "true"}
    for step in ("provisioner", "node-stage"):
        for field, value in ({"namespace": "dfs"} | secret).items():
            expected[f"csi.storage.k8s.io/{step}-secret-{field}"] = value
    assert objects["StorageClass/vault"]["parameters"] == expected
    role, binding = (objects[f"{kind}{end}/dfs-secret-of-vault"] for end in ("", "Binding"))
    assert (role["metadata"].get("namespace"), role["rules"][0].get("resourceNames")) == (
        namespace,
        names,
    )
    assert (
        binding["subjects"][0]["name"]
        == pods(objects)["Deployment/csi-controller"]["serviceAccountName"]
    )
    for found in (role, binding):
        kubernetes_validate.validate(found, "1.33", strict=True)


@pytest.mark.parametrize(
    ("version", "api", "tags"),
    [("1.33.4", "v1beta1", ["v5", "v1"]), ("1.34.1-eks-1", "v1", ["v6", "v2"])],
)
def test_attribute_classes_get_sidecars_that_know_their_api(version, api, tags):
    values = {"volumeAttributesClasses": {"enabled": True, "classes": [FEW_FILES]}}
    objects = render(values, f"--kube-version={version}")
    found = objects["VolumeAttributesClass/few"]
    assert (found["apiVersion"], found["parameters"]) == (
        f"storage.k8s.io/{api}",
        {"files": "1000000"},
    )
    sidecars = pods(objects)["Deployment/csi-controller"]["containers"][1:3]
    assert [each["image"].rpartition(":")[2][:2] for each in sidecars] == tags
    assert all("--feature-gates=VolumeAttributesClass=true" in each["args"] for each in sidecars)
    assert "volumeattributesclasses" in json.dumps(objects["ClusterRole/dfs-csi-controller"])


def test_on_openshift_each_pod_may_use_the_weakest_constraint_that_admits_it():
    assert "openshift" not in json.dumps(render(EVERYTHING))
    objects = render(EVERYTHING, "--api-versions=security.openshift.io/v1")
    constraints = {
        subject["name"]: objects[f"Role/{found['roleRef']['name']}"]["rules"][0]["resourceNames"]
        for name, found in objects.items()
        if name.startswith("RoleBinding/scc-")
        for subject in found["subjects"]
    }
    own = objects["SecurityContextConstraints/dfs-daemon"]
    for name, pod in all_pods(objects).items():
        account = pod.get("serviceAccountName", "default")
        assert account == "default" or f"ServiceAccount/{account}" in objects
        contexts = [c["securityContext"] for c in pod["containers"] + pod.get("initContainers", [])]
        if any(context.get("privileged") for context in contexts):
            assert constraints[account] == ["privileged"], name
        elif added := [cap for each in contexts for cap in each["capabilities"].get("add", ())]:
            assert (constraints[account], own["allowedCapabilities"]) == (["dfs-daemon"], added)
            assert {kind for v in pod["volumes"] for kind in v} <= {"name", *own["volumes"]}
            assert pod["securityContext"]["seLinuxOptions"] == {"type": "spc_t"}
        else:
            assert constraints[account] == ["nonroot-v2"], name


@pytest.mark.full
@pytest.mark.parametrize("choice", ["warn", "refuse"])
def test_the_driver_reads_claims_whatever_it_does_about_oversized_ones(choice):
    driver, *_ = pods(render({"oversizedClaims": choice}))["Deployment/csi-controller"][
        "containers"
    ]
    options = csi.make_context("csi", driver["args"][4:]).params
    assert (options["oversized_claims"], options["restore_claims"]) == (choice, True)
    assert any(m["name"] == "token" for m in driver["volumeMounts"])


@pytest.mark.full
@pytest.mark.old_release
def test_an_upgrade_from_0_5_adds_disks_to_the_pods_and_changes_no_claim(tmp_path):
    old = released_chart("7cfa7bd", tmp_path)
    new = shutil.copytree(CHART, tmp_path / "new")
    shutil.copy(old / "values.yaml", new)
    before = render(chart=old)
    after = render_over(before, tmp_path, DISKS, chart=new)
    name = "StatefulSet/chunkserver"
    assert before[name]["spec"] | {"template": None} == after[name]["spec"] | {"template": None}
    for kind in ("StatefulSet", "Service", "NetworkPolicy"):
        kubernetes_validate.validate(after[f"{kind}/chunkserver"], "1.33", strict=True)
    pod = pods(after)[name]
    assert [v["hostPath"]["path"] for v in pod["volumes"] if "hostPath" in v] == ["/a", "/b"]
    ports = [port["containerPort"] for c in pod["containers"] for port in c["ports"]]
    assert ports == [7402, 9100, 7403, 9101, 7404, 9102]
    peers, _ = after["NetworkPolicy/chunkserver"]["spec"]["ingress"]
    assert [port["port"] for port in peers["ports"]] == ["rpc", 7403, 7404]
    assert "disk2-metrics" in json.dumps(render(EVERYTHING | DISKS)["ServiceMonitor/dfs"])


@pytest.mark.full
def test_an_upgrade_cannot_drop_a_disk_that_serves(tmp_path):
    installed = render(DISKS | {"growWithNodes": False})
    disk = {"name": "disk2", "ready": True}
    status = {"containerStatuses": [{"name": "chunkserver", "ready": True}, disk]}
    metadata = {"name": "chunkserver-2"}
    installed["pod"] = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": status}
    render_over(installed, tmp_path, DISKS)
    with pytest.raises(ValueError, match="lacks chunkserver-2-disk2"):
        render_over(installed, tmp_path)
    disk["ready"] = False
    render_over(installed, tmp_path)


@pytest.mark.full
def test_a_disk_joins_in_the_domains_of_its_pod_unless_it_is_unmounted_or_left(tmp_path):
    _, container, _ = pods(render(DISKS))["StatefulSet/chunkserver"]["containers"]
    status = json.dumps({"nodes": [{"name": "pod", "host": "h", "zone": "z 1"}]})
    for name, script in {
        "dfs": f"[ $1 != cluster ] || exec echo '{status}'; echo $*",
        "python": f'[ $1 = -m ] || exec {sys.executable} "$@"; echo $*',
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "a").touch()
    env = {variable["name"]: variable.get("value", "") for variable in container["env"]}
    env |= {"POD_NAME": "pod", "NODE_NAME": "a", "PATH": f"{tmp_path}:/bin"}
    env |= {"DATA": tmp_path / "data", "FIRST": tmp_path, "SETUP": tmp_path}

    def start(**changes):
        command = container["args"]
        return subprocess.run(
            command, env=env | changes, capture_output=True, text=True, check=False
        )

    assert "No disk is mounted at /a on a" in start().stderr
    formatting, daemon = start(DATA="/proc/data").stdout.splitlines()
    assert "--name=$(POD_NAME)-disk1" in formatting
    assert formatting.endswith(".chunkserver.dfs.svc:7403 --host=h --zone=z 1")
    assert "--listen tcp://*:7403" in daemon
    assert "has left its disks on a" in start(NODE_NAME="b", ALLOW_DIRECTORY="1").stderr
