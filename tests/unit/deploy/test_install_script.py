"""deploy/k8s/install.sh, with programs that only record their arguments."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
IMAGE = "dfs:local-0123456789ab"
KUBECTL = """case "$*" in
*providerID*) echo "${PROVIDER-}"; exit "${STATUS-0}" ;;
*minikube*) echo "${PROFILE-}" ;;
*kubeletVersion*) echo "${VERSION-v1.33.0}" ;;
*machineID*) echo "$(cat /etc/machine-id)${OTHER_NODES-}" ;;
*architecture*) echo arm64 ;;
*current-context*) echo production ;;
esac"""
RECORD = 'echo "${0##*/} $*" >>"$LOG"'
PROGRAMS = {
    "kubectl": KUBECTL,
    "docker": f'{RECORD}; [ "$1" != image ] || echo sha256:0123456789abcdef',
    "k3s": f"cat; {RECORD}",
    "cat": 'case "${1-}" in /etc/machine-id) echo machine ;; *) exec /bin/cat "$@" ;; esac',
    "sudo": 'exec "$@"',
    **dict.fromkeys(("helm", "kind", "minikube"), RECORD),
}


def install(directory, *arguments, **cluster):
    for name, script in PROGRAMS.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    (log := directory / "log").touch()
    done = subprocess.run(
        [ROOT / "deploy/k8s/install.sh", *arguments],
        env={
            "PATH": f"{directory}:/usr/bin:/bin",
            "LOG": log,
            "HOME": directory,
            "K3S_KUBECONFIG_OUTPUT": "k3s.yaml",
            **cluster,
        },
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )
    return done, log.read_text().splitlines()


@pytest.mark.parametrize(
    ("cluster", "load"),
    [
        (
            {"PROVIDER": "kind://docker/dev/dev-worker"},
            f"kind load docker-image {IMAGE} --name dev",
        ),
        ({"PROFILE": "dev"}, f"minikube image load {IMAGE} --profile dev"),
        ({"VERSION": "v1.33.1+k3s1"}, "k3s ctr --namespace k8s.io images import -"),
    ],
    ids=["kind", "minikube", "k3s"],
)
def test_the_image_is_built_for_the_nodes_loaded_and_installed(tmp_path, cluster, load):
    done, (build, *_, loading, helm) = install(tmp_path, "--set", "a=b", **cluster)
    assert done.returncode == 0, done.stderr
    assert build.startswith("docker build --platform linux/arm64 ")
    assert loading == load
    assert helm.startswith(f"helm upgrade --install dfs {ROOT}/deploy/k8s/chart ")
    assert f" --set image={IMAGE} " in helm
    assert helm.endswith(" --set a=b")


@pytest.mark.parametrize(
    ("cluster", "message"),
    [
        ({"PROVIDER": "aws:///zone/i-1"}, "the context production is not a kind"),
        ({"VERSION": "v1.33.1+k3s1", "OTHER_NODES": " other"}, "has other nodes"),
        ({"STATUS": "1"}, "kubectl reaches no cluster"),
    ],
)
def test_another_cluster_is_refused_before_anything_is_built(tmp_path, cluster, message):
    done, calls = install(tmp_path, **cluster)
    assert (done.returncode, calls) == (1, [])
    assert message in done.stderr


@pytest.mark.parametrize(
    ("own", "expected"),
    [("", "k3s.yaml"), ("variable", "mine"), ("file", ""), ("link", "k3s.yaml")],
)
def test_helm_gets_the_cluster_that_kubectl_uses_on_k3s(tmp_path, monkeypatch, own, expected):
    monkeypatch.setitem(PROGRAMS, "helm", 'echo "config=${KUBECONFIG-}" >>"$LOG"')
    (tmp_path / "k3s.yaml").touch()
    if own in ("file", "link"):
        (tmp_path / ".kube").mkdir()
        (tmp_path / ".kube/config").touch()
    if own == "link":
        monkeypatch.setitem(PROGRAMS, "k3s", f'[ "$1" != ctr ] || exec cat\n{KUBECTL}')
        (tmp_path / "kubectl").symlink_to("k3s")
    variables = {"KUBECONFIG": "mine"} if own == "variable" else {}
    done, calls = install(tmp_path, VERSION="v1.33.1+k3s1", **variables)
    assert (done.returncode, calls[-1]) == (0, f"config={expected}")
