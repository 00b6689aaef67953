"""The types of a volume's journal entries, and their conversion from and to the stored fields.

Only this module knows the positions of the fields, which `dfs.volume.entries` lists. Each meaning
of a CLOSE has a type of its own. Distinguish entries with `isinstance`, because named tuples of
different types can be equal.
"""

from enum import IntEnum
from typing import Any, NamedTuple, assert_never

from dfs.base.codec import Buffer
from dfs.base.ids import NO_SESSION, Ino, NodeNumber, SessionId
from dfs.errors import Corrupt
from dfs.volume import entries
from dfs.volume.effects import DataPart, Effect
from dfs.volume.entries import JournalEntry
from dfs.volume.grants.host_fences import HostFence
from dfs.volume.records.labels import checkpoint_params
from dfs.volume.records.params import GrantFields, VolumeParams

# The fields of a `SessionEntry`, followed by those of the session's `LastCommit`.
SessionFields = tuple[SessionId, str, bytes, str, int, int, tuple[bool, ...]]


class CloseReason(IntEnum):
    """The second field of a CLOSE. A value of 0 or more is the GC cycle of a `MarkEntry`."""

    FLUSH = -1
    SUCCESSION = -2
    EVICTION = -3
    SURVEY = -4
    HOST_FENCE = -5
    WATCH = -6
    GRANTS = -7
    FORMAT = -8


class DataEntry(NamedTuple):
    """The effects of each session's accepted transactions, in order."""

    parts: tuple[DataPart, ...]


class GenesisEntry(NamedTuple):
    """Entry 1 of every journal, with its first replicas."""

    params: VolumeParams
    version: int
    members: tuple[NodeNumber, ...]


class ConfigEntry(NamedTuple):
    """The replicas of the journal change."""

    version: int
    members: tuple[NodeNumber, ...]


class SessionEntry(NamedTuple):
    """A session opens."""

    sid: SessionId
    mode: str
    nonce: bytes
    label: str  # the session's name, and possibly its owner after `OWNER_SEPARATOR`


class CloseEntry(NamedTuple):
    """Sessions end, and with them their leases."""

    sids: tuple[SessionId, ...]
    successor: SessionId = NO_SESSION  # the session that replaces them


class MarkEntry(NamedTuple):
    """A restore point, at which a new GC cycle may begin."""

    cycle: int


class FlushEntry(NamedTuple):
    """Sessions must commit their buffered changes."""


class SurveyEntry(NamedTuple):
    """Sessions must describe their locks."""


class WatchEntry(NamedTuple):
    """Sets the parameter "watched"."""


class EvictionEntry(NamedTuple):
    """A client is evicted; see `grants/evictions.py`. A later entry closes its sessions."""

    client: bytes
    sids: tuple[SessionId, ...]


class HostFenceEntry(NamedTuple):
    """The fence of a host is set or lifted."""

    fence: HostFence


class GrantsEntry(NamedTuple):
    """Locks were granted while a client was absent; see `metadata/leader/locking/absences.py`."""

    grants: tuple[GrantFields, ...]


class FormatEntry(NamedTuple):
    """Sets the parameter "format_6"."""

    allowed: bool


class VolumeLeaseEntry(NamedTuple):
    """The write lease on `/` goes to `holder`, or ends."""

    epoch: int
    holder: SessionId = NO_SESSION
    closed: SessionId = NO_SESSION  # a session that ends; `holder` is its successor


class SubtreeLeaseEntry(NamedTuple):
    """The subtree leases of `holder` change; see `grants/leases.py`."""

    epoch: int
    holder: SessionId
    step: int  # a `LeaseStep`
    roots: tuple[Ino, ...]
    closed: SessionId = NO_SESSION  # a session that ends; `holder` is its successor


class StoredControl(NamedTuple):
    """The leader's control state in a checkpoint; see `metadata/leader/sessions.py`."""

    version: int
    params: VolumeParams
    sessions: tuple[SessionFields, ...]
    epoch: int
    holder: SessionId
    tree_bytes: int

    def open_sessions(self) -> list[SessionEntry]:
        """The entries that have opened the sessions."""
        return [SessionEntry._make(row[: len(SessionEntry._fields)]) for row in self.sessions]


class CheckpointEntry(NamedTuple):
    """The tree `root` holds all entries up to `covered`."""

    covered: int
    root: bytes
    control: tuple[object, ...]  # It has its own version, and replicas do not need to read it.

    def read_control(self) -> StoredControl:
        """Name the fields of the control state; raises `Corrupt` if some are missing."""
        try:
            control = StoredControl._make(self.control[: len(StoredControl._fields)])
            return control._replace(params=checkpoint_params(control.params))
        except (TypeError, ValueError, KeyError) as e:
            raise Corrupt(f"malformed control state: {e}") from e

    def rolls_back(self, seq: int) -> bool:
        """Whether this entry, whose number is `seq`, replaces the state by an older one."""
        return self.read_control().params.get(entries.TIMELINE) == seq


class UnknownEntry(NamedTuple):
    """An entry of a newer release. Clients skip it, and a leader stops at it."""

    kind: int


LeaseEntry = VolumeLeaseEntry | SubtreeLeaseEntry
KnownEntry = (
    DataEntry
    | GenesisEntry
    | ConfigEntry
    | SessionEntry
    | CheckpointEntry
    | LeaseEntry
    | CloseEntry
    | MarkEntry
    | FlushEntry
    | SurveyEntry
    | WatchEntry
    | EvictionEntry
    | HostFenceEntry
    | GrantsEntry
    | FormatEntry
)
TypedEntry = KnownEntry | UnknownEntry


def pack_entry(entry: KnownEntry, *, stamp: int) -> bytes:
    """Encode an entry with its timestamp in ns."""
    body: tuple[object, ...] = entry
    kind = entries.CLOSE
    if isinstance(entry, DataEntry):
        kind = entries.DATA
    elif isinstance(entry, GenesisEntry):
        kind = entries.GENESIS
    elif isinstance(entry, ConfigEntry):
        kind = entries.CONFIG
    elif isinstance(entry, SessionEntry):
        kind = entries.SESSION
    elif isinstance(entry, CheckpointEntry):
        kind = entries.CHECKPOINT
    elif isinstance(entry, VolumeLeaseEntry):
        kind = entries.DELEGATION
        body = entry if entry.closed else (entry.epoch, entry.holder)
    elif isinstance(entry, SubtreeLeaseEntry):
        kind = entries.DELEGATION
        body = entry.epoch, NO_SESSION, entry.closed, (entry.holder, entry.step, entry.roots)
    elif isinstance(entry, CloseEntry):
        succession = (CloseReason.SUCCESSION, entry.successor) if entry.successor else ()
        body = entry.sids, *succession
    elif isinstance(entry, MarkEntry):
        body = (), entry.cycle
    elif isinstance(entry, FlushEntry):
        body = (), CloseReason.FLUSH
    elif isinstance(entry, SurveyEntry):
        body = (), CloseReason.SURVEY
    elif isinstance(entry, WatchEntry):
        body = (), CloseReason.WATCH
    elif isinstance(entry, EvictionEntry):
        body = (), CloseReason.EVICTION, (entry.client, entry.sids)
    elif isinstance(entry, HostFenceEntry):
        body = (), CloseReason.HOST_FENCE, entry.fence
    elif isinstance(entry, GrantsEntry):
        body = (), CloseReason.GRANTS, entry.grants
    elif isinstance(entry, FormatEntry):
        body = (), CloseReason.FORMAT, entry.allowed
    else:
        assert_never(entry)
    return entries.encode(kind, stamp, *body)


def pack_genesis(params: VolumeParams, members: tuple[NodeNumber, ...], *, stamp: int) -> bytes:
    """Encode the first entry of a journal."""
    return pack_entry(GenesisEntry(params, version=1, members=members), stamp=stamp)


def unpack_entry(data: Buffer) -> TypedEntry:
    """Decode an entry without its timestamp; raises `Corrupt` if it is malformed."""
    return typed_entry(entries.decode(data))


def unpack_genesis(data: Buffer) -> GenesisEntry:
    """Decode the first entry of a journal; raises `Corrupt` for any other."""
    entry = unpack_entry(data)
    if not isinstance(entry, GenesisEntry):
        raise Corrupt(f"a journal begins with a {type(entry).__name__} instead of its genesis")
    return entry


def typed_entry(stored: JournalEntry) -> TypedEntry:
    """Name the fields of an entry, and drop those that a newer release has appended.

    Raises `Corrupt` if a required field is missing.
    """
    kind, _, body = stored
    try:
        match kind:
            case entries.DATA:
                return DataEntry(body[0])
            case entries.CLOSE:
                return _typed_close(*body)
            case entries.DELEGATION:
                return _typed_delegation(*body)
            case entries.SESSION:
                return SessionEntry._make(body[: len(SessionEntry._fields)])
            case entries.CHECKPOINT:
                return CheckpointEntry._make(body[: len(CheckpointEntry._fields)])
            case entries.CONFIG:
                return ConfigEntry._make(body[: len(ConfigEntry._fields)])
            case entries.GENESIS:
                return GenesisEntry._make(body[: len(GenesisEntry._fields)])
    except (TypeError, ValueError, IndexError) as e:
        raise Corrupt(f"a journal entry of kind {kind} is malformed: {e}") from e
    return UnknownEntry(kind)


def _typed_close(sids: tuple[SessionId, ...], reason: int | None = None, *rest: Any) -> KnownEntry:
    if reason is not None and reason >= 0:
        return MarkEntry(cycle=reason)
    match reason:
        case CloseReason.FLUSH:
            return FlushEntry()
        case CloseReason.SUCCESSION:
            return CloseEntry(sids, successor=rest[0])
        case entries.JOURNALED if not rest:
            # COMPAT(0.2): its leader does not know this `round` of `vol.mark`, and writes it in
            # place of a GC cycle. The entry has no effect there.
            return CloseEntry(sids)
        case CloseReason.EVICTION:
            return EvictionEntry._make(rest[0])
        case CloseReason.SURVEY:
            return SurveyEntry()
        case CloseReason.HOST_FENCE:
            return HostFenceEntry(HostFence._make(rest[0]))
        case CloseReason.WATCH:
            return WatchEntry()
        case CloseReason.GRANTS:
            return GrantsEntry(grants=rest[0])
        case CloseReason.FORMAT:
            return FormatEntry(allowed=rest[0])
    return CloseEntry(sids)  # Newer releases rely on this reading of a reason that they add.


def _typed_delegation(
    epoch: int,
    holder: SessionId,
    closed: SessionId = NO_SESSION,
    subtrees: tuple[SessionId, int, tuple[Ino, ...]] | None = None,
    *_newer: object,
) -> LeaseEntry:
    if subtrees is None:
        return VolumeLeaseEntry(epoch, holder=holder, closed=closed)
    holder, step, roots = subtrees
    return SubtreeLeaseEntry(epoch, holder=holder, step=step, roots=roots, closed=closed)


def parts_in(entry: TypedEntry) -> tuple[DataPart, ...]:
    """The commits of an entry; none for a control entry."""
    return entry.parts if isinstance(entry, DataEntry) else ()


def effects_in(entry: TypedEntry) -> tuple[Effect, ...]:
    """All effects of an entry, in order; none for a control entry."""
    if not isinstance(entry, DataEntry):
        return ()
    if len(entry.parts) == 1:
        _, _, _, effects = entry.parts[0]
        return effects
    return tuple(effect for _, _, _, effects in entry.parts for effect in effects)


def closed_by(entry: TypedEntry) -> tuple[SessionId, ...]:
    """The sessions that end with an entry."""
    if isinstance(entry, CloseEntry):
        return entry.sids
    if isinstance(entry, LeaseEntry) and entry.closed:
        return (entry.closed,)
    return ()
