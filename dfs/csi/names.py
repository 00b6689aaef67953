"""Names and ids: what an orchestrator calls volumes and snapshots, and what dfs does.

An orchestrator names things in up to 128 bytes of any Unicode.  A name that dfs would take is taken
as it is, so that people find it again; any other becomes `csi-` and its hash.

Ids have the name and the id that dfs gave the volume: one that is made later under the same name is
not the same.  The name of a volume alone is an id, too, for people who write one by hand.
"""

import re
from typing import NamedTuple

from dfs.base.hashing import digest
from dfs.errors import VolumeNotFound

RECORD = "csi"  # the parameter of a volume that says what was asked for
CREATOR = "the CSI driver"  # who made a snapshot, as `dfs snapshot list` shows
DELETED_PREFIX = "csi-deleted-"  # names of volumes that were deleted and have snapshots still
_PLAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")  # volumes may be called so, and snapshots
_VOLUME = re.compile(rf"({_PLAIN.pattern})(?:@([0-9a-f]{{32}}))?")
_SNAPSHOT = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,126})@([0-9a-f]{32})")


def dfs_name(given: str) -> str:
    """What dfs calls what an orchestrator calls `given`."""
    if _PLAIN.fullmatch(given) and not given.startswith("csi-"):
        return given
    return f"csi-{digest(given.encode()).hex()[:40]}"


def deleted_name(volume_id: bytes) -> str:
    """The name of a volume that was deleted and is kept for its snapshots."""
    return f"{DELETED_PREFIX}{volume_id.hex()}"


class VolumeId(NamedTuple):
    """A volume, as an orchestrator remembers it; `id` is "" if a person wrote it."""

    name: str
    id: str = ""

    @classmethod
    def parse(cls, text: str) -> "VolumeId":
        """Raises `VolumeNotFound` for what is none of ours."""
        found = _VOLUME.fullmatch(text)
        if found is None:
            raise VolumeNotFound(f"no volume has the id {text!r}")
        return cls(found[1], found[2] or "")

    def __str__(self) -> str:
        """As `parse` reads it."""
        return f"{self.name}@{self.id}" if self.id else self.name


class SnapshotId(NamedTuple):
    """A snapshot: its name, and the id of its volume, which may have been deleted since."""

    name: str
    volume: str

    @classmethod
    def parse(cls, text: str) -> "SnapshotId | None":
        """None for what is none of ours."""
        found = _SNAPSHOT.fullmatch(text)
        return cls(found[1], found[2]) if found else None

    def __str__(self) -> str:
        """As `parse` reads it."""
        return f"{self.name}@{self.volume}"
