"""The methods that inspect and administer volumes, their history and their clients."""

from typing import Annotated, NamedTuple

from dfs.base.ids import SessionId
from dfs.volume.entries import JOURNALED, SAME
from dfs.wire.arguments import BYTES, ArgumentType, blob, many, or_none, text
from dfs.wire.fields import Count, Flag, Hash, Id, Integer, Sid, VolumeIds
from dfs.wire.message_format import NO_FIELDS, WireTuple
from dfs.wire.method import ANYBODY, NODE, OPERATOR, PROGRAM, Method, Permission
from dfs.wire.volume_fields import (
    Entries,
    Label,
    LeaderReply,
    ReplicaRequest,
    SeqReply,
    VolumeRequest,
    audit_volume,
)

_PAIR = ArgumentType(
    "a volume id and text", test=lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, str]
)

Host = Annotated[str, text(64)]
EncodedError = tuple[int, str, WireTuple]  # the arguments of `dfs.errors.from_wire`


class VolumesRequest(NamedTuple):
    volumes: VolumeIds


class UsageReply(NamedTuple):
    usage: bytes | None
    quota: bytes | None
    copies: bytes | None
    quota_bytes: int
    quota_inodes: int
    directory_quotas: bytes | None = None


USAGE = Method(
    "vol.usage",
    VolumeRequest,
    UsageReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns the values of the items USAGE, QUOTA, COPIES and DIRECTORY_QUOTAS (None for an"
    " absent one) and the quota that the volume was created with. A majority confirms the reply."
    " The request opens no session and recalls no write lease.",
)


class UsageOutcome(NamedTuple):
    usage: WireTuple | None  # Its length varies, so the caller applies `USAGE.reply.decode`.
    error: EncodedError | None


class UsagesReply(NamedTuple):
    volumes: tuple[UsageOutcome, ...]


USAGES = Method(
    "vol.usages",
    VolumesRequest,
    UsagesReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Runs `vol.usage` for each volume, in order. An error is (code, message, details).",
)


class SummarizedSession(NamedTuple):
    sid: SessionId
    name: str
    mode: str
    idle: float | None
    has_write_lease: bool
    transactions: int


class ReplicaSummary(NamedTuple):
    usage: WireTuple | None  # as in `UsageOutcome`
    sessions: tuple[SummarizedSession, ...]
    error: EncodedError | None


class SummariesReply(NamedTuple):
    volumes: tuple[ReplicaSummary, ...]


SUMMARIES = Method(
    "vol.summaries",
    VolumesRequest,
    SummariesReply,
    senders=OPERATOR,
    repeatable=True,
    about="Describes volumes from this node's replicas, without a session or an election, so the"
    " reply may be out of date. `usage` is as of `vol.usage`. Only a leader lists sessions, each"
    " as (sid, name, mode, seconds since its last request or None, holds a write lease,"
    " transactions).",
)


class PeekRequest(NamedTuple):
    volume: Id
    have: Count


class PeekReply(NamedTuple):
    seq: int
    covered: int
    root: bytes
    entries: Entries


PEEK = Method(
    "vol.peek",
    PeekRequest,
    PeekReply,
    senders=OPERATOR,
    repeatable=True,
    about="Returns the newest checkpoint of this node's replica, and the oldest entries after both"
    " `covered` and `have`. Like `vol.summaries`, it changes nothing and may be out of date."
    " Errors: NotHome.",
)


class VolumeDeleteRequest(NamedTuple):
    volume: Id
    force: Flag
    name: Label
    hops: Count | None = None


DELETE = Method(
    "vol.delete",
    VolumeDeleteRequest,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    audit=audit_volume,
    about="Ends the volume and its sessions; later opens fail with VolumeDeleted. Idempotent."
    " `name` identifies the caller in messages. Errors: InUse if a live session has the volume"
    " open and `force` is not set.",
)


class EndedReply(NamedTuple):
    volumes: tuple[bytes, ...]


ENDED = Method(
    "vol.ended",
    VolumesRequest,
    EndedReply,
    senders=NODE,
    repeatable=True,
    about="Returns those of the volumes that, to this node's knowledge, have ended and have no"
    " session left.",
)


class ClosedRequest(NamedTuple):
    volumes: Annotated[tuple[tuple[bytes, str], ...], many("(volume, why)", _PAIR)]


CLOSED = Method(
    "vol.closed",
    ClosedRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Lists the volumes in which users have exceeded the quota. Users may only delete in"
    " these volumes. The restriction is lifted for all other volumes.",
)


class MarkRequest(NamedTuple):
    volume: Id
    round: Integer
    hops: Count | None = None


class WritingSession(NamedTuple):
    name: str
    reports_gc_cycle: bool


class MarkReply(NamedTuple):
    cycle: int
    marked: int
    covered: int
    root: bytes
    stamp: int
    writers: tuple[WritingSession, ...]
    leader: int


def _mark_needs(request: MarkRequest) -> Permission:
    """A user needs a grant for the volume's history, and may only send a `round` of 0 or -3."""
    return Permission.HISTORY if request.round in (SAME, JOURNALED) else Permission.OPERATOR


MARK = Method(
    "vol.mark",
    MarkRequest,
    MarkReply,
    senders=ANYBODY,
    needs=_mark_needs,
    repeatable=True,
    about="Checkpoints the current state as a tree. A `round` above 0 starts that GC cycle, and"
    " later commits are validated against it. -1 starts the next cycle, 0 starts none, and -2"
    " starts none but always writes an entry. Otherwise no entry is written if nothing has changed"
    " since the last tree. -3 is like 0, but replays no intents first.\n"
    "`covered` is the last entry in the tree `root`. The caller repeats the request until"
    " `covered` reaches `marked`. `stamp` is the time of the newest entry in nanoseconds."
    " `writers` are the sessions open for writing.",
)


class WroteReply(NamedTuple):
    previous: tuple[str, ...]
    current: tuple[str, ...]
    leader: int


WROTE = Method(
    "vol.wrote",
    VolumeRequest,
    WroteReply,
    senders=ANYBODY,
    needs=Permission.HISTORY,
    repeatable=True,
    about="Returns the names of the sessions that changed the volume: first between the last two"
    " GC cycles' MARK entries, then since the last one. The lists can be incomplete after a"
    " failover.",
)


class VolumeHistoryReply(NamedTuple):
    restore_points: tuple[tuple[int, int, bytes, str, tuple[str, ...]], ...]


HISTORY = Method(
    "vol.history",
    ReplicaRequest,
    VolumeHistoryReply,
    senders=ANYBODY,
    needs=Permission.HISTORY,
    repeatable=True,
    about="Returns the restore points of a volume, without pins, each as (seq, time, root,"
    ' snapshot name or "", (made_by, ...)). It is sent to a replica of the system volume. A user'
    " needs the right `+history`, as for `vol.pin`, `vol.wrote` and a `vol.mark` that starts no GC"
    " cycle.",
)


class PinRequest(NamedTuple):
    volume: Id
    token: Annotated[bytes, blob(4)]
    root: Annotated[bytes | None, or_none(BYTES)]
    by: Label


PIN = Method(
    "vol.pin",
    PinRequest,
    NO_FIELDS,
    senders=ANYBODY,
    needs=Permission.HISTORY,
    repeatable=True,
    about="Makes or renews the caller's pin `token`, which retains the tree `root` for a day. None"
    " removes the pin. It is sent to a replica of the system volume. Errors: NotFound if"
    " `vol.history` does not list the tree, InvalidArgument if the user has too many pins in this"
    " volume.",
)


class RollbackRequest(NamedTuple):
    volume: Id
    sid: Sid
    root: Hash
    force: Flag
    hops: Count | None = None


ROLLBACK = Method(
    "vol.rollback",
    RollbackRequest,
    SeqReply,
    senders=OPERATOR,
    repeatable=True,
    audit=audit_volume,
    about="Resets the volume to the tree `root`, which must be listed in the system volume."
    " Idempotent. `sid` is an exclusive session without the write lease. Errors: Fenced; InUse if"
    " another live session has the volume open, unless `force` ends it.",
)


class ListedLease(NamedTuple):
    root: int
    write: bool
    shared: bool


class ListedSession(NamedTuple):
    sid: SessionId
    name: str
    user: str | None
    mode: str
    idle: float | None  # seconds
    leases: tuple[ListedLease, ...]
    evicted: bool


class VolumeClientsReply(NamedTuple):
    sessions: tuple[ListedSession, ...]


CLIENTS = Method(
    "vol.clients",
    VolumeRequest,
    VolumeClientsReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Lists the open sessions with their leases. A majority confirms the reply.",
)


class ListedReader(NamedTuple):
    name: str
    user: str
    idle: float  # seconds


class VolumeReadersReply(NamedTuple):
    readers: tuple[ListedReader, ...]


READERS = Method(
    "vol.readers",
    VolumeRequest,
    VolumeReadersReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Lists the recent callers of `vol.reader`. Older nodes reply with UnknownMethod.",
)


class ReaderRequest(NamedTuple):
    volume: Id
    name: Label
    leaves: Flag
    hops: Count | None = None


READER = Method(
    "vol.reader",
    ReaderRequest,
    LeaderReply,
    senders=PROGRAM,
    needs=Permission.HISTORY,
    repeatable=True,
    about="Lists the caller as a reader of past states for 15 s, or with `leaves` removes it. It"
    ' opens no session and writes nothing. Errors: Forbidden with the detail "evicted".',
)


class EvictRequest(NamedTuple):
    volume: Id
    client: Annotated[bytes, blob(8)]
    force: Flag
    forget_oldest: Flag
    hops: Count | None = None


class EvictReply(NamedTuple):
    open_sessions: int


EVICT = Method(
    "vol.evict",
    EvictRequest,
    EvictReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {**audit_volume(request), "client": request.client.hex()},
    about="Evicts a client (`dfs.volume.grants.evictions`). The caller repeats the request until"
    " no session is left. The client's opens then fail with Forbidden, and its other requests with"
    ' Fenced, both with the detail "evicted". Errors: NotFound (the client has no session, and'
    " `force` is not set), InvalidArgument (the name of the sessions identifies no process, or the"
    " list of evictions is full and `forget_oldest` is not set).",
)


class HostFenceRequest(NamedTuple):
    volume: Id
    host: Host
    lifts: Count
    hops: Count | None = None


def _audit_fence(request: HostFenceRequest) -> dict[str, object]:
    return {**audit_volume(request), "host": request.host, "lifted": bool(request.lifts)}


FENCE = Method(
    "vol.fence",
    HostFenceRequest,
    EvictReply,
    senders=OPERATOR,
    repeatable=True,
    audit=_audit_fence,
    about="Evicts all clients of a host and refuses new ones (`dfs.volume.grants.host_fences`),"
    " with the errors of an eviction. If `lifts` is not 0, it instead lifts the fence that was set"
    " in this journal entry.",
)


class ReplicaFences(NamedTuple):
    fences: tuple[tuple[str, int], ...]
    readers: tuple[str, ...]
    error: EncodedError | None


class FencesReply(NamedTuple):
    volumes: tuple[ReplicaFences, ...]


FENCES = Method(
    "vol.fences",
    VolumesRequest,
    FencesReply,
    senders=OPERATOR,
    repeatable=True,
    about="Lists the active fences of volumes as (host, seq), and the names of their read-only"
    " sessions, by which fenced mounts report. Like `vol.summaries`, it changes nothing and may be"
    " out of date.",
)


class SilenceRequest(NamedTuple):
    volume: Id
    host: Host
    hops: Count | None = None


class SilenceReply(NamedTuple):
    seconds: float | None


SILENCE = Method(
    "vol.silence",
    SilenceRequest,
    SilenceReply,
    senders=OPERATOR,
    repeatable=True,
    about="Says for how long all sessions of a host have been silent, or None if it has none. The"
    " time does not include a failover, or an outage of the leader. A majority confirms the reply.",
)
