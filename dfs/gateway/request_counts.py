"""The numbers behind a gateway's metrics."""

from collections import Counter, defaultdict

from dfs.base.histogram import LatencyHistogram
from dfs.system.http_connection import HttpConnection


class RequestCounts:
    """Counts finished requests. The name of an operation must not be text that a client chooses."""

    def __init__(self) -> None:
        self._requests = Counter[tuple[str, int]]()
        self._latencies = defaultdict[str, LatencyHistogram](LatencyHistogram)
        self._received = self._sent = 0

    def observe(self, operation: str, connection: HttpConnection, seconds: float) -> None:
        """Count the request that has just ended on a connection."""
        self._requests[operation, connection.status] += 1
        self._latencies[operation].observe(seconds)
        self._received += connection.received
        self._sent += connection.sent
