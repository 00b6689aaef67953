"""Maps the orchestrator's names and IDs of volumes and snapshots to those of dfs.

A CSI name has up to 128 bytes of any Unicode.  A name that is valid in dfs is used unchanged, so
that operators recognize it.  Any other name becomes `csi-` plus its hash.

A CSI ID contains the name and the dfs volume ID, so a later volume with the same name is distinct.
A bare volume name is also accepted as an ID, for manifests that are written manually.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypedDict, cast

from dfs.base.hashing import digest
from dfs.errors import VolumeNotFound
from dfs.volume.block import RAW
from dfs.volume.lineage import VolumeLineage
from dfs.volume.records.params import VolumeParams

RECORD: Final = "csi"  # the volume parameter that records the CreateVolume request
LINKS: Final = "links"  # a key of `RECORD`: the `RequestedLinks`
ACCESS_MODES: Final = "modes"  # a key of `RECORD`: the names of the requested CSI access modes
CLUSTER: Final = "cluster"  # a key of `RECORD`: the name of the Kubernetes cluster, if it has one
TENURES: Final = "tenures"  # a key of `RECORD`, also of volumes that the driver has not created
RESTORE: Final = "restore"  # a key of `RECORD`: the claim's annotations that name a source
FILLED: Final = "filled"  # a key of `RECORD`: the backup or past state that the volume began with
CREATOR = "the CSI driver"  # the author of a snapshot, as `dfs snapshot list` shows
DELETED_PREFIX = "csi-deleted-"  # for deleted volumes that still have snapshots
_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")  # valid for both volumes and snapshots
_VOLUME = re.compile(rf"({_PLAIN.pattern})(?:@([0-9a-f]{{32}}))?")
_SNAPSHOT = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,126})@([0-9a-f]{32})")


class CsiRecord(TypedDict, total=False):
    """The value of `RECORD`."""

    name: str  # the orchestrator's name
    source: str  # "volume ID", "snapshot ID", or ""
    claim: str  # NAMESPACE/NAME, or ""
    modes: Sequence[str]
    shared: bool
    links: Mapping[str, str]
    linked: bool
    sizes: Sequence[Sequence[int]]  # see `dfs.csi.sizes`
    was: str  # see `dfs.csi.deletion`
    tenures: Sequence[tuple[str, int, int, bool, str]]  # see `dfs.csi.restores.tenures`
    cluster: str
    restore: Mapping[str, str]
    filled: str
    task: str  # of a staging volume; see `dfs.csi.restores.staging`


def stored_record(params: Mapping[str, object]) -> CsiRecord:
    """Return the `RECORD` in a volume's parameters, or {}."""
    return cast("CsiRecord", params.get(RECORD, {}))


def dfs_name(given: str) -> str:
    """Return the dfs name for the orchestrator's name `given`."""
    if _PLAIN.fullmatch(given) and not given.startswith("csi-"):
        return given
    return f"csi-{digest(given.encode()).hex()[:40]}"


def linked_name(claim: str) -> str:
    """The name in all clusters of the volume of NAMESPACE/NAME.  A namespace has no dots."""
    return dfs_name(claim.replace("/", "."))


def own_record(name: str, params: VolumeParams) -> CsiRecord:
    """Return a volume's `RECORD`, or {} unless the driver created the volume under this name.

    A deleted volume keeps its record, and clones that 0.2 makes inherit that of their source.
    """
    record = stored_record(params)
    if "name" not in record:
        return {}
    created = linked_name(record["claim"]) if LINKS in record else dfs_name(record["name"])
    return record if created == name else {}


def describe_kind(block: str) -> str:
    """Name a kind of volume, and how a claim asks for it. `block` is "" for an ordinary one."""
    if block == RAW:
        return "a raw block volume, which needs `volumeMode: Block`"
    if block:
        return f"a block volume, which needs `volumeMode: Filesystem` and the fsType {block}"
    return "an ordinary volume, which needs `volumeMode: Filesystem` and no fsType"


def deleted_name(volume_id: bytes) -> str:
    """The name of a volume that was deleted and is kept for its snapshots."""
    return f"{DELETED_PREFIX}{volume_id.hex()}"


class VolumeId(NamedTuple):
    """The CSI ID of a volume.  `id` is "" if the ID was a bare name."""

    name: str
    id: str = ""

    @classmethod
    def parse(cls, text: str) -> VolumeId:
        """Raises `VolumeNotFound` if the driver cannot have issued this ID."""
        found = _VOLUME.fullmatch(text)
        if found is None:
            raise VolumeNotFound(f"no volume has the id {text!r}")
        return cls(found[1], found[2] or "")

    def matches(self, volume_id: bytes, params: VolumeParams) -> bool:
        """Whether the volume of this name is the one that is meant, or was restored from it."""
        former = VolumeLineage.of(self.name, params).former_ids
        return not self.id or bytes.fromhex(self.id) in (volume_id, *former)

    def __str__(self) -> str:
        return f"{self.name}@{self.id}" if self.id else self.name


class SnapshotId(NamedTuple):
    """The CSI ID of a snapshot: its name and the ID of its volume, which may be deleted."""

    name: str
    volume: str

    @classmethod
    def parse(cls, text: str) -> SnapshotId | None:
        """Returns None if the driver cannot have issued this ID."""
        found = _SNAPSHOT.fullmatch(text)
        return cls(found[1], found[2]) if found else None

    def __str__(self) -> str:
        return f"{self.name}@{self.volume}"
