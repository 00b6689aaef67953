"""Authorization: the volumes and KV keys that an operator has granted to a user.

A user's record is the KV entry `user/NAME` in the cluster's own namespace. Each daemon reads the
records of its connected users. A certificate carries only the user name and a credential ID.

Any user may read a chunk or a tree node by its ID. IDs are digests and users cannot list them, so a
user learns an ID only from a granted volume.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import assert_never

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.base.ids import SYSTEM_VOLUME
from dfs.errors import Corrupt, InvalidArgument, RemoteProtocolError
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Permission

FORMAT = 1
PREFIX = b"user/"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
FOR_OPERATORS = "it requires operator access"


@dataclass(frozen=True, slots=True)
class Grants:
    """One user's access rights."""

    credential: bytes  # the ID of the user's valid credential
    admin: bool = False  # has operator access
    until: int = 0  # ns of wall time; 0: for ever
    volumes: Mapping[bytes, tuple[str, bool]] = field(default_factory=dict)  # id -> name, writes
    keys: tuple[bytes, ...] = ()  # prefixes
    user: str = field(default="", compare=False)  # the user's name, if known
    read_keys: tuple[bytes, ...] = ()  # prefixes that the user may only read
    history: frozenset[str] = frozenset()  # names in `volumes` whose restore points are granted
    rotating: bool = False  # a planned rotation has issued the `successor`

    @property
    def successor(self) -> bytes:
        """The ID that a planned rotation gives to the next credential; empty if there is none.

        It is always valid, but no certificate has it before that rotation. It is derived, because
        commands of older releases drop the fields that they do not know. Any command that revokes
        the credential at once chooses a random ID, and so revokes the successor too.
        """
        return digest(b"successor of " + self.credential)[: len(self.credential)]

    @property
    def newest_credential(self) -> bytes:
        """The ID for new credential files and access keys."""
        return self.successor if self.rotating else self.credential

    def accepts(self, credential: str) -> bool:
        """Whether the credential with this ID, in hex, is valid."""
        if not credential:
            return False
        return credential == self.credential.hex() or credential == self.successor.hex()

    @property
    def readable_keys(self) -> tuple[bytes, ...]:
        """All granted prefixes."""
        return self.keys + self.read_keys

    def has_history(self, volume: bytes) -> bool:
        """Whether the user may read the restore points of a volume."""
        if volume not in self.volumes:
            return False
        name, _ = self.volumes[volume]
        return name in self.history

    def encode(self) -> bytes:
        """Encode the value of the KV entry."""
        volumes = tuple((name, volume, rw) for volume, (name, rw) in sorted(self.volumes.items()))
        fields = FORMAT, self.credential, self.admin, self.until, volumes, self.keys
        optional = [self.read_keys, tuple(sorted(self.history)), self.rotating]
        while optional and not optional[-1]:
            optional.pop()
        return pack((*fields, *optional))

    @classmethod
    def decode(cls, data: bytes) -> Grants:
        """Decode the value of the KV entry; raises `Corrupt`."""
        try:
            form, credential, admin, until, volumes, keys, *optional = unpack(data)
            if form != FORMAT:
                raise Corrupt(f"a user's record has format {form}: upgrade this node")
            granted = {volume: (name, writes) for name, volume, writes in volumes}
            read_keys, history, rotating = [*optional, (), (), ()][:3]
            return cls(
                credential,
                admin,
                until,
                granted,
                keys,
                "",
                read_keys,
                frozenset(history),
                bool(rotating),
            )
        except (TypeError, ValueError, RemoteProtocolError) as e:
            raise Corrupt(f"a user's record is damaged: {e}") from e

    def refuses(self, method: str, args: WireTuple) -> str:
        """Return why the user may not send this request, or "". `args` must be validated."""
        # Clients import this module too, and need not load the declarations of all methods.
        from dfs.wire.catalogue import DECLARATIONS

        declared = DECLARATIONS.get(method)
        if declared is None or declared.needs is Permission.OPERATOR:
            return FOR_OPERATORS
        if declared.needs is Permission.NOTHING:
            return ""
        request = declared.request.decode(args)
        needs = (
            declared.needs if isinstance(declared.needs, Permission) else declared.needs(request)
        )
        match needs:
            case Permission.READ | Permission.WRITE | Permission.HISTORY:
                if hasattr(request, "volume"):
                    return self._refuses_volume(request.volume, needs)
                refusals = (self._refuses_volume(volume, needs) for volume in request.volumes)
                return next(filter(None, refusals), "")
            case Permission.READ_KEY | Permission.WRITE_KEY:
                key = request.key if hasattr(request, "key") else request.prefix
                return self.refuses_key(key, write=needs is Permission.WRITE_KEY)
            case Permission.WRITE_ANYWHERE:
                writes = any(writes for _, writes in self.volumes.values())
                return "" if writes else "the user has no write grant for any volume"
            case Permission.NOTHING:
                return ""
            case Permission.OPERATOR:
                return FOR_OPERATORS
        assert_never(needs)

    def _refuses_volume(self, volume: bytes, needs: Permission) -> str:
        if volume == SYSTEM_VOLUME:
            return "the volume registry and its history require operator access"
        name, writes = self.volumes.get(volume, ("", False))
        if not name:
            return "the user has no grant for this volume"
        if needs is Permission.WRITE and not writes:
            return (
                f"the user has a read-only grant for volume {name}: ask an operator for write"
                f" access (`dfs user grant USER {name}:rw`)"
            )
        if needs is Permission.HISTORY and not self.has_history(volume):
            return (
                f"the user's grant does not include the history of volume {name}: ask an operator"
                f" for it (`dfs user grant USER {name}:{'rw' if writes else 'ro'}+history`)"
            )
        return ""

    def refuses_key(self, key: bytes, *, write: bool) -> str:
        """Return why a restricted user may not use a key, or all keys with this prefix, or ""."""
        if key.startswith(self.keys):
            return ""
        if key.startswith(self.read_keys):
            return "the user has a read-only grant for this key" if write else ""
        if not self.readable_keys:
            return "the user has no grant for KV keys"
        prefixes = ", ".join(key.decode(errors="replace") for key in self.readable_keys)
        return f"the user's grant covers only keys that begin with {prefixes}"


def check_name(name: str) -> None:
    """Raise `InvalidArgument` unless `name` is a valid user name."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid user name: use 1 to 63 letters (a to z), digits, dots,"
            " dashes and underscores, beginning with a letter or digit"
        )


def decode_siblings(values: tuple[bytes, ...]) -> list[Grants]:
    """Decode the values of a user's KV entry. A rotation that one has finished ends in all."""
    found = [Grants.decode(value) for value in values]
    credentials = {grants.credential for grants in found}
    return [
        replace(grants, credential=grants.successor, rotating=False)
        if grants.successor in credentials
        else grants
        for grants in found
    ]


def merge_siblings(values: tuple[bytes, ...]) -> Grants | None:
    """The rights that all siblings of a user's KV entry grant; None if there is no such user.

    Siblings are values that were written concurrently. If their credentials differ, the result is
    None too.
    """
    found = decode_siblings(values)
    if not found or len({grants.credential for grants in found}) > 1:
        return None
    first, *others = found
    shared = {
        volume: (name, writes and all(o.volumes[volume][1] for o in others))
        for volume, (name, writes) in first.volumes.items()
        if all(volume in o.volumes for o in others)
    }
    ends = [grants.until for grants in found if grants.until]
    keys = tuple(key for key in first.keys if all(key in o.keys for o in others))
    readable = (key for key in first.readable_keys if all(key in o.readable_keys for o in others))
    return Grants(
        first.credential,
        all(grants.admin for grants in found),
        min(ends, default=0),
        shared,
        keys,
        read_keys=tuple(key for key in readable if key not in keys),
        history=frozenset(
            name
            for volume, (name, _) in shared.items()
            if all(g.has_history(volume) for g in found)
        ),
        rotating=any(grants.rotating for grants in found),
    )
