"""`GcReport`: what a round of the collector came to."""

from dataclasses import dataclass, field
from typing import Any


@dataclass(slots=True)
class GcReport:
    """What a round came to; `as_dict` is what `dfs gc status` shows."""

    round: int = 0
    began: int = 0  # ns of wall time
    took: float = 0.0
    need: bool = False  # a disk has passed its first level
    level: int = 0  # of the fullest disk, as `dfs.base.disk_limits.DiskLevel`
    volumes: int = 0
    states: int = 0  # kept by history, after this round
    dropped: int = 0  # states of history given up
    read: int = 0  # tree nodes
    read_bytes: int = 0
    purged: int = 0  # deleted files that were open, of programs that are gone
    forgotten: int = 0  # journals of deleted volumes
    judged: int = 0  # arrivals
    swept: bool = False  # garbage was deleted, if there was any
    deleted: int = 0
    deleted_bytes: int = 0
    young: int = 0  # garbage that somebody has touched, or that may become something
    rate: float = 0.0  # things deleted in a second at most; 0: no limit
    held_up: list[str] = field(default_factory=list)  # why something is not collected
    closed: list[str] = field(default_factory=list)  # which volumes users may not add to, and why
    reclaimable: int = 0  # plain bytes that only history names, and would make room
    totals: dict[str, int] = field(default_factory=dict)

    def as_dict(self) -> dict[str, Any]:
        """As a codec value."""
        found = {name: getattr(self, name) for name in self.__slots__}
        return {**found, "held_up": tuple(self.held_up), "closed": tuple(self.closed)}
