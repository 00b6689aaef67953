"""The gateway's Prometheus metrics. No label contains text that a client chooses."""

from dfs.daemon.metrics import MetricsPage, measure_build
from dfs.gateway.request_counts import RequestCounts
from dfs.s3.http import ConnectionTable
from dfs.s3.volumes import GatewayVolumes


class GatewayMetrics(RequestCounts):
    """The metrics of an S3 gateway."""

    def __init__(self, connections: ConnectionTable, volumes: GatewayVolumes) -> None:
        super().__init__()
        self._connections = connections
        self._volumes = volumes

    def fill(self, page: MetricsPage) -> None:
        """Add the current values to a scrape."""
        measure_build(page)
        for (operation, status), count in self._requests.items():
            text = "Finished requests; the status is 0 if the client left before the response"
            page.counter("s3_requests", text, count, operation=operation, status=status)
        for operation, latency in self._latencies.items():
            text = "Time from the headers of a request to the end of its response"
            page.histogram("s3_request_seconds", text, latency, operation=operation)
        page.counter("s3_received_bytes", "Bytes of request bodies", self._received)
        page.counter("s3_sent_bytes", "Bytes of response bodies", self._sent)
        active, waiting = len(self._connections.admitted), len(self._connections.waiting)
        page.gauge("s3_active_requests", "Authenticated requests in progress", active)
        page.gauge("s3_connections", "Open HTTP connections", active + waiting)
        page.gauge("s3_sessions", "Open sessions on volumes", self._volumes.open_sessions)
