"""Claims that restore themselves on a real Kubernetes; see README.md."""

import shutil
import time

import pyrage
import pytest
from kubernetes import services
from kubernetes.installation import events, open_session
from kubernetes.ledger import now
from kubernetes.workloads import Claim, Database

INSTALL = "helm install dfs deploy/k8s/chart --wait --set image=dfs:one,backup.interval=15"


@pytest.fixture
def empty(tmp_path):
    with open_session(1, tmp_path) as session:
        yield session


def destroy(session):
    """Delete the applications, dfs and its disks."""
    session.run("kubectl delete statefulset,pod,pvc --all")
    session.run("helm uninstall dfs")
    session.run("kubectl delete namespace dfs")
    session.run("kubectl delete pv --all --wait=false")
    for volume in session.cluster.get("pv"):  # No driver is left to delete their volumes.
        patch = '{"metadata":{"finalizers":null}}'
        session.cluster.attempt("kubectl", "patch", "pv", volume["metadata"]["name"], "-p", patch)
    for node in session.cluster.nodes:
        for directory in ("/var/lib/dfs/dfs", "/var/lib/dfs-mounts"):
            shutil.rmtree(node.path(directory))


@pytest.mark.parametrize("storage_class", ["dfs-db", "dfs-block"])
def test_unchanged_manifests_bring_postgresql_back_after_the_loss_of_dfs(empty, storage_class):
    session, key = empty, pyrage.x25519.Identity.generate()
    session.run(f"{INSTALL},backup.enabled=true")
    services.provide_backup_target(session)
    database = Database(session, storage_class)
    with database.under_load():
        pass
    services.back_up(session, "cluster", f"--all --encrypt-to {key.to_public()}")
    destroy(session)

    session.run(f"{INSTALL},backup.restoreFrom={services.TARGET}/cluster")
    database.apply()
    session.wait("the event", lambda: events(session, "RestoreFailed", "data-postgres-0"))
    assert session.cluster.get("pvc/data-postgres-0")[0]["status"]["phase"] == "Pending"
    services.provide_backup_target(session, f"--from-literal=backup.key={key}")
    database.wait()
    database.verify()
    assert events(session, "Restored", "data-postgres-0")
    session.run("kubectl describe pvc/data-postgres-0")
    assert Claim(session).shell(1, "ls /data").split() in ([], ["log"])


def test_a_claim_names_a_backup_or_a_past_time(empty):
    session = empty
    session.run(f"{INSTALL},backup.enabled=true")
    services.provide_backup_target(session)
    claim = Claim(session)
    claim.write(1, "file")
    services.back_up(session, "cluster", "--all")
    then = f"@{now() + 1:.0f}"
    time.sleep(2)
    claim.shell(1, "echo ruined >/data/file; sync")
    for source in ({"csi.dfs/restore-backup": "latest"}, {"csi.dfs/restore-time": then}):
        restored = Claim(session, {"csi.dfs/restore-claim": claim.name} | source)
        restored.digests = claim.digests
        restored.verify(1)
        volume = restored.volume
        restored.delete()
        assert not any(volume in line for line in session.dfs("volume list").splitlines())
