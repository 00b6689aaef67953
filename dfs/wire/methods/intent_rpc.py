"""The methods of the intent log, between a lease holder, the witnesses and the leader."""

from typing import NamedTuple

from dfs.wire.fields import Bytes, Count, Id
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, PROGRAM, Method, Permission


class IntentOpenRequest(NamedTuple):
    volume: Id
    epoch: Count


class PermitReply(NamedTuple):
    generation: int
    members: tuple[int, ...]
    cycle: int


OPEN = Method(
    "intent.open",
    IntentOpenRequest,
    PermitReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="The lease holder asks the node to accept its intents for the returned generation."
    " `cycle` is the GC cycle that applies throughout the generation. Errors: Busy, NotHome,"
    " DiskFull; the holder retries later.",
)


class IntentLogRequest(NamedTuple):
    volume: Id
    node: Count
    generation: Count
    after: Count
    upto: Count
    journaled: Count
    effects: Bytes


LOG = Method(
    "intent.log",
    IntentLogRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    timed=True,
    about="Returns when the intent is durable at `node`. `effects` encodes the holder's operations"
    " in (after, upto]. `journaled` is the last operation that the holder knows to be in the"
    " journal. Errors: Busy, DiskFull; the holder then calls `intent.open` again.",
)


class IntentSealRequest(NamedTuple):
    volume: Id
    generation: Count


class IntentSealReply(NamedTuple):
    node: int
    intents: tuple[tuple[int, int, int, int, bytes], ...]


SEAL = Method(
    "intent.seal",
    IntentSealRequest,
    IntentSealReply,
    senders=NODE,
    repeatable=True,
    about="The node stops accepting intents of this and earlier generations, and returns the"
    " intents that it holds, each as (epoch, generation, after, upto, effects).",
)


class PermitRequest(NamedTuple):
    volume: Id
    epoch: Count
    hops: Count | None = None


PERMIT = Method(
    "vol.permit",
    PermitRequest,
    PermitReply,
    senders=NODE,
    repeatable=True,
    about="A witness asks whether it may accept intents from the lease holder of `epoch`. Errors:"
    " Busy (not at present).",
)


class ReplayRequest(NamedTuple):
    volume: Id
    epoch: Count
    upto: Count
    hops: Count | None = None


REPLAY = Method(
    "vol.replay",
    ReplayRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Sent by a witness that holds intents up to `upto`. On return, the journal contains"
    " every intent that was or will be acknowledged.",
)
