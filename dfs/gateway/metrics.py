"""The Prometheus metrics of every gateway. No label contains text that a client chooses."""

from collections import Counter, defaultdict
from collections.abc import Callable

from dfs.base.histogram import LatencyHistogram
from dfs.daemon.metrics import MetricFamily, MetricsPage, measure_build
from dfs.gateway.connections import GatewayConnections
from dfs.gateway.workers import WorkerGroup
from dfs.system.network.http_connection import HttpConnection


class RequestMetrics:
    """The requests and connections of one process. The metrics' names begin with `prefix`."""

    def __init__[C: HttpConnection](self, prefix: str, connections: GatewayConnections[C]) -> None:
        self._prefix = prefix
        self._connections = connections
        self._requests = Counter[tuple[str, int]]()
        self._latencies = defaultdict[str, LatencyHistogram](LatencyHistogram)
        self._received = self._sent = 0

    def observe(self, operation: str, connection: HttpConnection, seconds: float) -> None:
        """Count the request that has just ended on a connection."""
        self._requests[operation, connection.status] += 1
        self._latencies[operation].observe(seconds)
        self._received += connection.received
        self._sent += connection.sent

    def fill(self, page: MetricsPage) -> None:
        """Add the current values to a scrape."""
        prefix = self._prefix
        for (operation, status), count in self._requests.items():
            text = "Finished requests; the status is 0 if the client left before the response"
            page.counter(f"{prefix}_requests", text, count, operation=operation, status=status)
        for operation, latency in self._latencies.items():
            text = "Time from the headers of a request to the end of its response"
            page.histogram(f"{prefix}_request_seconds", text, latency, operation=operation)
        page.counter(f"{prefix}_received_bytes", "Bytes of request bodies", self._received)
        page.counter(f"{prefix}_sent_bytes", "Bytes of response bodies", self._sent)
        active = len(self._connections.admitted)
        waiting = len(self._connections.waiting)
        page.gauge(f"{prefix}_active_requests", "Authenticated requests in progress", active)
        page.gauge(f"{prefix}_connections", "Open HTTP connections", active + waiting)


class SummedMetrics:
    """Adds up the metrics of all workers, so that the series do not depend on their number."""

    def __init__(self, fill_own: Callable[[MetricsPage], None], workers: WorkerGroup) -> None:
        self._fill_own = fill_own
        self._workers = workers
        workers.handlers["metrics"] = self._own

    async def fill(self, page: MetricsPage) -> None:
        """Add the sums to a scrape."""
        measure_build(page)
        totals: dict[tuple[str, str, tuple[tuple[str, str], ...]], float] = defaultdict(float)
        for families in (await self._own(), *await self._workers.ask_others("metrics")):
            for name, (kind, text, samples) in families.items():
                page.families.setdefault(name, MetricFamily(kind, text, []))
                for suffix, labels, value in samples:
                    totals[name, suffix, tuple(labels.items())] += value
        for (name, suffix, labels), value in totals.items():
            page.families[name].samples.append((suffix, dict(labels), value))

    async def _own(self) -> dict[str, MetricFamily]:
        self._fill_own(page := MetricsPage())
        return page.families
