"""The methods of garbage collection."""

from typing import NamedTuple

from dfs.volume.history_budget import HistoryUsage
from dfs.wire.fields import Bytes, Count, Flag
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import ANYBODY, NODE, OPERATOR, Method, Permission
from dfs.wire.reports.gc_status import CollectorStatus, GcChunkStatus, GcCycleStatus


class GcStatusReply(NamedTuple):
    collects: bool
    report: GcCycleStatus
    worker: CollectorStatus


STATUS = Method(
    "gc.status",
    NO_FIELDS,
    GcStatusReply,
    senders=ANYBODY,
    repeatable=True,
    about="Returns whether this node runs the collector, the report of its last GC cycle"
    " (`dfs.metadata.gc.report.GcReport`), and the state of the worker.",
)


class GcRunRequest(NamedTuple):
    dry: Flag | None = None


RUN = Method(
    "gc.run",
    GcRunRequest,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda _: {},
    about="Runs GC cycles back to back until no garbage is left. With `dry`, runs one cycle that"
    " deletes nothing.",
)


WANTED = Method(
    "gc.wanted",
    NO_FIELDS,
    NO_FIELDS,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Reports that a client is waiting for disk space. If this node runs the collector, the"
    " next GC cycle starts soon.",
)


class GcWhyRequest(NamedTuple):
    prefix: Bytes


class GcWhyReply(NamedTuple):
    chunks: tuple[GcChunkStatus, ...] | None


WHY = Method(
    "gc.why",
    GcWhyRequest,
    GcWhyReply,
    senders=ANYBODY,
    repeatable=True,
    about="Describes the chunks whose IDs start with `prefix` (`dfs.wire.reports.gc_status`). None"
    " means that this node does not run the collector.",
)


class GcFamilyRequest(NamedTuple):
    salt: Bytes


class GcFamilyReply(NamedTuple):
    size: int | None


FAMILY = Method(
    "gc.family",
    GcFamilyRequest,
    GcFamilyReply,
    senders=ANYBODY,
    repeatable=True,
    about="Returns the `size` in bytes of the chunks that the last GC cycle has kept for the"
    " volumes with this salt. None means that this node does not run the collector.",
)


class GcHistoryRequest(NamedTuple):
    volume: Bytes


class GcHistoryReply(NamedTuple):
    usages: tuple[HistoryUsage, ...]


HISTORY = Method(
    "gc.history",
    GcHistoryRequest,
    GcHistoryReply,
    senders=ANYBODY,
    needs=Permission.HISTORY,
    repeatable=True,
    about="Returns the `dfs.volume.history_budget.HistoryUsage` of a volume, or of all volumes if"
    " `volume` is empty. It omits volumes that this node's collector has not counted. The field"
    " history_counted of `node.status` changes with each count.",
)


class GcCompactRequest(NamedTuple):
    size: Count


COMPACT = Method(
    "gc.compact",
    GcCompactRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Served by every daemon. It begins to free `size` bytes that expired history has left as"
    " dead space, even if the store would tolerate them. `node.space` shows `compacting` until"
    " that has ended.",
)


class GcRoundRequest(NamedTuple):
    round: Count


class GcRoundReply(NamedTuple):
    previous_cycle: int
    level: int


ROUND = Method(
    "gc.round",
    GcRoundRequest,
    GcRoundReply,
    senders=NODE,
    repeatable=True,
    about="Served by every daemon. It durably records the GC cycle and stamps new data with it."
    " Returns the previous cycle and the disk's fill level, from 0 (ok) to 3 (full).",
)
