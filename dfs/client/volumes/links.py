"""The links of a volume to its mirrors and sites, which the registry stores as a parameter."""

import errno
import shlex
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Final

from dfs.errors import FsError, InvalidArgument
from dfs.volume.records.params import VolumeParams
from dfs.wire.geo_report import SOURCE

PARAMETER: Final = "geo"
COPY_OF: Final = "copy_of"  # marks a volume that was created for a link and has not been linked yet


@dataclass(frozen=True, slots=True)
class VolumeLinks:
    """The geo-replication settings of one volume; see `dfs.geo`."""

    volume: str  # its ID in hex, because the clones of older releases inherit all parameters
    site: str  # its name among its sites and mirrors
    group: str = ""  # identifies its active-active sites, if it is one
    peers: Mapping[str, tuple[str, str]] = field(default_factory=dict)  # name -> role, volume ID
    paused: bool = False
    policy: tuple[int, tuple[tuple[str, str], ...]] = (0, ())  # a `ConflictPolicy`
    revision: int = 0  # grows with every change

    @classmethod
    def of(cls, volume_id: bytes, params: VolumeParams) -> VolumeLinks | None:
        """The settings in a volume's registry parameters, or None if it is not replicated."""
        value = params.get(PARAMETER)
        return cls(**value) if value and value["volume"] == volume_id.hex() else None

    def as_params(self) -> dict[str, object]:
        """The registry parameter."""
        return {PARAMETER: asdict(self)}

    def named(self, role: str) -> list[str]:
        """The names of the peers with this role."""
        return sorted(name for name, (its_role, _) in self.peers.items() if its_role == role)

    @property
    def source(self) -> str:
        """The name of the peer that this volume is a mirror of, or ""."""
        return next(iter(self.named(SOURCE)), "")


def is_mirror(volume_id: bytes, params: VolumeParams) -> bool:
    """Whether only the geo-replication worker may change the volume."""
    links = VolumeLinks.of(volume_id, params)
    return links is not None and bool(links.source)


def sync_command(name: str, at: str = "NAME") -> str:
    """Return the command that gives a volume the files of a restore point, even at a site."""
    return shlex.join(["dfs", "sync", "--at", at, "--delete", f"{name}:/", f"{name}:/"])


def check_mode(name: str, volume_id: bytes, params: VolumeParams, mode: str) -> None:
    """Raise an error if the volume's links rule out a session of this mode."""
    links = VolumeLinks.of(volume_id, params)
    if links is not None and links.source and mode != "ro":
        raise FsError(
            f"volume {name} is a read-only mirror of {links.source}: mount it with --read-only,"
            f" make the change there, or fail over with `dfs mirror promote {name}`",
            errno.EROFS,
        )
    if links is not None and links.group and mode == "rwx":
        raise InvalidArgument(
            f"volume {name} is a site, so it cannot be used exclusively or replaced as a whole: run"
            f" `{sync_command(name)}` instead of a rollback, or make it an ordinary volume for good"
            f" with `dfs site remove {name} {links.site}`"
        )
