"""Installs, grows and upgrades dfs on a real Kubernetes; see README.md.

pytest collects this file only when it is named on the command line.
"""

import contextlib
import functools
import os
import re
import shutil
import sys

import pytest
from kubernetes import images
from kubernetes.cluster import Kubernetes, require
from kubernetes.session import Session
from kubernetes.workloads import Database, SharedClaim

RELEASE = "7bc1a43"  # COMPAT(0.2): its mount pods cannot hand their mounts over
WAIT = "--wait --timeout=10m"
UPGRADE = "helm upgrade dfs deploy/k8s/chart --reset-then-reuse-values"
SERVERS = ("sts/metadata", "sts/chunkserver", "deploy/csi-controller", "ds/csi-node")


@contextlib.contextmanager
def empty_cluster(nodes, logs):
    """A session with a new Kubernetes that has the work tree as dfs:one."""
    with Kubernetes(os.environ.get("DFS_LAB", "acceptance")).running(nodes) as cluster:
        cluster.load(images.dfs("dfs:one"))
        print()
        session = Session(cluster)
        try:
            yield session
        finally:
            session.save_evidence(logs)


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda nodes: stack.enter_context(empty_cluster(nodes, tmp_path))


@pytest.fixture(scope="class")
def session(tmp_path_factory):
    """One installation on three nodes, for all tests of a class."""
    with empty_cluster(3, tmp_path_factory.mktemp("three-nodes")) as session:
        assert "WARNING" not in install(session)
        yield session


def test_one_node_grows_to_three_and_survives_the_loss_of_the_first(start):
    session = start(nodes=1)
    assert "WARNING" in install(session)
    session.run("helm test dfs")
    assert session.status()["copies"] == 1
    claim = SharedClaim(session)
    claim.write(1, "before-growth")

    with session.step("add node2 and node3"):
        session.cluster.add_nodes(2, 3)
    session.wait("three copies", lambda: has_three_copies(session))
    session.dfs("cluster wait")
    session.dfs("cluster status")
    claim.write(1, "after-growth")

    with session.step("kill node1"):
        session.cluster.node(1).kill()
    claim.verify(2)
    claim.write(2, "after-loss")
    claim.verify(3)
    session.run("kubectl wait --for=condition=Ready=Unknown --timeout=5m node/node1")
    session.run("kubectl taint node node1 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
    session.run("helm test dfs")

    replace_first_node(session)
    with session.step("kill node2"):
        session.cluster.node(2).kill()
    claim.verify(4)
    claim.write(4, "after-replacement")


class TestThreeNodes:
    def test_three_nodes_share_a_claim(self, session):
        session.run("helm test dfs")
        assert has_three_copies(session)
        claim = SharedClaim(session)
        claim.write(1, "file")
        claim.verify(2)
        claim.verify(3)
        session.dfs("health")

    def test_pgbench_keeps_running_during_an_upgrade(self, session):
        session.cluster.load(images.dfs("dfs:two"))
        database = Database(session)
        with database.under_load():
            session.run(f"{UPGRADE} --set image=dfs:two {WAIT}")
            wait_for_image(session, "dfs:two")
        database.move()
        database.verify()

    def test_the_csi_conformance_suite_passes(self, session):
        require("csi-sanity")
        report = session.run(
            f"{' '.join(session.cluster.node(1).enter())} csi-sanity --ginkgo.no-color --ginkgo.seed=1"
            " --csi.endpoint=unix:///var/lib/kubelet/plugins/csi.dfs/csi.sock"
            " --csi.mountdir=/var/lib/kubelet/sanity --csi.stagingdir=/var/lib/kubelet/sanity-staging"
        )
        # The suite skips, and does not fail, the tests of a capability that the driver stops claiming.
        assert int(re.search(r"(\d+) Passed \| 0 Failed", report)[1]) >= 79


@pytest.mark.parametrize("tool", ["helm", "kustomize"])
def test_the_last_release_is_upgraded_with_one_drain(start, tmp_path, tool):
    session = start(nodes=3)
    generated = install_release(session, images.checkout(RELEASE, tmp_path / "old"), tool)
    database = Database(session)
    with database.under_load():
        if tool == "helm":
            session.run(f"{UPGRADE} --set image=dfs:one")
        else:
            manifests = shutil.copytree(images.REPO / "deploy/k8s", tmp_path / "new")
            shutil.copytree(generated, manifests / "base/generated", dirs_exist_ok=True)
            file = manifests / "base/kustomization.yaml"
            file.write_text(re.sub(r"newTag: .*", "newTag: one", file.read_text()))
            session.run("kubectl -n dfs delete job bootstrap --ignore-not-found")
            session.run(f"kubectl apply -k {manifests}")
        session.rollout(*SERVERS)

    drain_for_the_last_time(session, database)
    session.run("kubectl -n dfs delete pod -l app.kubernetes.io/name=mount-default")
    wait_for_image(session, "dfs:one")
    database.verify()


def install(session):
    return session.run(f"helm install dfs deploy/k8s/chart --set image=dfs:one {WAIT}")


def install_release(session, tree, tool):
    """Install the release in `tree` as its manual says, and return the directory of its keys."""
    session.cluster.load(images.dfs("dfs:0.1", tree))
    session.cluster.add_disks()
    manifests = tree / "deploy/k8s"
    generated = manifests / ("chart" if tool == "helm" else "base") / "generated"
    session.run(
        f"env -C {tree} {sys.executable} -m dfs.cli.main cluster init --secure"
        f" --spec deploy/k8s/base/cluster.yaml --dir {generated}"
    )
    if tool == "helm":
        session.run(f"helm install dfs {manifests}/chart --set image=dfs:0.1")
    else:
        session.run(f"kubectl apply -k {manifests}")
    session.run("kubectl -n dfs wait --for=condition=complete job/bootstrap --timeout=10m")
    session.dfs("volume create default")
    return generated


def drain_for_the_last_time(session, database):
    """Drain the database's node whenever the rollout of `mounts` waits there."""

    def mount_images(node):
        here = ("-l", "app.kubernetes.io/name=mounts", f"--field-selector=spec.nodeName={node}")
        return dfs_images(session, *here)

    def drain(node):
        session.wait(f"a new mount pod on {node}", lambda: "dfs:one" in mount_images(node))
        session.run(f"kubectl drain {node} --ignore-daemonsets --delete-emptydir-data --timeout=9m")
        session.wait("the old mount pod to end", lambda: mount_images(node) == {"dfs:one"})
        session.run(f"kubectl uncordon {node}")
        database.wait()

    while mount_images(database.node) != {"dfs:one"}:
        drain(database.node)


def replace_first_node(session):
    """Move the daemons of the lost node1 to a new node4, as the manual says."""
    session.run("kubectl delete node node1")
    session.cluster.add_nodes(4)
    for pod in ("metadata-0", "chunkserver-0"):
        session.run(f"kubectl delete pv dfs.data-{pod} --ignore-not-found --wait=false")
        session.run(f"kubectl -n dfs delete pvc/data-{pod} pod/{pod}")
    dfs = functools.partial(session.dfs, pod="metadata-1")
    address, place = "tcp://metadata-0.metadata.dfs.svc:7401", "--host node4 --zone zone4"
    dfs(f"cluster node replace metadata-0 metadata-0 --same-name --metadata {address} {place}")
    epoch = re.search(r"--epoch (\d+)", dfs("cluster plan"))[1]
    dfs(f"cluster apply --epoch {epoch} --wait 600")
    session.rollout("sts/metadata", "sts/chunkserver")


def has_three_copies(session):
    """Whether the cluster keeps three copies, and both daemons are up in the zone of each node."""
    status = session.status()
    up = {
        (role, node["host"], node["zone"])
        for node in status["nodes"]
        for role, daemon in node["roles"].items()
        if daemon["up"]
    }
    wanted = {(role, f"node{n}", f"zone{n}") for role in ("metadata", "chunkserver") for n in "123"}
    return status["copies"] == 3 and up == wanted


def dfs_images(session, *selection):
    return {
        container["image"]
        for pod in session.cluster.get("pods", "-n", "dfs", *selection)
        for container in pod["spec"]["containers"]
        if container["image"].startswith("dfs:")
    }


def wait_for_image(session, image):
    session.rollout(*SERVERS, "ds/mounts")
    session.wait("the old pods to end", lambda: dfs_images(session) == {image})
