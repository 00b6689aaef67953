"""Keyspaces: prefixes of the key-value store with a type, defaults and a quota.

Every metadata node stores the whole *catalog*. Catalogs merge in any order, because a keyspace's ID
is never reused and its state only advances:

    CREATING   The prefix is reserved, and nodes refuse requests for its keys.
    ACTIVE     Nodes serve it. The creator sets this only after **all** nodes have reserved it.
    DROPPING   Nodes refuse requests, and remove its rows.
    dropped    The prefix is free. This is set only when no node can regard the keyspace as active.

No two nodes can therefore accept writes to one key under different rules.

An encoded catalog is the magic `DFSKEYS`, a version byte, the BLAKE3 hash of the body, and the
body. That is the `dfs.base.codec` tuple (records of keyspaces, dropped IDs), each in ascending
order. The version is 2 if a keyspace is ordered, and otherwise 1. The layouts are the same, but a
node that knows only version 1 must not load an ordered keyspace, since it would misplace the keys.

An *ordered* keyspace is one with a separator; see `Keyspace.group_of`.
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.formatting import printable
from dfs.base.hashing import DIGEST_SIZE, digest
from dfs.errors import Corrupt, InvalidArgument, RemoteProtocolError, WrongVersion

MAGIC, VERSION, ORDERED_VERSION = b"DFSKEYS", 1, 2
SIBLINGS, LWW, COUNTER, SET, STRICT = TYPES = ("siblings", "lww", "counter", "set", "strict")
LOCAL_QUORUM = "local-quorum"
EACH_ZONE = "each-zone"
LEVELS = ("one", "quorum", "all", LOCAL_QUORUM, EACH_ZONE)
CREATING, ACTIVE, DROPPING = range(3)
STATE_NAMES = ("creating", "active", "dropping")
PUT, DELETE, INCREMENT, ADD, REMOVE = "put", "delete", "increment", "add", "remove"
OPERATIONS = {
    SIBLINGS: (PUT, DELETE),
    LWW: (PUT, DELETE),
    COUNTER: (INCREMENT, DELETE),
    SET: (ADD, REMOVE, DELETE),
    STRICT: (PUT, DELETE),
}
SETTINGS = ("level", "ttl", "quota")  # the fields that can change

ID_SIZE = 8
MAX_KEYSPACES = 1000
MAX_PREFIX = 128  # bytes
MAX_SEPARATOR = 16  # bytes
MAX_SUFFIX = 1024 - ID_SIZE  # bytes of a key after the prefix
MAX_TTL = 100 * 365 * 86400.0  # seconds
MAX_INCREMENT = (1 << 63) - 1
MAX_REQUEST_ID = 255  # characters
REQUEST_ID_PATTERN = f"[!#-~]{{1,{MAX_REQUEST_ID}}}"
REQUEST_IDS, REQUEST_ID_AGE = 1024, 30 * 86400.0  # IDs and seconds that a counter keeps per actor
MAX_MEMBERS = 1000  # of a set
MAX_MEMBER = 1024  # bytes
MEMBERS_PER_CALL = 100
FREE_TOMBSTONES = 1 << 30  # bytes that do not count towards a quota, or as many as the quota has
MERGED_ROOM = 4  # times its limit that an import accepts for a counter or a set


KeyspaceRecord = tuple[bytes, int, bytes, str, str, float, int, str, tuple[int, ...]]


class Keyspace(NamedTuple):
    """The definition of a keyspace.

    - `level`: the default consistency level, or "" for that of the cluster.
    - `ttl`: the default time to live in seconds, or 0 if values do not expire.
    - `quota`: the limit in bytes, or 0 for no limit.
    - `volume`: the name of the volume that stores a strict keyspace.
    - `revisions`: when each of the `SETTINGS` last changed, in microseconds.
    - `separator`: ends the part of a key that places it, or is b"" if the keyspace is not ordered.
    """

    id: bytes
    state: int
    prefix: bytes
    type: str
    level: str = ""
    ttl: float = 0.0
    quota: int = 0
    volume: str = ""
    revisions: tuple[int, ...] = (0,) * len(SETTINGS)
    separator: bytes = b""

    def record(self) -> KeyspaceRecord:
        """The fields for messages and files. The first is the ID followed by the separator.

        Both are permanent. Clients of release 0.4 treat that field as an opaque ID, so they can use
        an ordered keyspace, and the separator survives their changes and their backups.
        """
        return (self.id + self.separator, *self[1:-1])

    @classmethod
    def from_record(cls, record: KeyspaceRecord) -> Keyspace:
        """The reverse of `record`."""
        keyspace = cls(*record)
        return keyspace._replace(id=keyspace.id[:ID_SIZE], separator=keyspace.id[ID_SIZE:])

    @property
    def name(self) -> str:
        """The prefix as text, for messages."""
        return printable(self.prefix.decode(errors="backslashreplace"))

    def overlaps(self, prefix: bytes) -> bool:
        """Whether some key belongs to this keyspace and begins with `prefix`."""
        return prefix.startswith(self.prefix) or self.prefix.startswith(prefix)

    def group_of(self, key: bytes) -> bytes:
        """A key up to and including the first separator after the prefix, or b"" if it has none.

        All keys that begin with a group are in one partition.
        """
        at = key.find(self.separator, len(self.prefix)) if self.separator else -1
        return key[: at + len(self.separator)] if at >= 0 else b""

    def placed_by(self, key: bytes) -> bytes:
        """The bytes whose hash selects a key's partition: its group, or else the whole key."""
        return self.group_of(key) or key

    def changed(self, settings: Mapping[str, Any], now: int) -> Keyspace:
        """A newer definition. The time makes it outrank an earlier change that few nodes got."""
        revisions = tuple(
            max(revision + 1, now) if name in settings else revision
            for name, revision in zip(SETTINGS, self.revisions, strict=True)
        )
        return self._replace(revisions=revisions, **settings)

    def merge(self, other: Keyspace) -> Keyspace:
        """The later state, and the newer value of each setting, of two definitions with one ID."""
        newest = {
            name: max((k.revisions[i], getattr(k, name)) for k in (self, other))
            for i, name in enumerate(SETTINGS)
        }
        return self._replace(
            state=max(self.state, other.state),
            revisions=tuple(revision for revision, _ in newest.values()),
            **{name: value for name, (_, value) in newest.items()},
        )

    def check(self) -> None:
        """Raise `InvalidArgument` for an invalid setting."""
        if not 0 < len(self.prefix) <= MAX_PREFIX:
            raise InvalidArgument(
                f"the prefix of a keyspace must have 1 to {MAX_PREFIX} bytes, not"
                f" {len(self.prefix)}"
            )
        if self.type not in TYPES:
            raise InvalidArgument(f"unknown type {self.type!r}; the types are {', '.join(TYPES)}")
        if self.level not in ("", *LEVELS):
            raise InvalidArgument(
                f"unknown consistency level {self.level!r}; the levels are {', '.join(LEVELS)}"
            )
        if self.level and self.type == STRICT:
            raise InvalidArgument("a strict keyspace is always linearizable: omit the level")
        if self.volume and self.type != STRICT:
            raise InvalidArgument("only a strict keyspace is stored in a volume")
        if self.separator and self.type == STRICT:
            raise InvalidArgument(
                "a strict keyspace cannot be ordered: omit the separator, or choose another type"
            )
        if len(self.separator) > MAX_SEPARATOR:
            raise InvalidArgument(
                f"a separator must have at most {MAX_SEPARATOR} bytes, not {len(self.separator)}"
            )
        if self.ttl:
            check_ttl(self.ttl)
        if type(self.quota) is not int or not 0 <= self.quota < 1 << 63:
            raise InvalidArgument(f"a quota must be a number of bytes, not {self.quota!r:.60}")

    def require(self, operation: str) -> None:
        """Raise `InvalidArgument` unless the keyspace's type has this write operation."""
        if operation not in OPERATIONS[self.type]:
            raise InvalidArgument(
                f"keyspace {self.name} has the type {self.type}, which has no operation"
                f" {operation!s:.60}: use {' or '.join(OPERATIONS[self.type])}"
            )

    def lifetime(self, ttl: float | None) -> float:
        """The seconds that a value lives, or `inf`, if its write asks for `ttl`."""
        if ttl is None:
            return self.ttl or math.inf
        if ttl != math.inf:
            check_ttl(ttl)
        return ttl


def check_ttl(ttl: object) -> None:
    """Raise `InvalidArgument` unless `ttl` is a valid number of seconds."""
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not 0 < ttl <= MAX_TTL:
        raise InvalidArgument(
            f"a time to live must be more than 0 seconds and at most 100 years, not {ttl!r:.60}"
        )


def check_members(members: object) -> None:
    """Raise `InvalidArgument` unless one call may add or remove this tuple of members."""
    if type(members) is not tuple or not 0 < len(members) <= MEMBERS_PER_CALL:
        raise InvalidArgument(f"one call can add or remove 1 to {MEMBERS_PER_CALL} members")
    if any(type(member) is not bytes or len(member) > MAX_MEMBER for member in members):
        raise InvalidArgument(f"a member of a set must be at most {MAX_MEMBER} bytes")


def check_increment(amount: object) -> None:
    """Raise `InvalidArgument` unless a counter can change by `amount`."""
    if type(amount) is not int or abs(amount) > MAX_INCREMENT:
        raise InvalidArgument(f"an increment must be an integer within ±{MAX_INCREMENT}")


def check_request_id(request_id: object) -> None:
    """Raise `InvalidArgument` unless this is a request ID. All of them fit into an HTTP header."""
    if type(request_id) is not str or not re.fullmatch(REQUEST_ID_PATTERN, request_id):
        raise InvalidArgument(
            f"a request ID must be text of 1 to {MAX_REQUEST_ID} printable ASCII characters,"
            f" without spaces and double quotes, not {request_id!r:.60}"
        )


class KeyspaceCatalog:
    """An immutable set of keyspaces, and the IDs of the dropped ones."""

    def __init__(self, keyspaces: Iterable[Keyspace] = (), dropped: Iterable[bytes] = ()) -> None:
        self.dropped = frozenset(dropped)
        self.by_id: dict[bytes, Keyspace] = {}
        for k in sorted(keyspaces):
            if k.id not in self.dropped:
                self.by_id[k.id] = k if self.by_id.get(k.id, k) == k else k.merge(self.by_id[k.id])
        # The IDs of the keyspaces that are dropped, or are being dropped.
        self.discarded = self.dropped | {k.id for k in self.by_id.values() if k.state == DROPPING}
        # Prefixes overlap only until the loser of two concurrent creations is dropped.
        active_last = sorted(self.by_id.values(), key=lambda k: k.state == ACTIVE)
        self._by_prefix = {keyspace.prefix: keyspace for keyspace in active_last}
        self._lengths = sorted({*map(len, self._by_prefix)})

    def __bool__(self) -> bool:
        return bool(self.by_id)

    def find(self, key: bytes) -> Keyspace | None:
        """The keyspace of a key, in any state."""
        for length in self._lengths:
            if (found := self._by_prefix.get(key[:length])) is not None:
                return found
        return None

    def overlapping(self, prefix: bytes) -> list[Keyspace]:
        """The keyspaces that can have keys with this prefix, in the order of their prefixes."""
        found = (keyspace for keyspace in self.by_id.values() if keyspace.overlaps(prefix))
        return sorted(found, key=lambda keyspace: keyspace.prefix)

    def merge(self, other: KeyspaceCatalog) -> KeyspaceCatalog:
        """The newest state of every keyspace in either catalog."""
        keyspaces = (*self.by_id.values(), *other.by_id.values())
        return KeyspaceCatalog(keyspaces, self.dropped | other.dropped)

    def encode(self) -> bytes:
        """The canonical bytes, for nodes."""
        has_ordered = any(keyspace.separator for keyspace in self.by_id.values())
        return self._encode(ORDERED_VERSION if has_ordered else VERSION)

    def encode_for_clients(self) -> bytes:
        """COMPAT(0.4): its clients decode only version 1, which is safe as they place no keys."""
        return self._encode(VERSION)

    def _encode(self, version: int) -> bytes:
        body = pack(([k.record() for k in self.by_id.values()], sorted(self.dropped)))
        return MAGIC + bytes([version]) + digest(body) + body

    @classmethod
    def decode(cls, data: bytes) -> KeyspaceCatalog:
        """Raises `Corrupt` or `WrongVersion`."""
        start = len(MAGIC) + 1
        checksum = data[start : start + DIGEST_SIZE]
        body = data[start + DIGEST_SIZE :]
        if not data.startswith(MAGIC) or digest(body) != checksum:
            raise Corrupt("the catalog of keyspaces is damaged: its checksum does not match")
        if (version := data[len(MAGIC)]) not in (VERSION, ORDERED_VERSION):
            raise WrongVersion(f"the catalog of keyspaces has format {version}: upgrade dfs")
        try:
            records, dropped = unpack(body)
            # COMPAT(0.4): its clients drop a keyspace by the whole first field of its record.
            return cls(map(Keyspace.from_record, records), (name[:ID_SIZE] for name in dropped))
        except (RemoteProtocolError, TypeError, ValueError) as e:
            raise Corrupt(f"the catalog of keyspaces is damaged: {e}") from e
