"""The Prometheus metrics of the key-value gateway."""

from dfs.daemon.metrics import MetricsPage
from dfs.gateway.metrics import RequestMetrics
from dfs.kvgateway.http import KvConnectionTable
from dfs.kvgateway.memory import BodyMemory


class KvGatewayMetrics(RequestMetrics):
    """Adds the buffered bodies to the metrics of every gateway."""

    def __init__(self, connections: KvConnectionTable, memory: BodyMemory) -> None:
        super().__init__("kv_http", connections)
        self._memory = memory

    def fill(self, page: MetricsPage) -> None:
        """Add the current values to a scrape."""
        super().fill(page)
        page.gauge("kv_http_buffered_bytes", "Bytes of bodies in memory", self._memory.used)
