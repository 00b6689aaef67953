"""The methods through which metadata nodes use each other's registers."""

from typing import Annotated, Literal, NamedTuple

from dfs.wire.arguments import many
from dfs.wire.fields import Bytes, Count, Flag, Hash
from dfs.wire.message_format import WireTuple
from dfs.wire.method import NODE, Method


class RegKeyspacesRequest(NamedTuple):
    digest: Hash


class RegKeyspacesReply(NamedTuple):
    catalog: bytes | None
    time: int
    partitions: int
    usage: tuple[tuple[bytes, int, int], ...]


KEYSPACES = Method(
    "reg.keyspaces",
    RegKeyspacesRequest,
    RegKeyspacesReply,
    senders=NODE,
    repeatable=True,
    about='The catalog is b"" if it has the caller\'s digest, and None if the node has yet to fetch'
    " it. `time` is the node's wall clock in microseconds. `partitions` is the number that the node"
    " stores, or 0 until it has counted its rows. `usage` has (ID, bytes, rows) for each keyspace."
    ' The tombstones of a keyspace have its ID followed by b"-".',
)


class RegFormatRequest(NamedTuple):
    in_use: Count


class RegFormatReply(NamedTuple):
    in_use: int
    created_with: int
    newest: int


FORMAT = Method(
    "reg.format",
    RegFormatRequest,
    RegFormatReply,
    senders=NODE,
    repeatable=True,
    about="The receiver adopts the sender's register format if that is newer. It returns the format"
    " that it writes, and the newest that it knows. Releases up to 0.6 switch by themselves to the"
    " lowest `created_with` of the metadata nodes, so later ones repeat `in_use` there."
    " Chunkservers serve it too. Older nodes reply with UnknownMethod.",
)

PeerRequest = (
    tuple[Literal["g"], bytes]
    | tuple[Literal["m"], bytes, bytes]
    | tuple[Literal["h"], bytes, bytes, int, int]
)
PeerReply = bytes | tuple[Literal["!"], int, str, WireTuple] | None


class RegBatchRequest(NamedTuple):
    from_node: Count
    requests: Annotated[tuple[PeerRequest, ...], many("requests")]


class RegBatchReply(NamedTuple):
    replies: tuple[PeerReply, ...]
    is_nearly_full: Literal[True] | None = None


BATCH = Method(
    "reg.batch",
    RegBatchRequest,
    RegBatchReply,
    senders=NODE,
    repeatable=True,
    about='A request is ("g", row) to get, ("m", row, register) to merge, or ("h", row, register,'
    ' target, written) to store a hint. The reply to a refused request is ("!", code, text,'
    " details). A node whose disk is nearly full sends `is_nearly_full`, unless the batch has only"
    " gets and is not empty.",
)


class RegScanRequest(NamedTuple):
    from_node: Count
    space: Count
    prefix: Bytes
    place: Annotated[tuple[bytes, bytes], many("partitions as u16s, the row before")]
    limit: Count


class RegScanReply(NamedTuple):
    rows: tuple[tuple[bytes, bytes], ...]
    last_row: bytes


SCAN = Method(
    "reg.scan",
    RegScanRequest,
    RegScanReply,
    senders=NODE,
    repeatable=True,
    about='`rows` has pairs of (row, register). `last_row` is b"" unless more rows may follow.',
)


class RegRangeRequest(NamedTuple):
    from_node: Count
    start: Bytes
    end: Bytes
    reverse: Flag
    limit: Count


class SpanReply(NamedTuple):
    rows: tuple[tuple[bytes, bytes], ...]
    has_more: bool


RANGE = Method(
    "reg.range",
    RegRangeRequest,
    SpanReply,
    senders=NODE,
    repeatable=True,
    about="Returns (row, register) for the first or the last rows in [start, end), which must be in"
    " one partition. Tombstones count for the limit.",
)
