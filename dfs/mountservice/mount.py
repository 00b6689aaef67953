"""What the mount service is asked for, and what it says of it; both travel as JSON."""

from dataclasses import dataclass, fields, replace
from pathlib import PurePath
from typing import Any

from dfs.admin.mount_options import find_conflict
from dfs.base.idmap import LAST
from dfs.errors import InvalidArgument

SECRETS = ("credential", "key")  # fields that nobody else may see


@dataclass(frozen=True, slots=True)
class MountRequest:
    """One mount that somebody wants; two that are equal are the same mount.

    `volume`: NAME, or NAME:/FOLDER for a part of it.  `target`: an absolute path of an empty
    directory, which is made if it is not there.  `options`: as in /etc/fstab, say `noexec` or
    `map-uid=1000:2000`.  `cluster`: the cluster file; None: the service's own.  `credential`: who
    the mount is to the cluster, the content of a `credential.pem` or of a user's file (`dfs user
    add`), which needs no `cluster`.  `key`: of an encrypted volume.  `group`: who is shown as the
    group of all files, with the rights of their owners.
    """

    volume: str
    target: str
    exclusive: bool = False
    read_only: bool = False
    options: tuple[str, ...] = ()
    credential: bytes | None = None
    key: bytes | None = None
    cluster: str | None = None
    group: int | None = None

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

    def __repr__(self) -> str:
        """Without secrets: this is what logs show."""
        shown = {name: value for name, value in self._given().items() if name not in SECRETS}
        return f"Mount({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    @property
    def all_options(self) -> tuple[str, ...]:
        """`options`, plus the access mode and the group in the same syntax."""
        mode = ["exclusive"] * self.exclusive + ["ro"] * self.read_only
        return (*mode, *self.options, *([] if self.group is None else [f"gid={self.group}"]))

    def _given(self) -> dict[str, Any]:
        """The fields that differ from their defaults."""
        values = ((f, getattr(self, f.name)) for f in fields(self))
        return {f.name: value for f, value in values if value != f.default}

    def without_secret(self) -> "MountRequest":
        """The same for everybody to see."""
        return replace(self, credential=None, key=None)

    def to_json(self) -> dict[str, Any]:
        """What is not as usual; secrets as text, which they mostly are."""
        return {
            name: value.decode("latin-1") if name in SECRETS else value
            for name, value in self._given().items()
        }

    @classmethod
    def from_json(cls, value: Any) -> "MountRequest":
        """Raises `InvalidArgument` that names what is wrong."""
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


@dataclass(frozen=True, slots=True)
class MountStatus:
    """One mount of the service: `problem` says what is wrong with it, "" if it answers.

    `since`: when it was asked for, seconds since 1970.  `options`: those of fstab, `exclusive` and
    `ro` among them.
    """

    volume: str
    target: str
    options: tuple[str, ...]
    problem: str
    since: float

    @property
    def healthy(self) -> bool:
        """Whether it answers."""
        return not self.problem

    def to_json(self) -> dict[str, Any]:
        """All of it."""
        return {f.name: getattr(self, f.name) for f in fields(self)} | {"healthy": self.healthy}

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> "MountStatus":
        """Passes over what newer services say."""
        known = {f.name: value[f.name] for f in fields(cls)}
        return cls(**{**known, "options": tuple(value["options"])})
