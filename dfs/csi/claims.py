"""The PersistentVolumes with which Kubernetes binds claims to their existing volumes again."""

from collections.abc import Callable, Iterable

from dfs.client.registry import CREATED, SEALED_KEY, VolumeInfo
from dfs.csi.identity import NAME
from dfs.csi.names import ACCESS_MODES, VolumeId, own_record
from dfs.csi.restores.tenures import tenures_of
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
    own = [i for i in volumes if i.state == CREATED and own_record(i.name, i.params)]
    open_tenures = [(t, i) for i in own for t in tenures_of(i.name, i.params) if not t.until]
    newest: dict[str, VolumeInfo] = {}
    for tenure, info in sorted(open_tenures, key=lambda pair: pair[0].since):
        older = newest.get(tenure.claim, info)
        if older is not info:  # It was retained when its claim was deleted.
            warn(f"claim {tenure.claim} gets volume {info.name}, and not the older {older.name}")
        newest[tenure.claim] = info
    for info in newest.values():
        if info.params.get(SEALED_KEY) and not key_secret:
            warn(f"volume {info.name} is encrypted: name the Secret of its key with --key-secret")
    # A volume has one PersistentVolume, although static ones may have shared it with other claims.
    first_claims = {info.name: claim for claim, info in reversed(newest.items())}
    return [
        _manifest(newest[claim], claim, storage_class, key_secret)
        for claim in sorted(newest)
        if claim == first_claims[newest[claim].name]
    ]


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
