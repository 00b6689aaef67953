"""The reports of `node.status`, `node.space` and `node.members`.

Any key of a status may be absent, because the two roles and the releases differ, and a restricted
user gets only a few (`dfs.auth.user_status`). Every daemon sends `role`, `number`, `name` and
`map_epoch`. Sizes are in bytes, and durations in seconds.
"""

from collections.abc import Mapping
from typing import NotRequired, TypedDict

from dfs.wire.reports.links import LinkReport

LimitUse = tuple[str, int, int]  # what, used, limit
OldClient = tuple[str, str, tuple[bytes, ...]]  # name, host, volumes


class NodeSpace(TypedDict, total=False):
    """The free space of a daemon's disk."""

    disk_total: int
    disk_free: int
    disk_level: str  # the label of a `DiskLevel`
    disk_room: int  # until writes are refused
    disk_path: str
    disk_limits: tuple[float, float, float, int, float]  # the fields of `DiskLimits`
    used: int
    compacting: bool
    program_bytes: int  # that programs have read and written on a chunkserver; only in `node.space`
    disk_refusing: tuple[str, ...]  # labels of `DiskWatch.refusing_levels`; only in `node.space`
    kubelet_watches: bool  # whether kubelet evicts pods when the disk fills; only in `node.space`

    # Metadata nodes
    time_ns: int
    refused: int  # writes
    journals_full: bool
    gives_back: bool | None  # whether GC could free space; None if another node runs it
    searched: tuple[int, int]  # GC cycles begun, and the last one if it was in vain
    freed_in: int  # the last GC cycle that made progress
    reclaimable: tuple[int, int]  # reclaimable and all bytes of chunks


class ScrubStatus(TypedDict):
    """The progress of a chunkserver's scrubber."""

    period: float
    age: float
    passes: int
    fraction: float


class KeyspaceEstimate(TypedDict):
    """One node's estimate of a keyspace. A strict keyspace has the usage of its volume."""

    name: str
    state: str
    bytes: NotRequired[int]
    entries: NotRequired[int]
    quota: int
    volume: str


class RedundancyStatus(TypedDict, total=False):
    """The outages, as the node that marks nodes out sees them. It is empty on other nodes."""

    out_after: float
    away: tuple[tuple[int, str, float], ...]  # number, role, downtime
    back: tuple[tuple[int, str, float], ...]  # number, role, time until it is marked in
    waits: tuple[str, ...]  # why a node is not marked out


class MapJournalStatus(TypedDict, total=False):
    """A node's replica of the map journal. It is empty if the node has none."""

    members: tuple[int, ...]
    owner: int | None  # the leader
    chosen: int


class JournalMoveCounts(TypedDict):
    """The journals that a node moves to new replicas."""

    moved: int
    waiting: int
    moving: int


class RebalanceStatus(TypedDict):
    """The partitions that a node pushes to new replicas."""

    left: int
    sent: int  # bytes
    failing: tuple[str, ...]


class MembershipStatus(TypedDict, total=False):
    """A metadata node's part in map changes. It is empty in a simulation with a fixed map."""

    maps: MapJournalStatus
    waiting: tuple[str, ...]
    volumes: JournalMoveCounts
    rebalance: RebalanceStatus


class NodeStatus(NodeSpace, total=False):
    """The state of a daemon, or the part of it that one component contributes."""

    role: str  # "metadata" or "chunkserver"
    number: int
    name: str
    map_epoch: int
    version: str
    commit: str | None
    uptime: float
    metrics: str  # HOST:PORT
    lenient: bool | None  # accepts plain connections; None without a credential
    errors: tuple[tuple[str, int], ...]  # text, count
    workers: tuple[tuple[str, str, str, str], ...]  # name, state, progress, last error
    unreachable: tuple[tuple[int, str, str, float], ...]  # number, role, gossip status, duration
    # (number, role, duration) of the daemons that answer only through third nodes
    cut_links: tuple[tuple[int, str, float], ...]
    peer_disk_faults: tuple[tuple[int, str, str], ...]  # number, role, text
    store: Mapping[str, object]  # the statistics of the role's store

    # `dfs.daemon.health`
    unhealthy: str
    problems: tuple[tuple[str, str], ...]  # code, text
    catching_up: str
    disk_fault: str
    exit_reason: str
    resources: tuple[LimitUse, ...]
    awake: float
    links: LinkReport

    # `dfs.daemon.trends`
    recent_syncs: tuple[int, float]  # count, total duration
    disk_growth: tuple[float, float]  # bytes per second, time observed
    backlogs: dict[str, tuple[int, int, float, float]]  # done, left, items per second, age
    map_age: float

    # Metadata nodes
    format: int  # the cluster's level
    older_clients: tuple[tuple[str, str, str, tuple[bytes, ...]], ...]  # `ClientRelease` rows
    old_clients: tuple[OldClient, ...]  # of release 0.2 or earlier
    starved_for: float  # how long the daemon has had too little CPU time, or 0
    gc_held_up: tuple[float, str]  # duration, reason
    history_counted: float | None
    history_at_risk: tuple[tuple[str, str], ...]  # volume, what is about to expire
    clocks_behind: float
    checks_since: dict[str, float]  # code -> Unix time
    refilling: bool
    has_audits: bool
    forks: tuple[tuple[bytes, int, int], ...]  # the fields of each `Fork`
    volumes: tuple[tuple[bytes, int, int], ...]  # volume, last chosen seq, leader or -1
    limits: tuple[LimitUse, ...]
    kv: Mapping[str, int]  # counters
    keyspaces: tuple[KeyspaceEstimate, ...]
    sync: Mapping[str, float]  # counters
    life: MembershipStatus
    redundancy: RedundancyStatus
    needs_nodes: int  # only while the node waits for them

    # Chunkservers
    run: int
    disk_move_room: int
    chunks: int
    chunk_bytes: int
    copies: tuple[int, ...]  # the kinds of `Redundancy` that are stored
    seals: bool  # accepts encrypted chunks
    to_move: int
    single: int
    incomplete: int
    quarantined: int
    corrupt: int
    corruptions: tuple[tuple[int, int, int], ...]  # scrub passes, time in ns, replicas
    unavailable: tuple[int, tuple[int, ...]]  # chunks, the unresponsive servers that may have them
    fragments_foreign: int
    fragments_waiting: int
    fragments_unobtainable: int
    repair_queue: int
    repair_rate: float
    out_after: float
    lost: int
    lost_ids: tuple[bytes, ...]
    scrub: ScrubStatus


class MemberStatus(TypedDict):
    """One daemon's view of another. The optional keys come from the other's own report."""

    number: int
    role: str
    status: str
    since: float  # seconds in that status
    boot: int
    incarnation: int
    heartbeat: NotRequired[int]
    map_epoch: NotRequired[int]
    disk_total: NotRequired[int]
    disk_free: NotRequired[int]
    load: NotRequired[float]
