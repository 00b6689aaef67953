"""The fields of `node.space` that tell the garbage collector when anchors must expire."""

from dfs.base.disk_limits import DiskLevel, DiskWatch
from dfs.system import kubelet
from dfs.wire.reports.node_status import NodeSpace


def add_pressure(space: NodeSpace, watch: DiskWatch) -> None:
    """Add those fields that say anything, because every idle mount polls the same reply."""
    refusing = tuple(level.label for level in watch.refusing_levels())
    if refusing or space["disk_level"] != DiskLevel.OK.label:
        space["disk_refusing"] = refusing
    if kubelet.watches_disk(space["disk_total"]):
        space["kubelet_watches"] = True
