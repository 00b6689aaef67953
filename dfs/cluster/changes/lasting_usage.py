"""Estimates the usage of disks after history and garbage have given way.

Both give way while moved data arrives, so they must not keep a move from starting. The garbage
collector reports their share of all chunks, and each chunkserver is taken to have that share.
"""

from collections.abc import Mapping
from typing import Any

from dfs.base.disk_limits import DiskLimits
from dfs.cluster.map import CHUNK, METADATA

DaemonStatuses = Mapping[tuple[str, int], Mapping[str, Any]]  # (role, node number) -> `node.status`


def without_reclaimable(statuses: DaemonStatuses) -> DaemonStatuses:
    """Return the statuses with the `used`, `disk_free` and `disk_move_room` that would remain."""
    reports = (status.get("reclaimable", (0, 0)) for status in statuses.values())
    share = max((part / whole for part, whole in reports if whole), default=0.0)
    lasting = dict(statuses)
    for (role, number), status in statuses.items():
        if role == CHUNK and (freed := round(status.get("used", 0) * share)):
            used = status["used"] - freed
            lasting[CHUNK, number] = _with_more_free(status, freed) | {"used": used}
            if _share_disk(status, metadata := statuses.get((METADATA, number), {})):
                lasting[METADATA, number] = _with_more_free(metadata, freed)
    return lasting


def _with_more_free(status: Mapping[str, Any], freed: int) -> dict[str, Any]:
    free = status["disk_free"] + freed
    room = DiskLimits(*status.get("disk_limits", ())).move_room(status["disk_total"], free)
    return {**status, "disk_free": free, "disk_move_room": room}


def _share_disk(chunkserver: Mapping[str, Any], metadata: Mapping[str, Any]) -> bool:
    """Whether two daemons of a node report the same disk, which they measured a moment apart."""
    total = chunkserver["disk_total"]
    if metadata.get("disk_total") != total:
        return False
    return bool(abs(metadata["disk_free"] - chunkserver["disk_free"]) <= total // 100)
