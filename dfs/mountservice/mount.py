"""The request for a mount and the status of a mount, with their JSON forms."""

from dataclasses import dataclass, field, fields, replace
from pathlib import PurePath

from dfs.base.idmap import LAST
from dfs.block.options import divide
from dfs.errors import InvalidArgument
from dfs.mounts.fstab import program_arguments
from dfs.mounts.mount_options import find_conflict
from dfs.mountservice.messages import MountStatusBody
from dfs.volume.block import parse_fs_type

SECRETS = ("credential", "key")  # fields that must not appear in logs or in the mount list


@dataclass(frozen=True, slots=True)
class MountRequest:
    """A request for one mount.  Equal requests describe the same mount."""

    volume: str  # NAME, or NAME:/FOLDER
    target: str  # absolute path of an empty directory, which is created if necessary
    exclusive: bool = False
    read_only: bool = False
    options: tuple[str, ...] = ()  # as in /etc/fstab, such as `noexec` or `map-uid=1000:2000`
    # The content of a `credential.pem`, or of a user's file, which makes `cluster` unnecessary.
    credential: bytes | None = None
    key: bytes | None = None  # of an encrypted volume
    cluster: str | None = None  # a cluster file to use instead of the service's
    group: int | None = None  # see `dfs mount --gid`
    block: str = ""  # the type of a block volume; a raw one appears as TARGET/device

    def __post_init__(self) -> None:
        """Raises `InvalidArgument`."""
        object.__setattr__(self, "options", tuple(self.options))
        if not self.volume:
            raise InvalidArgument("a mount needs a volume")
        if not PurePath(self.target).is_absolute() or ".." in PurePath(self.target).parts:
            raise InvalidArgument(
                f"the target {self.target!r} must be an absolute path without `..`"
            )
        if conflict := find_conflict(
            {"read_only": self.read_only, "exclusive": self.exclusive}, ""
        ):
            raise InvalidArgument(conflict)
        if self.group is not None and not 0 <= self.group <= LAST:
            raise InvalidArgument(f"{self.group} is not a valid group ID")
        if self.block:
            self._check_block()

    def _check_block(self) -> None:
        parse_fs_type(self.block)
        if {"exclusive", "ro", "read-only"}.isdisjoint(self.all_options):
            raise InvalidArgument(
                "a block volume cannot be shared, because two kernels would corrupt its file"
                " system: mount it as exclusive"
            )
        divide(self.arguments())

    def arguments(self) -> list[str]:
        """Return the options and the folder as flags of `python -m fuse`."""
        folder = self.volume.partition(":")[2]
        # The explicit `survive` overrides `transport`, and a later `no-survive` overrides it.
        flags = program_arguments(["survive", *self.all_options])
        return flags if folder in ("", "/") else [*flags, f"--folder={folder}"]

    def __repr__(self) -> str:
        """Omits the secrets, because logs show this text."""
        shown = {name: value for name, value in self._given().items() if name not in SECRETS}
        return f"Mount({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    @property
    def all_options(self) -> tuple[str, ...]:
        """`options`, plus the access mode and the group in the same syntax."""
        mode = ["exclusive"] * self.exclusive + ["ro"] * self.read_only
        return (*mode, *self.options, *([] if self.group is None else [f"gid={self.group}"]))

    def _given(self) -> dict[str, object]:
        """The fields that differ from their defaults."""
        values = ((f, getattr(self, f.name)) for f in fields(self))
        return {f.name: value for f, value in values if value != f.default}

    def without_secret(self) -> MountRequest:
        """Return a copy that is safe to store and to show."""
        return replace(self, credential=None, key=None)

    def to_json(self) -> dict[str, object]:
        """Return the fields that differ from their defaults, with secrets as Latin-1 text."""
        return {
            name: value.decode("latin-1") if isinstance(value, bytes) else value
            for name, value in self._given().items()
        }

    @classmethod
    def from_json(cls, value: object) -> MountRequest:
        """Validate and decode a request; raises `InvalidArgument`."""
        kinds = {
            "volume": str,
            "target": str,
            "exclusive": bool,
            "read_only": bool,
            "options": list,
            "credential": str,
            "key": str,
            "cluster": str,
            "group": int,
            "block": str,
        }
        if not isinstance(value, dict):
            raise InvalidArgument("a mount is a JSON object with `volume` and `target`")
        for name, part in value.items():
            kind = kinds.get(name)
            if kind is None:
                raise InvalidArgument(
                    f"a mount has no field {name!r}; the fields are {', '.join(kinds)}"
                )
            if not isinstance(part, kind) or (kind is int and isinstance(part, bool)):
                raise InvalidArgument(f"{name!r} of a mount must be a {kind.__name__}")
        if not all(isinstance(option, str) for option in value.get("options", ())):
            raise InvalidArgument("each of the options of a mount must be a str")
        try:
            secrets = {name: value[name].encode("latin-1") for name in SECRETS if name in value}
            return cls(**{**value, **secrets})
        except (TypeError, UnicodeEncodeError) as e:
            raise InvalidArgument(f"not a valid mount: {e}") from None


def describe_fence(reason: str) -> str:
    """Return the message for the users of containers that have a fenced mount."""
    return f"the mount is fenced, so restart the containers that have it: {reason}"


@dataclass(frozen=True, slots=True)
class MountStatus:
    """The status of one mount of the service."""

    volume: str
    target: str
    options: tuple[str, ...]  # see `MountRequest.all_options`
    problem: str  # "" if the mount responds
    since: float  # Unix time of the request
    fenced: bool = False  # The mount stays unusable until a container asks for a new one.
    # The reasons by device number, for this mount and for replaced ones that containers still have.
    fences: dict[str, str] = field(default_factory=dict)
    # The reasons by pod UID, Docker container ID or process ID; see `broken_containers.py`.
    broken: dict[str, str] = field(default_factory=dict)
    block: str = ""  # see `MountRequest`

    @property
    def healthy(self) -> bool:
        """Whether the mount responds."""
        return not self.problem

    def to_json(self) -> MountStatusBody:
        """Return all fields, and `healthy`."""
        return {
            "volume": self.volume,
            "target": self.target,
            "options": self.options,
            "problem": self.problem,
            "since": self.since,
            "fenced": self.fenced,
            "fences": self.fences,
            "broken": self.broken,
            "block": self.block,
            "healthy": self.healthy,
        }

    @classmethod
    def from_json(cls, value: MountStatusBody) -> MountStatus:
        """Decode a status, ignoring the fields that newer services add."""
        return cls(
            volume=value["volume"],
            target=value["target"],
            options=tuple(value["options"]),
            problem=value["problem"],
            since=value["since"],
            fenced=value.get("fenced", False),
            fences=value.get("fences", {}),
            broken=value.get("broken", {}),
            block=value.get("block", ""),
        )
