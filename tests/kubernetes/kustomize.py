"""The procedures of docs/kubernetes-kustomize.md, under load.

pytest collects this file only when it is named on the command line.  The tests share a cluster, and
each builds on the one before it.
"""

import re
import shutil
import sys

from kubernetes import images, snapshots
from kubernetes.installation import (
    SERVERS,
    members_up,
    old_credential_refused_after,
    wait_for_image,
    work_tree,
)

from tests.guest.quoting import Quote

PAGE = "kubernetes-kustomize.md"


def manifests(session):
    """The operator's copy of deploy/k8s."""
    return session.cluster.directory / "k8s"


def edit(session, name, pattern, replacement):
    file = manifests(session) / name
    text, count = re.subn(pattern, replacement, file.read_text())
    assert count == 1, f"{name} has {pattern!r} {count} times"
    file.write_text(text)


class TestKustomize:
    NODES = 3

    @staticmethod
    def install(session, directory):
        session.cluster.add_disks()
        base = shutil.copytree(images.REPO / "deploy/k8s", manifests(session)) / "base"
        edit(session, "base/kustomization.yaml", "newTag: .*", "newTag: one")
        session.run(
            f"{sys.executable} -m dfs.cli.main cluster init --insecure"
            f" --spec {base}/cluster.yaml --dir {base}/generated"
        )
        session.run(f"kubectl apply -k {base}")
        session.run("kubectl -n dfs wait --for=condition=complete job/bootstrap --timeout=10m")
        session.dfs("volume create default")
        session.run(Quote(f"{PAGE}#installing", "_failover").text())

    def test_credentials_are_added(self, session, load):
        commands = Quote(f"{PAGE}#adding-credentials-to-a-running-cluster", "--finish").text()
        plain = "mkdir /tmp/plain; cp /etc/dfs/cluster.json /tmp/plain; dfs --cluster /tmp/plain"
        with load.undisturbed():
            session.script(commands, manifests(session) / "base/generated")
        command = f"kubectl -n dfs exec metadata-0 -- sh -ec '{plain} volume list'"
        assert "credential" in session.run(command, status=1)

    def test_the_credential_is_rotated(self, session, load):
        commands = Quote("kubernetes.md#access-control", "credential rotate").text()
        with load.undisturbed(), old_credential_refused_after(session):
            session.script(commands, manifests(session) / "base/generated")
            session.run(f"kubectl apply -k {manifests(session)}")

    def test_an_upgrade_adds_snapshots_and_a_chunkserver(self, session, load):
        session.cluster.load(work_tree("two"))
        session.cluster.add_nodes(4)
        session.cluster.add_disks()
        edit(session, "kustomization.yaml", "# components", "components")
        edit(session, "base/kustomization.yaml", "newTag: .*", "newTag: two")
        edit(session, "base/kustomization.yaml", "chunkserver, count: 3", "chunkserver, count: 4")
        section = f"{PAGE}#changing-the-installation"
        with load.undisturbed():
            session.dfs(Quote(section, "node add").text().removeprefix("dfs "))
            session.run(Quote(section, "delete job").text())
            session.run(f"kubectl apply -k {manifests(session)}")
            session.rollout(*SERVERS, "deploy/backup")
            session.run("kubectl -n dfs delete pod -l app.kubernetes.io/name=mount-default")
            wait_for_image(session, "dfs:two")
            session.wait("the new member", lambda: "chunkserver-3" in members_up(session))
            session.cluster.apply(snapshots.snapshot(load.claim.name))
            snapshots.wait_until_ready(session)
