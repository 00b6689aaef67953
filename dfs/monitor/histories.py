"""Follows the collector's count of all histories, with one request for each GC cycle."""

from dfs.client.connect import Cluster
from dfs.client.volumes.history_summary import HistorySummary, read_summaries
from dfs.monitor.observation import ClusterObservation


class HistoryWatch:
    """The last known summaries. They remain while the collector moves to another node."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._source: tuple[int, float] | None = None  # a node, and its `history_counted`
        self.summaries: dict[bytes, HistorySummary] = {}  # by volume ID

    async def update(self, seen: ClusterObservation) -> None:
        """Read the summaries if the collector has new ones; raises `DfsError`."""
        for daemon in seen.serving():
            counted = daemon.status.get("history_counted")
            if counted is not None and (daemon.number, counted) != self._source:
                address = seen.map.node(daemon.number).metadata_addr
                self.summaries = await read_summaries(self._cluster, address)
                self._source = daemon.number, counted
