"""The methods of anti-entropy. A `table` is 0 for KV entries, and 1 for blobs."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import BYTES, many, or_none
from dfs.wire.fields import COUNT, Bytes, Count, Flag
from dfs.wire.method import NODE, Method

_PARTITIONS = many("partitions", COUNT)
ZoneMoveFields = tuple[str, tuple[int, ...] | None, bytes]  # zone, former, unsettled


class SyncZonesRequest(NamedTuple):
    asked: Bytes
    wanted: Bytes


class SyncZonesReply(NamedTuple):
    unready: bytes
    moves: tuple[ZoneMoveFields, ...]


ZONES = Method(
    "sync.zones",
    SyncZonesRequest,
    SyncZonesReply,
    senders=NODE,
    repeatable=True,
    about="A move is (zone, former, unsettled). `asked`, `wanted`, `unready` and `unsettled` are"
    " bitmaps of partitions. `unready` has those of `asked` in which the receiver may have writes"
    " that the read replicas do not show, and it hands over those of `wanted` first. `unsettled`"
    " has those that wait for the zone's `former` replicas, which are None if the receiver has"
    " missed their maps. Errors: StaleEpoch (any older map). Nodes of release 0.4 reply with"
    " UnknownMethod.",
)


class SyncTotalsRequest(NamedTuple):
    from_node: Count
    table: Count
    packed: Bytes
    partitions: Annotated[tuple[int, ...] | None, or_none(_PARTITIONS)]


class SyncTotalsReply(NamedTuple):
    differing: tuple[int, ...]


TOTALS = Method(
    "sync.totals",
    SyncTotalsRequest,
    SyncTotalsReply,
    senders=NODE,
    repeatable=True,
    about="Returns the partitions whose totals differ. `packed` holds (partition u16, total) for"
    " each non-zero total. `partitions` = None compares all partitions that the two nodes share.",
)


class SyncBucketsRequest(NamedTuple):
    from_node: Count
    table: Count
    partitions: Annotated[tuple[int, ...], _PARTITIONS]


class SyncBucketsReply(NamedTuple):
    packed: tuple[bytes, ...]
    waiting: tuple[bool, ...]


BUCKETS = Method(
    "sync.buckets",
    SyncBucketsRequest,
    SyncBucketsReply,
    senders=NODE,
    repeatable=True,
    about="Both fields of the reply have one item per partition. `packed` holds (bucket u8, sum)"
    " for each non-zero sum. `waiting` means that the receiver is still pulling that partition.",
)


class SyncKeysRequest(NamedTuple):
    from_node: Count
    table: Count
    wants: Annotated[tuple[tuple[int, bytes], ...], many("(partition, bucket_mask)")]
    after: Bytes
    until: Bytes
    forced: Flag


class SyncKeysReply(NamedTuple):
    keys: tuple[tuple[bytes, bytes], ...]
    cursor: bytes


KEYS = Method(
    "sync.keys",
    SyncKeysRequest,
    SyncKeysReply,
    senders=NODE,
    repeatable=True,
    about="Lists (row, value digest) for the rows in (after, until], in ascending order. A digest"
    ' of b"" marks a row that is too recent to compare. The cursor b"" marks the end.',
)


class SyncItemsRequest(NamedTuple):
    from_node: Count
    table: Count
    rows: Annotated[tuple[bytes, ...], many("rows", BYTES)]


class SyncItemsReply(NamedTuple):
    items: tuple[tuple[bytes, bytes], ...]
    answered: int


ITEMS = Method(
    "sync.items",
    SyncItemsRequest,
    SyncItemsReply,
    senders=NODE,
    repeatable=True,
    about="An item is (row, value). `answered` is the number of requested rows that the reply"
    " covers. Absent rows have no item.",
)

SALVAGE = Method(
    "sync.salvage",
    SyncItemsRequest,
    SyncItemsReply,
    senders=NODE,
    repeatable=True,
    about="Like `sync.items`, but with the old rows of a waiting partition. A node asks for them if"
    " too few replicas of the partition are complete.",
)


class SyncHorizonRequest(NamedTuple):
    from_node: Count
    partition: Count


class SyncHorizonReply(NamedTuple):
    horizon: bytes
    intact_since: int | None = None


HORIZON = Method(
    "sync.horizon",
    SyncHorizonRequest,
    SyncHorizonReply,
    senders=NODE,
    repeatable=True,
    about='Returns the purge horizon of a partition, even of a waiting one, or b"" if it has none.'
    " A waiting replica adds an epoch up to which it has missed no purge."
    " A replica that may have lost data of the partition answers `Busy`.",
)


class SyncPushRequest(NamedTuple):
    from_node: Count
    table: Count
    items: Annotated[tuple[tuple[bytes, bytes], ...], many("(row, value)")]
    sent: Count


class SyncPushReply(NamedTuple):
    taken: int


PUSH = Method(
    "sync.push",
    SyncPushRequest,
    SyncPushReply,
    senders=NODE,
    repeatable=True,
    about="Stores the items durably. A request without items is a barrier. `sent` is the wall-clock"
    " time in microseconds; a request older than 3 hours is refused.",
)
