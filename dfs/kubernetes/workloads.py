"""The pods that must end before the storage stops."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import PurePosixPath

from dfs.kubernetes.api import PODS, KubernetesApi
from dfs.kubernetes.daemons import VOLUMES
from dfs.kubernetes.resources import PodResource, PodVolume

DRIVER = "csi.dfs"
DEFAULT_MOUNTS = "/var/lib/dfs/mnt"  # where `mount-default` mounts the volume `default`
APP = "app.kubernetes.io/name"
_CORDON = "node.kubernetes.io/unschedulable"

ClaimName = tuple[str, str]  # its namespace and name
ClaimVolumes = dict[ClaimName, str]


@dataclass(frozen=True, slots=True)
class WorkloadPod:
    """A pod that has a node and has not finished."""

    name: str  # NAMESPACE/NAME
    node: str
    volumes: frozenset[str]  # the names of the dfs volumes that it uses
    terminating: bool
    drainable: bool  # a drain removes it from its node for good


def workload_pods(
    api: KubernetesApi, namespace: str, ignored: Collection[str] = ()
) -> Iterator[WorkloadPod]:
    """Yield the pods of all namespaces, except the `ignored` components in dfs's `namespace`."""
    claims = claim_volumes(api)
    for pod in api.items(PODS):
        metadata = pod["metadata"]
        node = pod["spec"].get("nodeName")
        component = metadata["namespace"] == namespace and metadata.get("labels", {}).get(APP)
        terminating = "deletionTimestamp" in metadata
        finished = pod.get("status", {}).get("phase") in ("Succeeded", "Failed")
        if node and (terminating or not finished) and component not in ("mount-default", *ignored):
            name = f"{metadata['namespace']}/{metadata['name']}"
            volumes = frozenset(_volumes(pod, claims))
            yield WorkloadPod(name, node, volumes, terminating, terminating or not _stays(pod))


def pod_names(pods: Collection[WorkloadPod]) -> str:
    """List the first few pods for a message."""
    names = sorted(pod.name for pod in pods)
    return ", ".join(names[:5]) + (f" and {len(names[5:])} more" if names[5:] else "")


def claim_volumes(api: KubernetesApi) -> ClaimVolumes:
    """Return the name of the dfs volume of each claim that has one."""
    found: ClaimVolumes = {}
    for volume in api.items(VOLUMES):
        source = volume["spec"].get("csi", {})
        claim = volume["spec"].get("claimRef")
        # A retained volume still names its deleted claim, whose name may be in use again.
        is_stale = volume.get("status", {}).get("phase", "Bound") != "Bound"
        if source.get("driver") == DRIVER and claim and not is_stale:
            found[claim["namespace"], claim["name"]] = source["volumeHandle"].partition("@")[0]
    return found


def claim_of(pod: PodResource, volume: PodVolume) -> ClaimName | None:
    """Return the claim behind a volume in a pod's spec, if it has one."""
    metadata = pod["metadata"]
    if "ephemeral" in volume:
        return metadata["namespace"], f"{metadata['name']}-{volume['name']}"
    if "persistentVolumeClaim" in volume:
        return metadata["namespace"], volume["persistentVolumeClaim"]["claimName"]
    return None


def _volumes(pod: PodResource, claims: ClaimVolumes) -> Iterator[str]:
    for volume in pod["spec"].get("volumes", ()):
        if (claim := claim_of(pod, volume)) in claims:
            yield claims[claim]
        if PurePosixPath(volume.get("hostPath", {}).get("path", "")).is_relative_to(DEFAULT_MOUNTS):
            yield "default"


def _stays(pod: PodResource) -> bool:
    """Whether a drain skips the pod, or its successor may return to the cordoned node."""
    owners = {owner["kind"] for owner in pod["metadata"].get("ownerReferences", ())}
    return bool(owners & {"DaemonSet", "Node"}) or any(
        t.get("key", "") in ("", _CORDON) and t.get("effect", "") in ("", "NoSchedule")
        for t in pod["spec"].get("tolerations", ())
    )
