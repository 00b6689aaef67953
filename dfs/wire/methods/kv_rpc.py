"""The methods through which clients use the key-value store."""

from typing import Annotated, NamedTuple, TypedDict

from dfs.base.ids import CLUSTER_SPACE, USER_SPACE
from dfs.wire.arguments import BYTES, OPTIONS, or_none
from dfs.wire.fields import Bytes, Count, Flag
from dfs.wire.method import ANYBODY, OPERATOR, Method, Permission

Values = tuple[bytes, ...]
Expiries = tuple[int, ...]  # of each value, in microseconds since 1970, or 0
ValueCalls = tuple[tuple[int, int], ...]  # of each call: the position of its value, and its expiry
RangeBounds = tuple[bytes, bytes | None, bool]  # start, end, reverse


class KvRequestOptions(TypedDict, total=False):
    """The options of a request, which the handler checks. See also `dfs.client.kv.Options`."""

    level: str
    n: int
    r: int
    w: int
    pr: int
    pw: int
    eventual: bool
    zone: str  # of the client
    request: bytes  # the ID that all attempts of a put share
    resent: bool  # An earlier attempt of the put may exist.
    keyspace: bytes
    write: tuple[str, float | None, int]
    request_id: str
    range: RangeBounds


NO_OPTIONS: KvRequestOptions = {}  # `{**NO_OPTIONS, **x}` widens a type that has fewer keys.


class KvReplyInfo(TypedDict, total=False):
    """The details of a get or a put. Nodes appear as their numbers."""

    coordinator: int
    acked: tuple[int, ...]  # the nodes that answered the read, or that store the write
    hinted: tuple[int, ...]  # the replicas whose copy is on a fallback
    repaired: tuple[int, ...]  # the replicas that a read has found outdated
    siblings: int  # present if a put leaves values that it has not written
    expires: Expiries
    calls: ValueCalls


_Options = Annotated[KvRequestOptions, OPTIONS]
_BytesOrNone = Annotated[bytes | None, or_none(BYTES)]


class KvGetRequest(NamedTuple):
    space: Count
    key: Bytes
    options: _Options
    forwarded: Flag | None = None


class KvGetReply(NamedTuple):
    values: Values
    context: bytes
    info: KvReplyInfo


def _read_needs(request: KvGetRequest | KvScanRequest) -> Permission:
    """A user needs a grant for the key, and may only use the space of users' keys."""
    return Permission.READ_KEY if request.space == USER_SPACE else Permission.OPERATOR


GET = Method(
    "kv.get",
    KvGetRequest,
    KvGetReply,
    senders=ANYBODY,
    needs=_read_needs,
    repeatable=True,
    timed=True,
    about="If several calls wrote equal values, `calls` in `info` has (position in `values`,"
    " expiry) for each call.",
)


class KvPutRequest(NamedTuple):
    space: Count
    key: Bytes
    value: _BytesOrNone
    context: _BytesOrNone
    options: _Options
    forwarded: Flag | None = None


class KvPutReply(NamedTuple):
    context: bytes
    siblings: int
    info: KvReplyInfo


def _put_needs(request: KvPutRequest) -> Permission:
    """A user needs a write grant for the key, and may only use the space of users' keys."""
    return Permission.WRITE_KEY if request.space == USER_SPACE else Permission.OPERATOR


def _audit_put(request: KvPutRequest) -> dict[str, str] | None:
    if request.space != CLUSTER_SPACE:
        return None
    return {"key": request.key.decode(errors="replace")}


PUT = Method(
    "kv.put",
    KvPutRequest,
    KvPutReply,
    senders=ANYBODY,
    needs=_put_needs,
    repeatable=False,
    audit=_audit_put,
    timed=True,
    about="A value of None deletes the key. In a keyspace, the option `keyspace` is its ID, and"
    " `write` is (operation, time to live or None, the client's clock in microseconds). The value"
    " of `increment` is an encoded integer, and its reply has the sum in place of the context. The"
    " value of `add` and `remove` is an encoded tuple of members. The option `request_id` is the"
    " caller's ID of an increment. A further attempt of any other write keeps the option `request`"
    " and sets `resent`.",
)

# An item begins with the key, its values and its context.
ScanItem = (
    tuple[bytes, Values, bytes]
    | tuple[bytes, Values, bytes, Expiries]  # COMPAT(0.4)
    | tuple[bytes, Values, bytes, Expiries, ValueCalls]
)


class KvScanRequest(NamedTuple):
    space: Count
    prefix: Bytes
    cursor: Bytes
    limit: Count
    options: _Options


class KvScanReply(NamedTuple):
    items: tuple[ScanItem, ...]
    cursor: bytes


SCAN = Method(
    "kv.scan",
    KvScanRequest,
    KvScanReply,
    senders=ANYBODY,
    needs=_read_needs,
    repeatable=True,
    about='An item is (key, values, context). The cursor b"" means the start in a request, and the'
    " end in a reply. A page before the end can be empty. With the option `keyspace`, each item"
    " also has the expiries of its values, and the `calls` of `kv.get`. If the prefix begins with a"
    " group of an ordered keyspace, the items are in key order, and the option `range` can be"
    " (start, end or None, reverse). The end is excluded.",
)


# See `dfs.cluster.keyspaces.Keyspace.record`.
_KeyspaceRecord = tuple[bytes, int, bytes, str, str, float, int, str, tuple[int, ...]]


class KeyPrefixRequest(NamedTuple):
    prefix: Bytes


class KvKeyspacesReply(NamedTuple):
    keyspaces: tuple[tuple[_KeyspaceRecord, tuple[int, int] | None], ...]
    time: int


KEYSPACES = Method(
    "kv.keyspaces",
    KeyPrefixRequest,
    KvKeyspacesReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Lists the keyspaces that can have keys with the prefix. Each comes as its record and its"
    " estimated usage, which is (bytes, entries) or None. `time` is the one by which values expire,"
    " in microseconds, or 0 if the list is empty. A user sees only the keyspaces that overlap the"
    " user's grants.",
)


class KvDefineRequest(NamedTuple):
    catalog: Bytes
    reserved: Bytes


class KvDefineReply(NamedTuple):
    catalog: bytes
    map_epoch: int


DEFINE = Method(
    "kv.define",
    KvDefineRequest,
    KvDefineReply,
    senders=OPERATOR,
    repeatable=True,
    about='Merges a catalog of keyspaces durably. `reserved` is b"" or the ID of a new keyspace,'
    " which is refused with AlreadyExists if its prefix overlaps another one.",
)


class KvUpgradeRequest(NamedTuple):
    force: Flag | None = None


class KvUpgradeReply(NamedTuple):
    format: int
    obstacles: tuple[str, ...] | None = None


UPGRADE = Method(
    "kv.upgrade",
    KvUpgradeRequest,
    KvUpgradeReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {"force": bool(request.force)},
    about="Switches all nodes to the newest format. `obstacles` name the chunkservers that"
    " prevent the step to format 4. Errors: ConfigError (a metadata node is down or runs an older"
    " release, or without `force`, a connected program could no longer open volumes).",
)
