"""The fields of `dfs cluster status --json`, which the health checks and the dashboard also read.

`dfs.admin.status` builds the report. Sizes are in bytes, and durations in seconds. A *role* here is
the name of a program: "metadata" or "chunkserver".
"""

from collections.abc import Mapping
from typing import Required, TypedDict

from dfs.wire.reports.node_status import ScrubStatus


class CopiedStatus(TypedDict, total=False):
    """The keys that a daemon's entry takes over from its `NodeStatus`, in this order."""

    uptime: float
    version: str
    map_epoch: int
    disk_total: int
    disk_free: int
    used: int
    chunks: int
    chunk_bytes: int
    quarantined: int
    workers: tuple[tuple[str, str, str, str], ...]
    disk_level: str
    disk_room: int
    disk_path: str
    to_move: int
    incomplete: int
    metrics: str
    sync: Mapping[str, float]
    scrub: ScrubStatus
    unhealthy: str


class StatusDaemon(CopiedStatus, total=False):
    """A daemon. It has `error` if it is down, and otherwise the keys after that."""

    up: Required[bool]
    address: Required[str]
    out: Required[bool]
    error: str
    commit: str | None
    release: str | None
    full: bool
    full_in: float | None
    open: bool  # Other machines can connect without a credential.


class StatusNode(TypedDict):
    """A member of the cluster."""

    name: str
    number: int
    zone: str
    rack: str
    host: str
    disk_of: str | None  # for a disk, the name of its node
    roles: dict[str, StatusDaemon]


class StatusMachine(TypedDict):
    """The chunkservers of a host. The sizes cover only the disks that work."""

    host: str
    nodes: list[str]
    disks: int
    disks_up: int
    used: int
    disk_free: int
    disk_total: int


class StatusVolume(TypedDict, total=False):
    """A volume. The daemons report `seq` and `owner`, and `name_volumes` adds the later keys."""

    id: Required[str]
    system: Required[bool]
    seq: int
    owner: int | None  # the node number of its leader
    name: str
    state: str
    bytes: int
    inodes: int
    usage_error: str


class StatusUsableSpace(TypedDict):
    """The file data that fits with one replication factor or scheme."""

    redundancy: str
    total: int
    free: int


class StatusCapacity(TypedDict):
    """The space on the working chunkservers."""

    raw_total: int
    raw_free: int
    stored: int
    usable: list[StatusUsableSpace]  # The default replication factor comes first.


class StatusScheme(TypedDict):
    """An enabled erasure coding scheme."""

    scheme: str
    has_data: bool
    most_in_one: dict[str, int]  # a stripe's fragments, by the kind of failure domain
    survives: list[str]  # the kinds of failure domain of which one may fail
    spare: int
    partitions_degraded: int
    partitions_unreadable: int


class StatusOutage(TypedDict):
    """A daemon that is down, or that is up again and still out."""

    node: str
    role: str
    seconds: float  # its downtime, or the time until it is marked in


class StatusRedundancy(TypedDict):
    """The outages that lead to re-replication."""

    out_after: float
    away: list[StatusOutage]
    back: list[StatusOutage]
    waits: list[str]  # why a node is not marked out


class StatusFork(TypedDict):
    """Two nodes whose histories have diverged."""

    volume: str | None
    nodes: list[str]
    text: str


class StatusProblem(TypedDict):
    """An error that a daemon has logged, or that occurred while the report was made."""

    node: str
    role: str
    text: str
    count: int


class ClusterStatus(TypedDict, total=False):
    """The whole report. It is empty if no connection to the cluster could be made."""

    available: bool
    registry_available: bool
    capacity: StatusCapacity
    cluster_id: str
    map_epoch: int
    transition: str
    copies: int
    copies_wanted: int
    erasure: list[StatusScheme]
    nodes: list[StatusNode]
    machines: list[StatusMachine]
    partitions_without_quorum: dict[str, int]  # by "metadata" and "chunk"
    partitions_sharing_a_host: dict[str, int]
    redundancy: StatusRedundancy | None
    volumes: list[StatusVolume]
    forks: list[StatusFork]
    quarantined: int
    errors: list[StatusProblem]
    waits_for: list[str]  # only during a transition
