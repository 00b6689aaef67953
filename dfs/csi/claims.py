"""The PersistentVolumes with which Kubernetes binds claims to their existing volumes again."""

from collections.abc import Callable, Iterable

from dfs.client.registry import CREATED, SEALED_KEY, VolumeInfo
from dfs.csi.identity import NAME
from dfs.csi.names import ACCESS_MODES, VolumeId, own_record
from dfs.csi.restores.tenures import all_tenures
from dfs.volume.block import RAW, fs_type_of
from dfs.volume.parameters import stored_limit

UNLIMITED = "1Pi"  # Kubernetes requires a capacity, which must cover the claim's request.
_MODES = {
    "MULTI_NODE_MULTI_WRITER": "ReadWriteMany",
    "SINGLE_NODE_SINGLE_WRITER": "ReadWriteOncePod",
    "MULTI_NODE_READER_ONLY": "ReadOnlyMany",
}
# COMPAT(0.3): it did not record the modes. Kubelet mounts with the first, which suits every claim.
_ANY_MODE = ("ReadWriteMany", "ReadWriteOnce", "ReadOnlyMany")


def persistent_volumes(
    volumes: Iterable[VolumeInfo], storage_class: str, key_secret: str, warn: Callable[[str], None]
) -> list[dict[str, object]]:
    """Return a manifest for each claim. `key_secret` names a Secret in the claim's namespace."""
    created = [info for info in volumes if info.state == CREATED]
    lasting = [(t, i) for i in created for t in all_tenures(i.name, i.params) if not t.until]
    newest: dict[str, VolumeInfo] = {}
    for tenure, info in sorted(lasting, key=lambda pair: pair[0].since):
        older = newest.get(tenure.claim, info)
        if older is not info:  # It was retained when its claim was deleted.
            warn(f"claim {tenure.claim} gets volume {info.name}, and not the older {older.name}")
        newest[tenure.claim] = info
    owners: dict[str, str] = {}  # by volume; each gets one PersistentVolume
    for claim, info in newest.items():
        record = own_record(info.name, info.params)
        if record and (info.name not in owners or claim == record.get("claim")):
            owners[info.name] = claim
    manifests = []
    for claim, info in sorted(newest.items()):
        if owners.get(info.name) != claim:
            warn(f"claim {claim} needs its static PersistentVolume for volume {info.name} again")
            continue
        if info.params.get(SEALED_KEY) and not key_secret:
            warn(f"volume {info.name} is encrypted: name the Secret of its key with --key-secret")
        manifests.append(_manifest(info, claim, storage_class, key_secret))
    return manifests


def _manifest(
    info: VolumeInfo, owner: str, storage_class: str, key_secret: str
) -> dict[str, object]:
    record = own_record(info.name, info.params)
    namespace, _, claim = owner.partition("/")
    modes = [_MODES.get(mode, "ReadWriteOnce") for mode in record.get(ACCESS_MODES, ())]
    handle = VolumeId(info.name, info.volume_id.hex())
    csi: dict[str, object] = {"driver": NAME, "volumeHandle": str(handle)}
    block = fs_type_of(info.params)
    if block and block != RAW:
        csi["fsType"] = block
    if record.get("shared"):
        csi["volumeAttributes"] = {"shared": "true"}
    if key_secret and info.params.get(SEALED_KEY):
        csi["nodeStageSecretRef"] = {"namespace": namespace, "name": key_secret}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": record["name"],
            "annotations": {"pv.kubernetes.io/provisioned-by": NAME},
        },
        "spec": {
            "capacity": {"storage": str(stored_limit(info.params.get("quota_bytes")) or UNLIMITED)},
            "accessModes": [*dict.fromkeys(modes or _ANY_MODE)],
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": storage_class,
            "claimRef": {"namespace": namespace, "name": claim},
            "csi": csi,
            **({"volumeMode": "Block"} if block == RAW else {}),
        },
    }
