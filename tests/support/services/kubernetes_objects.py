"""Nodes, pods and volumes, with the fields that the failover controller reads."""

from datetime import UTC, datetime


def stamp(seconds):
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def node(name, ready="True", since=1000, taints=(), annotations=None):
    condition = {"type": "Ready", "status": ready, "lastTransitionTime": stamp(since)}
    return {
        "metadata": {"name": name, "uid": name, "annotations": annotations or {}},
        "spec": {"taints": [{"key": key, "effect": "NoExecute"} for key in taints]},
        "status": {"conditions": [condition]},
    }


def pod(name, on="a", claims=("data",), owner="StatefulSet", failover=None, volumes=(), **spec):
    metadata = {"name": name, "namespace": "shop", "uid": name, "creationTimestamp": stamp(1)}
    if owner:
        metadata["ownerReferences"] = [{"kind": owner, "controller": True}]
    if failover is not None:
        metadata["annotations"] = {"csi.dfs/failover": failover}
    claimed = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    return {"metadata": metadata, "spec": {"nodeName": on, "volumes": [*claimed, *volumes], **spec}}


def persistent_volume(volume, claim, phase="Bound", driver="csi.dfs"):
    source = {"driver": driver, "volumeHandle": f"{volume}@{'0' * 32}"}
    return {
        "metadata": {"name": f"pv-{volume}"},
        "spec": {"csi": source, "claimRef": {"namespace": "shop", "name": claim}},
        "status": {"phase": phase},
    }
