"""The methods that read and change the cluster map."""

from typing import NamedTuple

from dfs.wire.fields import Bytes, Count, Text
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, FORMER, NODE, OPERATOR, Method, Permission


class MapGetRequest(NamedTuple):
    epoch: Count | None = None


class MapGetReply(NamedTuple):
    map: bytes


GET = Method(
    "map.get",
    MapGetRequest,
    MapGetReply,
    senders=ANYBODY | FORMER,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns the map of `epoch`; 0, the default, means the newest. Metadata nodes also keep"
    " some older maps. Errors: NotFound.",
)


class MapProposeRequest(NamedTuple):
    epoch: Count
    map: Bytes
    note: Text | None = None
    told: Count | None = None


class MapProposeReply(NamedTuple):
    epoch: int


PROPOSE = Method(
    "map.propose",
    MapProposeRequest,
    MapProposeReply,
    senders=OPERATOR | NODE,
    repeatable=True,
    audit=lambda request: {"epoch": request.epoch + 1, "note": request.note or ""},
    about="Proposes the map that follows `epoch`. Idempotent. With `told` = 1 the receiver does"
    " not forward the request. Errors: StaleEpoch (with the newest map), NoQuorum, NotHome, Busy"
    " (a running node that the map drops has KV entries to hand over).",
)


class MapHistoryEntry(NamedTuple):
    epoch: int
    digest: bytes
    stamp_ns: int
    note: str


class MapHistoryReply(NamedTuple):
    entries: tuple[MapHistoryEntry, ...]


HISTORY = Method(
    "map.history",
    NO_FIELDS,
    MapHistoryReply,
    senders=ANYBODY,
    repeatable=True,
    about="Lists the maps that this node still stores.",
)


class MapProgressReply(NamedTuple):
    epoch: int
    pushed: tuple[tuple[int, bytes], ...]
    journals: tuple[tuple[bytes, tuple[int, ...], int, bool], ...]
    complete: bool
    confirmed: tuple[bytes, ...] | None = None


PROGRESS = Method(
    "map.progress",
    NO_FIELDS,
    MapProgressReply,
    senders=NODE,
    repeatable=True,
    about="Returns the node's progress in a transition; see"
    " `dfs.cluster.changes.joint_quorum.MetadataProgress`.",
)


class MapPhases(NamedTuple):
    metadata: int
    chunk: int


class MapWaitingReply(NamedTuple):
    epoch: int
    phases: MapPhases
    reasons: tuple[str, ...]
    drives: bool


WAITING = Method(
    "map.waiting",
    NO_FIELDS,
    MapWaitingReply,
    senders=ANYBODY,
    repeatable=True,
    about="Returns what the transition waits for. `drives` says that this node leads the map"
    " journal.",
)
