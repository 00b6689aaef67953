"""The Prometheus metrics of the S3 gateway."""

from dfs.daemon.metrics import MetricsPage
from dfs.gateway.metrics import RequestMetrics
from dfs.s3.http import ConnectionTable
from dfs.s3.volumes import GatewayVolumes


class GatewayMetrics(RequestMetrics):
    """Adds the sessions to the metrics of every gateway."""

    def __init__(self, connections: ConnectionTable, volumes: GatewayVolumes) -> None:
        super().__init__("s3", connections)
        self._volumes = volumes

    def fill(self, page: MetricsPage) -> None:
        """Add the current values to a scrape."""
        super().fill(page)
        page.gauge("s3_sessions", "Open sessions on volumes", self._volumes.open_sessions)
