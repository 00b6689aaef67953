"""The report of a GC cycle."""

from dataclasses import dataclass, field

from dfs.volume.history_budget import HistoryUsage
from dfs.wire.reports.gc_status import GcCycleResult, GcTotals


@dataclass(slots=True)
class GcReport:
    """The results of a GC cycle. `dfs gc status` shows `as_dict`, so the field names are fixed."""

    round: int = 0
    began: int = 0  # ns of wall time
    took: float = 0.0
    need: bool = False  # a disk has passed its first level
    level: int = 0  # of the fullest disk, as `dfs.base.disk_limits.DiskLevel`
    volumes: int = 0
    states: int = 0  # restore points of the history after this cycle
    dropped: int = 0  # expired restore points
    read: int = 0  # tree nodes
    read_bytes: int = 0
    purged: int = 0  # orphans of dead clients
    forgotten: int = 0  # journals of deleted volumes
    judged: int = 0  # new objects that were checked for references
    swept: bool = False  # garbage was deleted, if there was any
    deleted: int = 0
    deleted_bytes: int = 0
    young: int = 0  # garbage that was touched recently or is in its grace period
    rate: float = 0.0  # things deleted in a second at most; 0: no limit
    held_up: list[str] = field(default_factory=list)  # why something is not collected
    closed: list[str] = field(default_factory=list)  # which volumes users may not add to, and why
    reclaimable: int = 0  # uncompressed bytes that only the history references
    totals: GcTotals = field(default_factory=GcTotals)
    unfinished: list[str] = field(default_factory=list)  # work that the next cycle continues
    expiring: bool = False  # expiring history early is about to free space
    at_risk: list[tuple[str, str]] = field(default_factory=list)  # volume, what is about to expire
    clocks_behind: float = 0.0  # seconds by which the nodes' clocks have gone back
    pressing: bool = False  # a disk needs the next cycle at once
    paused: bool = False  # by `dfs gc pause`
    # The `Collector` takes the following out of the report.
    history_share: float = 0.0  # of the stored bytes of all chunks, which `reclaimable` takes
    history: list[HistoryUsage] = field(default_factory=list)
    # (role, node number, free bytes below which the next cycle must begin)
    alarms: list[tuple[str, int, int]] = field(default_factory=list)

    def as_dict(self) -> GcCycleResult:
        """As a codec value."""
        return {
            "round": self.round,
            "began": self.began,
            "took": self.took,
            "need": self.need,
            "level": self.level,
            "volumes": self.volumes,
            "states": self.states,
            "dropped": self.dropped,
            "read": self.read,
            "read_bytes": self.read_bytes,
            "purged": self.purged,
            "forgotten": self.forgotten,
            "judged": self.judged,
            "swept": self.swept,
            "deleted": self.deleted,
            "deleted_bytes": self.deleted_bytes,
            "young": self.young,
            "rate": self.rate,
            "held_up": tuple(self.held_up),
            "closed": tuple(self.closed),
            "reclaimable": self.reclaimable,
            "totals": self.totals,
            "unfinished": tuple(self.unfinished),
            "expiring": self.expiring,
            "at_risk": tuple(self.at_risk),
            "clocks_behind": self.clocks_behind,
            "pressing": self.pressing,
            "paused": self.paused,
            "history_share": self.history_share,
            "history": tuple(self.history),
            "alarms": tuple(self.alarms),
        }
