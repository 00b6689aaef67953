"""The reports of `gc.status` and `gc.why`."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from dfs.wire.reports.worker_status import WorkerStatus


class CollectorStatus(WorkerStatus):
    """The worker that runs the GC cycles."""

    reads_pause: NotRequired[bool]  # COMPAT(0.6): absent, as it ignores the stored pause


class GcTotals(TypedDict, total=False):
    """The objects that the collector has counted. It is empty until a cycle has ended."""

    nodes: int
    chunks: int
    chunk_bytes: int
    waiting: int  # garbage
    waiting_bytes: int


class GcCycleStatus(TypedDict, total=False):
    """A node's last GC cycle, or empty. `dfs.metadata.gc.report.GcReport` explains the keys."""

    round: int
    began: int
    took: float
    need: bool
    level: int
    volumes: int
    states: int
    dropped: int
    read: int
    read_bytes: int
    purged: int
    forgotten: int
    judged: int
    swept: bool
    deleted: int
    deleted_bytes: int
    young: int
    rate: float
    held_up: Sequence[str]
    closed: tuple[str, ...]
    reclaimable: int
    totals: GcTotals

    # Older releases lack these.
    unfinished: tuple[str, ...]
    expiring: bool
    at_risk: tuple[tuple[str, str], ...]
    clocks_behind: float
    pressing: bool
    paused: bool


class GcCycleResult(GcCycleStatus, total=False):
    """What the collector's process returns to its node, which takes out the further keys."""

    history_share: float
    history: tuple[tuple[bytes, str, int, int, int, int, int, int, int], ...]  # `HistoryUsage`
    alarms: tuple[tuple[str, int, int], ...]
    families: tuple[tuple[bytes, int], ...]  # salt, bytes of chunks


class GcChunkStatus(TypedDict):
    """What the collector knows about a chunk."""

    id: bytes
    size: int
    references: int  # 0 for garbage
    family: bytes  # the salt of the volumes that use or used it
    inode: int  # one that uses it
    since: int  # when it was found on a server, in ns; 0 if it was ever referenced
