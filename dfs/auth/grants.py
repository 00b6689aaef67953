"""What a user may ask for: the volumes and keys that an operator has granted him.

A user's record is a register of the cluster's own space, `user/NAME`; every daemon to which he is
connected reads it.  His certificate says only who he is, and which of his credentials that is.

Whoever knows the id of a chunk or a tree node may read it: ids are digests, and nothing lists them
for users, so who knows one was granted the volume that names it.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from dfs.base.codec import pack, unpack
from dfs.base.ids import SYSTEM_VOLUME, USER_SPACE
from dfs.errors import Corrupt, InvalidArgument, RemoteProtocolError

FORMAT = 1
PREFIX = b"user/"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
FOR_OPERATORS = "it requires operator access"
_FREE = frozenset(
    [
        "ping",
        "map.get",
        "node.status",
        "gc.wanted",
        "auth.volumes",
        "blob.get",
        "chunk.door",  # every reader asks; a user is answered that there is none
        "chunk.get",
        "chunk.report",
    ]
)
_STORES = frozenset(("chunk.put", "chunk.touch", "chunk.sync"))
_OPENS = frozenset(("vol.open", "vol.succeed"))
_READS = _OPENS | {
    "vol.watch",
    "vol.follow",
    "vol.held",
    "vol.sync",
    "vol.close",
    "vol.withdraw",
    "vol.usage",
    "vol.flushed",
    "vol.lock",
    "vol.granted",
}
_CHANGES = frozenset(
    ("vol.commit", "vol.delegate", "vol.return", "vol.lead", "intent.open", "intent.log")
)
_KEYS = frozenset(("kv.get", "kv.put", "kv.scan"))
_TOLD = frozenset(
    [
        "role",
        "number",
        "name",
        "map_epoch",
        "forks",
        "version",
        "commit",
        "used",
        "reclaimable",
        "gives_back",
        "searched",
        "disk_total",
        "disk_free",
        "disk_room",
        "disk_level",
        "journals_full",
        "lenient",
    ]
)
_OF_COPIES = {"chunk.put": 3, "chunk.touch": 2}  # first argument that only servers send


@dataclass(frozen=True, slots=True)
class Grants:
    """See the module's docstring."""

    credential: bytes  # the id of the one that is good
    admin: bool = False  # may do what operators may
    until: int = 0  # ns of wall time; 0: for ever
    volumes: Mapping[bytes, tuple[str, bool]] = field(default_factory=dict)  # id -> name, writes
    keys: tuple[bytes, ...] = ()  # prefixes
    user: str = field(default="", compare=False)  # whose they are, where that is known

    def encode(self) -> bytes:
        """The value of the register."""
        volumes = tuple((name, volume, rw) for volume, (name, rw) in sorted(self.volumes.items()))
        return pack((FORMAT, self.credential, self.admin, self.until, volumes, self.keys))

    @classmethod
    def decode(cls, data: bytes) -> "Grants":
        """Raises `Corrupt`."""
        try:
            form, credential, admin, until, volumes, keys, *_ = unpack(data)
            if form != FORMAT:
                raise Corrupt(f"a user's record has format {form}: upgrade this node")
            granted = {volume: (name, writes) for name, volume, writes in volumes}
            return cls(credential, admin, until, granted, keys)
        except (TypeError, ValueError, RemoteProtocolError) as e:
            raise Corrupt(f"a user's record is damaged: {e}") from e

    def refuses(self, method: str, args: tuple[Any, ...]) -> str:
        """Why a request is not for this user, "" if it is.

        The arguments are as the catalogue says.
        """
        if method in _FREE:
            return ""
        if method in _STORES:
            copies = any(args[_OF_COPIES.get(method, len(args)) :])
            writes = any(writes for _, writes in self.volumes.values())
            return "" if writes and not copies else "the user has no write grant for any volume"
        if method == "vol.usages":
            refusals = (self.refuses("vol.usage", (volume,)) for volume in args[0])
            return next(filter(None, refusals), "")
        if method in _READS or method in _CHANGES:
            if args[0] == SYSTEM_VOLUME:
                return "the volume registry and its history require operator access"
            name, writes = self.volumes.get(args[0], ("", False))
            if not name:
                return "the user has no grant for this volume"
            changes = method in _CHANGES or (method in _OPENS and args[1] != "ro")
            if changes and not writes:
                return (
                    f"the user has a read-only grant for volume {name}: use `dfs mount --read-only`"
                )
            return ""
        if method in _KEYS and args[0] == USER_SPACE:
            mine = any(args[1].startswith(prefix) for prefix in self.keys)
            return "" if mine else self._other_keys()
        return FOR_OPERATORS

    def _other_keys(self) -> str:
        if not self.keys:
            return "the user has no grant for KV keys"
        prefixes = ", ".join(key.decode(errors="replace") for key in self.keys)
        return f"the user's grant covers only keys that begin with {prefixes}"


def check_name(name: str) -> None:
    """Raise `InvalidArgument` unless a user can be called that."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid user name: use 1 to 63 letters (a to z), digits, dots,"
            " dashes and underscores, beginning with a letter or digit"
        )


def merge_siblings(values: tuple[bytes, ...]) -> Grants | None:
    """What a register says; None if there is no such user.

    Of values written at the same time only that counts which each of them grants.
    """
    found = [Grants.decode(value) for value in values]
    if not found or len({grants.credential for grants in found}) > 1:
        return None
    first, *others = found
    shared = {
        volume: (name, writes and all(o.volumes[volume][1] for o in others))
        for volume, (name, writes) in first.volumes.items()
        if all(volume in o.volumes for o in others)
    }
    ends = [grants.until for grants in found if grants.until]
    return Grants(
        first.credential,
        all(grants.admin for grants in found),
        min(ends, default=0),
        shared,
        tuple(key for key in first.keys if all(key in o.keys for o in others)),
    )


def status_for(grants: Grants | None, status: dict[str, Any]) -> dict[str, Any]:
    """What a daemon tells of itself: to users how full it is, no names and no errors of others."""
    return status if grants is None else {k: v for k, v in status.items() if k in _TOLD}
