"""Claims and their VolumeSnapshots, as objects for the API server."""

GROUP = "snapshot.storage.k8s.io"


def claim(name, namespace):
    size = {"requests": {"storage": "1Gi"}}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"storageClassName": "dfs", "accessModes": ["ReadWriteMany"], "resources": size},
    }


def snapshot(name, namespace="default"):
    """A snapshot of the claim with the same name."""
    return {
        "apiVersion": f"{GROUP}/v1",
        "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"volumeSnapshotClassName": "dfs", "source": {"persistentVolumeClaimName": name}},
    }


def data_source(name):
    return {"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": name}


def wait_until_ready(session, namespace="default"):
    ready = "jsonpath={.status.readyToUse}=true"
    session.run(f"kubectl -n {namespace} wait --for={ready} --timeout=2m volumesnapshot --all")
