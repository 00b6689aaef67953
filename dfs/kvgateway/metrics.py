"""The gateway's Prometheus metrics. No label contains text that a client chooses."""

from dfs.daemon.metrics import MetricsPage, measure_build
from dfs.gateway.request_counts import RequestCounts
from dfs.kvgateway.http import KvConnectionTable
from dfs.kvgateway.memory import BodyMemory


class KvGatewayMetrics(RequestCounts):
    """The metrics of a key-value gateway."""

    def __init__(self, connections: KvConnectionTable, memory: BodyMemory) -> None:
        super().__init__()
        self._connections = connections
        self._memory = memory

    def fill(self, page: MetricsPage) -> None:
        """Add the current values to a scrape."""
        measure_build(page)
        for (operation, status), count in self._requests.items():
            text = "Finished requests; the status is 0 if the client left before the response"
            page.counter("kv_http_requests", text, count, operation=operation, status=status)
        for operation, latency in self._latencies.items():
            text = "Time from the headers of a request to the end of its response"
            page.histogram("kv_http_request_seconds", text, latency, operation=operation)
        page.counter("kv_http_received_bytes", "Bytes of request bodies", self._received)
        page.counter("kv_http_sent_bytes", "Bytes of response bodies", self._sent)
        active, waiting = len(self._connections.admitted), len(self._connections.waiting)
        page.gauge("kv_http_active_requests", "Authenticated requests in progress", active)
        page.gauge("kv_http_connections", "Open HTTP connections", active + waiting)
        page.gauge("kv_http_buffered_bytes", "Bytes of bodies in memory", self._memory.used)
