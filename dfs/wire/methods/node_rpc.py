"""The methods that identify, observe and steer a daemon."""

from typing import Annotated, NamedTuple

from dfs.wire.arguments import OPTIONS, ArgumentType, many, one_of, text
from dfs.wire.fields import Bytes, Count, Seconds, Text
from dfs.wire.message_format import NO_FIELDS, UnnamedFormat, WireTuple
from dfs.wire.method import ANYBODY, FORMER, NODE, OPERATOR, PROGRAM, Method, Permission
from dfs.wire.reports.node_status import MemberStatus, NodeSpace, NodeStatus
from dfs.wire.reports.worker_status import WorkerStatus


class PingReply(NamedTuple):
    role: str
    number: int
    node_id: bytes
    map_epoch: int


PING = Method(
    "ping",
    NO_FIELDS,
    PingReply,
    senders=ANYBODY | FORMER,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Identifies the daemon.",
)


SWIM: Method[WireTuple, tuple[()]] = Method(
    "swim",
    tuple,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    one_way=True,
    about="Carries a message of [the gossip protocol](../../dfs/gossip/README.md).",
)
# Its first field is a version, which decides the others. `dfs.gossip.messages` checks them all.
SWIM.request = UnnamedFormat()


class NodeStatusReply(NamedTuple):
    status: NodeStatus


STATUS = Method(
    "node.status",
    NO_FIELDS,
    NodeStatusReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about='Always present: role ("metadata" or "chunkserver"), number, name and map_epoch.\n'
    "General fields: uptime (seconds), version, commit, metrics (HOST:PORT), unhealthy (why the"
    " daemon cannot work), errors ((text, count), ...) for the operator, and workers ((name,"
    " state, progress, last error), ...).\n"
    "Fields for health checks: time_ns, problems ((code, text), ...), exit_reason, unreachable"
    " ((number, role, gossip status, seconds), ...), links (`dfs.wire.reports.links`), and those"
    " of `dfs.daemon.trends`. Metadata nodes add gc_held_up (seconds, reason), format (the"
    " cluster's level), older_clients (the rows of `node.releases` with an earlier release than"
    " the node's), old_clients ((name, host, volumes), ...) for those up to 0.2, and checks_since"
    " ({code: Unix time})."
    " Chunkservers add run (the ID of the process), repair_rate,"
    " fragments_foreign, fragments_waiting, fragments_unobtainable, lost_ids, corrupt (replicas"
    " that await repair) and unavailable (chunks, the unresponsive servers that may have them).\n"
    "Disk fields: disk_total, disk_free, disk_room and used (bytes), disk_path, and disk_level"
    ' ("ok", "near", "backfill" or "full"; see `dfs.base.disk_limits`).\n'
    "Metadata nodes add volumes ((volume, seq, leader), ...), forks ((volume, node, node), ...)"
    " and needs_nodes (how many metadata nodes must run before this one serves requests). While a"
    " node is down, the node that marks nodes out adds redundancy: out_after, away ((number, role,"
    " seconds), ...), back (the same, with the seconds until the node is marked in) and waits (the"
    " reasons that prevent marking it out).\n"
    "Chunkservers add chunks, chunk_bytes, quarantined, lost (chunks without an intact replica on"
    " any server), to_move (misplaced chunks), single (misplaced chunks with replication factor 1,"
    " which would be lost with this server) and incomplete (incoming partitions that still lack"
    " chunks).",
)


class NodeSpaceReply(NamedTuple):
    space: NodeSpace


SPACE = Method(
    "node.space",
    NO_FIELDS,
    NodeSpaceReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Returns only the fields of `node.status` that describe free space. This method is"
    " polled, so the size and cost of the reply do not depend on the number of volumes. Older"
    " daemons reply with UnknownMethod.\n"
    "All daemons return disk_total, disk_free, disk_room, disk_level, disk_limits, disk_path and"
    " compacting. Chunkservers add used. Metadata nodes add time_ns, refused, journals_full, and"
    " the garbage collector's gives_back, searched, freed_in and reclaimable; see"
    " `dfs.client.capacity`.\n"
    "Only here, chunkservers also return program_bytes: the bytes that programs have read and"
    " written since the daemon started. Backups use it to yield, so restricted users get it too."
    " All daemons may add disk_refusing (the levels that have lately refused data) and"
    " kubelet_watches, which tell the garbage collector when the anchors of histories must expire.",
)


class NodeSurveyRequest(NamedTuple):
    max_age_ms: Count


class NodeSurveyReply(NamedTuple):
    map_epoch: int
    age: float
    spaces: tuple[tuple[str, int, NodeSpace], ...]
    unresponsive: tuple[tuple[str, int], ...]


SURVEY = Method(
    "node.survey",
    NodeSurveyRequest,
    NodeSurveyReply,
    senders=ANYBODY,
    needs=Permission.NOTHING,
    repeatable=True,
    about="A metadata node returns the `node.space` of all daemons, from a survey that began at"
    " most `max_age_ms` before the request and ended `age` seconds ago. Chunkservers with ample"
    " space are added up under the number -1. `unresponsive` names the daemons that did not"
    " answer, which the client then asks itself. Each row begins with a role and a node number.",
)


class NodeWorkersReply(NamedTuple):
    workers: tuple[WorkerStatus, ...]


WORKERS = Method(
    "node.workers",
    NO_FIELDS,
    NodeWorkersReply,
    senders=ANYBODY,
    repeatable=True,
    about="Returns the state of the background workers; see `dfs.wire.reports.worker_status`.",
)


MetricSample = tuple[str, dict[str, str], float]  # suffix, labels, value


class NodeMetricsRequest(NamedTuple):
    names: Annotated[tuple[str, ...], many("metric names", text())] | None = None


class NodeMetricsReply(NamedTuple):
    run: bytes
    uptime: float
    cpu_seconds: float
    families: dict[str, tuple[str, str, tuple[MetricSample, ...]]]


METRICS = Method(
    "node.metrics",
    NodeMetricsRequest,
    NodeMetricsReply,
    senders=OPERATOR,
    repeatable=True,
    about="Returns the daemon's metrics, or only those in `names`. Names lack the prefix `dfs_`"
    " and the suffix. `run` changes when the daemon restarts. Older nodes reply with"
    " UnknownMethod. `families` maps each name to (type, help, ((suffix, labels, value), ...)).",
)


class NodeSteerRequest(NamedTuple):
    worker: Text
    action: Annotated[str, one_of("run", "pause", "resume")]


class NodeSteerReply(NamedTuple):
    worker: WorkerStatus


STEER = Method(
    "node.steer",
    NodeSteerRequest,
    NodeSteerReply,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {"worker": request.worker, "action": request.action},
    about="Runs, pauses or resumes a worker, and returns its new state. Errors: NotFound.",
)


class NodeLoggingRequest(NamedTuple):
    level: Annotated[str, one_of("debug", "info", "warning", "error", "default")]
    seconds: Seconds


LOGGING = Method(
    "node.logging",
    NodeLoggingRequest,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    audit=lambda request: {"level": request.level, "seconds": request.seconds},
    about="Sets the log level of the daemon and its child processes, for at most a day.",
)


class ClientTotals(NamedTuple):
    name: str
    host: str
    requests: int
    received: int
    sent: int
    volumes: tuple[tuple[bytes, int], ...]


class NodeClientsReply(NamedTuple):
    clients: tuple[ClientTotals, ...]


CLIENTS = Method(
    "node.clients",
    NO_FIELDS,
    NodeClientsReply,
    senders=OPERATOR,
    repeatable=True,
    about="Returns the totals of each connected or recently disconnected client. `received` and"
    " `sent` are bytes, and `volumes` has the requests for each volume.",
)


class ClientRelease(NamedTuple):
    name: str
    host: str
    release: str
    volumes: tuple[bytes, ...]


class NodeReleasesReply(NamedTuple):
    clients: tuple[ClientRelease, ...]


RELEASES = Method(
    "node.releases",
    NO_FIELDS,
    NodeReleasesReply,
    senders=OPERATOR | NODE,
    repeatable=True,
    about="A metadata node returns the release of each connected program, and the volumes that the"
    " program has used. Releases up to 0.2 are empty. Older nodes reply with UnknownMethod.",
)


class NodeReadRequest(NamedTuple):
    size: Count


READ = Method(
    "node.read",
    NodeReadRequest,
    NO_FIELDS,
    senders=PROGRAM,
    repeatable=False,
    one_way=True,
    about="A client tells a chunkserver on its machine how many more bytes it has read directly"
    " from the server's disk. `node.clients` counts them as sent.",
)


class NodeMountedRequest(NamedTuple):
    machine: Annotated[str, text(255)]


class NodeMountedReply(NamedTuple):
    connected: bool


MOUNTED = Method(
    "node.mounted",
    NodeMountedRequest,
    NodeMountedReply,
    senders=NODE,
    repeatable=True,
    about="Says whether a mount process of that machine is connected. See `dfs.daemon.stopping`.",
)


class HealthReportRequest(NamedTuple):
    since: Annotated[dict[str, float], OPTIONS]


HEALTH_REPORT = Method(
    "health.report",
    HealthReportRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    payload="the results of its audits",
    about="The process that logs the health checks tells its node the Unix time at which each"
    " raised check began.",
)


HEALTH_AUDITS = Method(
    "health.audits",
    NO_FIELDS,
    NO_FIELDS,
    senders=OPERATOR,
    repeatable=True,
    reply_payload="the data of the last `health.report`",
    about="Returns the results of the audits that this node has run.",
)


class NodeFaultRequest(NamedTuple):
    number: Count
    role: Text
    fault: Text


FAULT = Method(
    "node.fault",
    NodeFaultRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="A daemon reports that its disk hangs or fails. `node.status` repeats this until the"
    " daemon is back.",
)


class NodeMembersReply(NamedTuple):
    members: tuple[MemberStatus, ...]


MEMBERS = Method(
    "node.members",
    NO_FIELDS,
    NodeMembersReply,
    senders=ANYBODY,
    repeatable=True,
    about="Returns this daemon's view of which members are alive.",
)


class NodeBootRequest(NamedTuple):
    number: Count
    node_id: Bytes
    boot: Count
    nonce: Bytes
    role: Annotated[str, one_of("metadata", "chunk")] | None = None


class NodeBootReply(NamedTuple):
    boot: int
    nonce: bytes
    format: int | None = None


BOOT = Method(
    "node.boot",
    NodeBootRequest,
    NodeBootReply,
    senders=NODE,
    repeatable=True,
    about="Durably records a node's boot counter, and returns the highest one seen. `format` is"
    " the cluster's, from 4 on. Errors: ConfigError (the node ID was removed, or the caller's"
    " release does not know that format).",
)


class NodeFormatReply(NamedTuple):
    accepts_format_6: bool


FORMAT = Method(
    "node.format",
    NO_FIELDS,
    NodeFormatReply,
    senders=PROGRAM,
    needs=Permission.NOTHING,
    repeatable=True,
    about="Says whether the cluster may store paged chunks, as far as this metadata node"
    " knows. Older nodes reply with UnknownMethod.",
)


_POINT = ArgumentType(
    "(run, nonce, position)",
    test=lambda v: v.__class__ is tuple and [*map(type, v)] == [int, bytes, int],
)
_FORK = ArgumentType(
    "a fork", test=lambda v: v.__class__ is tuple and [*map(type, v)] == [bytes, int, int]
)
LogPoint = Annotated[tuple[int, bytes, int], _POINT]
ForkRows = Annotated[tuple[tuple[bytes, int, int], ...], many("forks (volume, node, node)", _FORK)]


class NodeLineageRequest(NamedTuple):
    from_node: Count
    to_node: Count
    point: LogPoint
    checked: LogPoint
    yours: LogPoint
    forks: ForkRows


class NodeLineageReply(NamedTuple):
    point: LogPoint
    forks: ForkRows


LINEAGE = Method(
    "node.lineage",
    NodeLineageRequest,
    NodeLineageReply,
    senders=NODE,
    repeatable=True,
    about="Reports the end of the sender's journal log, and returns the position stored for the"
    " sender. A stored position from another run is replaced only if it equals `checked`. `yours`"
    " is the position that the sender has stored for the receiver.",
)
