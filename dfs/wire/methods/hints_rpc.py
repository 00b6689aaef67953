"""The methods for the KV writes that a metadata node keeps for other nodes or for the operator."""

from typing import Annotated, NamedTuple, NotRequired, TypedDict

from dfs.wire.arguments import BYTES, many
from dfs.wire.fields import Bytes, Count, Flag
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, OPERATOR, Method
from dfs.wire.methods.kv_rpc import KeyPrefixRequest


class HintsDeliverRequest(NamedTuple):
    from_node: Count
    items: Annotated[tuple[tuple[bytes, bytes, int], ...], many("(row, register, written)")]


class HintsDeliverReply(NamedTuple):
    taken: int
    refused: int


DELIVER = Method(
    "hints.deliver",
    HintsDeliverRequest,
    HintsDeliverReply,
    senders=NODE,
    repeatable=True,
    about="`refused` counts the hints that were too old.",
)


class HintTargetReport(TypedDict):
    """The hints that a node keeps for the target `node`."""

    node: int
    count: int
    bytes: int
    age: float  # of the oldest, in seconds
    dirty: bool  # The target gets no hints until anti-entropy has repaired it.
    stored: int  # since the start of the process, like the next two
    delivered: int
    dropped: int
    lasting: NotRequired[bool]  # COMPAT(0.4): its nodes lack it, and drop even a write's only copy


class HintsListReply(NamedTuple):
    targets: tuple[HintTargetReport, ...]


LIST = Method(
    "hints.list",
    NO_FIELDS,
    HintsListReply,
    senders=ANYBODY,
    repeatable=True,
    about="Describes the hints for each target; see `dfs.wire.methods.hints_rpc.HintTargetReport`.",
)


class HintsDropRequest(NamedTuple):
    target: Count


class HintsDropReply(NamedTuple):
    dropped: int


DROP = Method(
    "hints.drop",
    HintsDropRequest,
    HintsDropReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda _: {},
    about="Drops those hints for a node that a majority of their replicas has or takes."
    " Anti-entropy then repairs that node instead.",
)


class HintsFindReply(NamedTuple):
    key: bytes
    is_doubtful: bool


FIND = Method(
    "hints.find",
    KeyPrefixRequest,
    HintsFindReply,
    senders=OPERATOR,
    repeatable=True,
    about="A plain key with this prefix that has a value in any row, hint or doubtful value of this"
    ' node, or b"".',
)


class HintsRemainingReply(NamedTuple):
    node: int
    partitions: int
    hints: int
    has_doubtful: bool


REMAINING = Method(
    "hints.remaining",
    NO_FIELDS,
    HintsRemainingReply,
    senders=OPERATOR,
    repeatable=True,
    about="What this node has yet to hand over. `partitions` counts those with KV entries that are"
    " waiting, are not its own, or are moving and not pushed yet.",
)


class HintsSealRequest(NamedTuple):
    node: Count


SEAL = Method(
    "hints.seal",
    HintsSealRequest,
    HintsRemainingReply,
    senders=NODE,
    repeatable=True,
    about="Like `hints.remaining`. If nothing remains and the number is its own, the node takes no"
    " more lone writes or hints until it has a newer map than the caller.",
)


class DoubtfulValueReport(TypedDict):
    """A value that may have been deleted."""

    id: bytes
    key: bytes
    type: str  # that of its keyspace, "plain", "system" or "dropped"
    value: bytes
    written: int  # microseconds since 1970


class HintsDoubtfulRequest(NamedTuple):
    after: Bytes


class HintsDoubtfulReply(NamedTuple):
    values: tuple[DoubtfulValueReport, ...]


DOUBTFUL = Method(
    "hints.doubtful",
    HintsDoubtfulRequest,
    HintsDoubtfulReply,
    senders=OPERATOR,
    repeatable=True,
    about="A page of the values that may have been deleted, by ID. Each is a map of id, key, type,"
    " value and written. An empty page is the last.",
)


class HintsResolveRequest(NamedTuple):
    ids: Annotated[tuple[bytes, ...], many("ids", BYTES)]
    restore: Flag


class HintsResolveReply(NamedTuple):
    found: int


RESOLVE = Method(
    "hints.resolve",
    HintsResolveRequest,
    HintsResolveReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {"values": len(request.ids), "restored": request.restore},
    about="Removes doubtful values from this node. With `restore`, they become new writes, and"
    " those of the type `system` stay as they are.",
)
