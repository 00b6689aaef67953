"""Estimates the usage of disks after history and garbage have given way.

Both give way while moved data arrives, so they must not keep a move from starting. The garbage
collector reports their share of all chunks, and each chunkserver is taken to have that share.
"""

from collections.abc import Mapping
from copy import copy
from typing import TypedDict

from dfs.base.disk_limits import DiskLimits
from dfs.cluster.map import CHUNK, METADATA


class ReportedUsage(TypedDict, total=False):
    """The keys of `node.status` that the estimate uses."""

    used: int
    disk_total: int
    disk_free: int
    disk_move_room: int
    disk_limits: tuple[float, float, float, int, float]
    reclaimable: tuple[int, int]


type DaemonStatuses[UsageT: ReportedUsage] = Mapping[
    tuple[str, int], UsageT
]  # by role and node number


def without_reclaimable[UsageT: ReportedUsage](
    statuses: DaemonStatuses[UsageT],
) -> DaemonStatuses[UsageT]:
    """Return the statuses with the `used`, `disk_free` and `disk_move_room` that would remain."""
    share = max(map(_reclaimable_share, statuses.values()), default=0.0)
    lasting = dict(statuses)
    for (role, number), status in statuses.items():
        if role == CHUNK and "used" in status and (freed := round(status["used"] * share)):
            lasting[CHUNK, number] = _with_more_free(status, freed)
            lasting[CHUNK, number]["used"] -= freed
            metadata = statuses.get((METADATA, number))
            if metadata is not None and _share_disk(status, metadata):
                lasting[METADATA, number] = _with_more_free(metadata, freed)
    return lasting


def _reclaimable_share(status: ReportedUsage) -> float:
    part, whole = status.get("reclaimable", (0, 0))
    return part / whole if whole else 0.0


def _limits(status: ReportedUsage) -> DiskLimits:
    return DiskLimits(*status.get("disk_limits", ()))


def _with_more_free[UsageT: ReportedUsage](status: UsageT, freed: int) -> UsageT:
    free = status["disk_free"] + freed
    room = _limits(status).move_room(status["disk_total"], free)
    changed = copy(status)
    changed["disk_free"] = free
    changed["disk_move_room"] = room
    return changed


def _share_disk(chunkserver: ReportedUsage, metadata: ReportedUsage) -> bool:
    """Whether two daemons of a node report the same disk, which they measured a moment apart."""
    total = chunkserver["disk_total"]
    if metadata.get("disk_total") != total:
        return False
    return abs(metadata["disk_free"] - chunkserver["disk_free"]) <= total // 100
