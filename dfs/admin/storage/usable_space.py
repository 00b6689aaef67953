"""Estimates how much file data a cluster can store with each kind of redundancy."""

from collections import Counter
from collections.abc import Mapping
from itertools import chain

from dfs.admin.status_report import StatusCapacity, StatusUsableSpace
from dfs.base.hashing import PARTITIONS
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.node import Table
from dfs.wire.reports.node_status import NodeStatus

_Statuses = Mapping[int, NodeStatus]


def usable_space(m: ClusterMap, servers: _Statuses) -> StatusCapacity:
    """The field `capacity` of the cluster's status, from that of each working chunkserver."""
    disks = {number: status for number, status in servers.items() if "disk_total" in status}
    copies = m.copies(CHUNK)
    return {
        "raw_total": sum(disk["disk_total"] for disk in disks.values()),
        "raw_free": sum(disk["disk_free"] for disk in disks.values()),
        "stored": sum(disk.get("used", 0) for disk in disks.values()),
        "usable": [
            _usable("1 copy" if copies == 1 else f"{copies} copies", m.tables[1], 1, disks),
            *(_usable(str(t.scheme), t.rows, t.scheme.k, disks) for t in m.stripes),
        ],
    }


def _usable(name: str, rows: Table, k: int, disks: _Statuses) -> StatusUsableSpace:
    """Each disk gets a fixed share of all data, so the disk that fills first sets the limit."""
    total = []
    free = []
    for number, partitions in Counter(chain.from_iterable(rows)).items():
        if disk := disks.get(number):
            room = max(0, disk.get("disk_room", disk["disk_free"]))
            free.append(room * k * PARTITIONS // partitions)
            total.append((room + disk.get("used", 0)) * k * PARTITIONS // partitions)
    return {"redundancy": name, "total": min(total, default=0), "free": min(free, default=0)}
