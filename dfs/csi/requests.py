"""Validates and parses the parts of CSI requests.  Invalid input raises `Refused`."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from dfs.base.idmap import LAST
from dfs.base.sizes import is_number
from dfs.client.volumes.site_names import check_site_name
from dfs.csi import messages
from dfs.csi.protocol import label
from dfs.csi.refusal import Refused, invalid
from dfs.csi.schema import ReceivedMessage
from dfs.errors import InvalidArgument
from dfs.geo.linking import FIRST_NAME
from dfs.mounts.fstab import program_arguments
from dfs.volume.block import EXT4, RAW, XFS
from dfs.volume.parameters import PARAMETERS, parse_params

log = logging.getLogger(__name__)


KINDS = ("", "dfs", "fuse.dfs", "fuseblk.dfs")  # the values of fs_type for an ordinary volume
# The mount for each access mode: (exclusive, read-only).
MODES = {
    "SINGLE_NODE_WRITER": (True, False),
    "SINGLE_NODE_SINGLE_WRITER": (True, False),
    "SINGLE_NODE_MULTI_WRITER": (True, False),
    "SINGLE_NODE_READER_ONLY": (False, True),
    "MULTI_NODE_READER_ONLY": (False, True),
    "MULTI_NODE_MULTI_WRITER": (False, False),
}
# This is a mount option, because an upgrade cannot change the parameters of a StorageClass. The
# mounts of all releases ignore options that begin with `x-`.
DATABASE = "x-dfs.database"
# Each restore point holds its own copy of a database's log and hot pages, so there are only few.
# Three days outlast a weekend.
DATABASE_POLICY = "10m:1h 4h:1d 1d:3d"


def require_fields(request: ReceivedMessage, *fields: str) -> None:
    """Raise `Refused` for fields that are missing."""
    for field in fields:
        given = getattr(request, field)
        # Only a nested protobuf message has a DESCRIPTOR. Other fields are missing if they are
        # empty.
        if not (request.HasField(field) if hasattr(given, "DESCRIPTOR") else given):
            raise invalid(f"{field} is missing")


@dataclass(frozen=True, slots=True)
class VolumeAccess:
    """The way in which a node mounts a volume."""

    exclusive: bool
    read_only: bool  # by the access mode; `options` may also make the mount read-only
    single: bool = False  # only one pod may use the volume
    group: int | None = None  # see `dfs mount --gid`
    options: tuple[str, ...] = ()
    block: str = ""  # the type of block volume that the capability names, if any

    @property
    def writes(self) -> bool:
        """Whether both the access mode and the options allow writing."""
        return not self.read_only and "--read-only" not in program_arguments(self.options)

    @classmethod
    def of(cls, capability: messages.VolumeCapability) -> VolumeAccess:
        """Parse a VolumeCapability."""
        access_type = capability.WhichOneof("access_type")
        if access_type is None:
            raise invalid("access_type is missing: ask for mount or block")
        mode = _mode(capability)
        if mode not in MODES:
            raise invalid(f"access mode {mode or 'UNKNOWN'} is not supported: {', '.join(MODES)}")
        mount = capability.mount
        block = RAW if access_type == "block" else block_type_for(mount.fs_type)
        group = mount.volume_mount_group
        if group and not (group.isascii() and is_number(group) and int(group) <= LAST):
            raise invalid(f"volume_mount_group {group!r} is not a numeric group ID")
        exclusive, read_only = MODES[mode]
        options = [one for flag in mount.mount_flags for one in flag.split(",") if one]
        try:
            arguments = program_arguments(options)
        except InvalidArgument as e:
            raise invalid(f"mount_flags: {e}") from None
        if read_only or "--read-only" in arguments:  # a read-only mount is never exclusive
            exclusive = False
            options = [one for one in options if one != "exclusive"]
        return cls(
            exclusive,
            read_only,
            mode == "SINGLE_NODE_SINGLE_WRITER",
            int(group) if group else None,
            tuple(options),
            block,
        )


def block_type_for(fs_type: str) -> str:
    """Return the type of block volume that an fs_type names, or "" for an ordinary volume."""
    if fs_type in KINDS:
        return ""
    if fs_type not in (EXT4, XFS):
        raise invalid(
            f"fs_type {fs_type!r} is not supported by dfs: omit it, or use {EXT4} or {XFS} for a"
            " block volume"
        )
    return fs_type


def access_modes(capabilities: Sequence[messages.VolumeCapability]) -> tuple[str, ...]:
    """Return the names of the requested access modes."""
    return tuple(map(_mode, capabilities))


def needs_sharing(capabilities: Sequence[messages.VolumeCapability]) -> bool:
    """Whether a new volume must be mounted shared although its access mode says one node.

    Kubelet stages a claim with the first of its access modes only.  For [ReadWriteOnce,
    ReadWriteMany], an exclusive mount would keep out the other nodes that the claim asks for.
    """
    accesses = [VolumeAccess.of(capability) for capability in capabilities]
    if accesses[0].read_only and any(access.writes for access in accesses):
        log.warning(
            "the first access mode is read-only, and Kubernetes mounts a volume with the first one"
            " only: list the mode that writes first"
        )
    many = any(_mode(capability).startswith("MULTI_NODE") for capability in capabilities)
    return many and any(access.exclusive for access in accesses)


def is_for_database(capabilities: Sequence[messages.VolumeCapability]) -> bool:
    """Whether the class asks for `DATABASE_POLICY` as the default of its new volumes."""
    return any(DATABASE in VolumeAccess.of(capability).options for capability in capabilities)


def check_site_access(capabilities: Sequence[messages.VolumeCapability]) -> None:
    """Raise `Refused` for access that promises a single writer, which a site cannot provide."""
    for capability in capabilities:
        exclusive = "--exclusive" in program_arguments(VolumeAccess.of(capability).options)
        if exclusive or not _mode(capability).startswith("MULTI_NODE"):
            raise invalid(
                "other clusters write to a site, so it allows only ReadWriteMany and ReadOnlyMany,"
                " without the mount option exclusive: give a database a mirror instead"
            )


def _mode(capability: messages.VolumeCapability) -> str:
    return label("VolumeCapability.AccessMode.Mode", capability.access_mode.mode)


@dataclass(frozen=True, slots=True)
class RequestedSize:
    """A size from `least` to `most` bytes.  A bound of 0 is unspecified."""

    least: int = 0
    most: int = 0

    @classmethod
    def of(
        cls, request: messages.CreateVolumeRequest | messages.ControllerExpandVolumeRequest
    ) -> RequestedSize:
        """Parse the optional capacity_range of a request."""
        given = request.capacity_range
        if given.required_bytes < 0 or given.limit_bytes < 0:
            raise invalid("capacity_range must not be negative")
        if 0 < given.limit_bytes < given.required_bytes:
            raise Refused("OUT_OF_RANGE", "limit_bytes is less than required_bytes")
        return cls(given.required_bytes, given.limit_bytes)

    @property
    def size(self) -> int:
        """The quota to set, or 0 for none.  It is not rounded, since both bounds may be equal."""
        return self.least or self.most

    def fits(self, size: int) -> bool:
        """Whether a volume with this quota satisfies the request; 0 means no quota."""
        return self.least <= (size or self.least) and (not self.most or 0 < size <= self.most)


ENCRYPT: Final = "encrypt"  # the registry stores the sealed volume key in place of this flag
_SETTINGS = [row.storage_class for row in PARAMETERS.values() if row.storage_class]
# A new redundancy converts all data, which outlasts a CSI call.
_MUTABLE = ["history", "historyMinimum", "historyBudget", "files"]
_FIXED = [name for name in _SETTINGS if name not in _MUTABLE]
_FOREIGN = "csi.storage.k8s.io/"  # prefix of informational parameters that Kubernetes adds
CLAIM = ("csi.storage.k8s.io/pvc/namespace", "csi.storage.k8s.io/pvc/name")


class RequestedLinks(NamedTuple):
    """The class parameters that link a volume to other clusters.  Each is a site name, or ""."""

    site: str = ""  # this cluster
    join: str = ""  # the cluster that already is a site of the volume
    mirror: str = ""  # the cluster that gets a mirror

    @classmethod
    def of(cls, given: Mapping[str, str]) -> RequestedLinks:
        """Parse the parameters of a class."""
        names = {name: given[name] for name in cls._fields if name in given}
        for name, text in names.items():
            try:
                check_site_name(text)
            except InvalidArgument as e:
                raise invalid(f"parameter {name}: {e}") from None
            if text in ("true", "false"):
                raise invalid(f"parameter {name} is the name of a cluster, not true or false")
        links = cls(**names)
        if links.join and not links.site:
            raise invalid("parameter join needs the parameter site, which names this cluster")
        if links.join and (fixed := [name for name in _FIXED if name in given]):
            raise invalid(f"a joining site gets {fixed[0]} from {links.join}: omit that parameter")
        # Without the parameter site, this cluster is called `FIRST_NAME`.
        ends = [*({"site": FIRST_NAME} | names).values()]
        if twice := [name for name in ends if ends.count(name) > 1]:
            raise invalid(f"two clusters are called {twice[0]}: site, join and mirror must differ")
        return links


def parameters(given: Mapping[str, str], *, mutable: bool = False) -> dict[str, object]:
    """Translate class parameters into volume parameters; `mutable` allows only mutable ones."""
    names = _MUTABLE if mutable else [*_SETTINGS, *RequestedLinks._fields]
    for name in given:
        if name not in names and (mutable or not name.startswith(_FOREIGN)):
            raise invalid(f"unknown parameter {name!r}; the parameters are {', '.join(names)}")
    try:
        return parse_params({name: given[name] for name in _SETTINGS if name in given})
    except InvalidArgument as e:
        raise invalid(str(e)) from None


def claim(given: Mapping[str, str]) -> str:
    """Return NAMESPACE/NAME of the volume's claim, if Kubernetes has passed it."""
    return "/".join(filter(None, (given.get(name) for name in CLAIM)))


PAGE_PREFIX = "after:"  # distinguishes the driver's page tokens from arbitrary text


def page[T](
    items: list[tuple[str, T]], request: messages.ListVolumesRequest | messages.ListSnapshotsRequest
) -> tuple[list[T], str]:
    """Return the requested page of a sorted list of (key, value), and the next token."""
    token = request.starting_token
    most = request.max_entries
    if most < 0:
        raise invalid("max_entries is negative")
    if token and not token.startswith(PAGE_PREFIX):
        raise Refused("ABORTED", "starting_token is not valid: start again without one")
    left = [item for item in items if not token or item[0] > token.removeprefix(PAGE_PREFIX)]
    shown = left[:most] if most else left
    more = len(shown) < len(left)
    return [value for _, value in shown], f"{PAGE_PREFIX}{shown[-1][0]}" if more else ""
