"""Prometheus metrics and the health check, served over HTTP on a separate port.

A scrape copies the existing `.statistics()` of each component into a `MetricsPage`, which takes a
fraction of a millisecond in the event loop.  `prometheus_client` then formats the page on a thread.
Between scrapes, only counters and histograms are updated, and no thread touches the event loop's
state.  The RPC `node.metrics` returns the same page to operators, and needs no metrics port.

`GET /healthz` returns 200 if the daemon can do its work, and 503 with the reason if it cannot.  If
the event loop hangs, the request gets no response.
"""

import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from math import inf
from typing import TYPE_CHECKING, NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.base.histogram import BOUNDS, LatencyHistogram
from dfs.base.sizes import is_number
from dfs.cluster.map import ROLES, ClusterMap
from dfs.daemon.listening import open_listeners
from dfs.daemon.workers import ListedWorker
from dfs.env import Answer, Handler, RequestContext
from dfs.errors import ConfigError
from dfs.rpc import calls
from dfs.rpc.endpoint import EndpointStatistics
from dfs.system.git_commit import COMMIT
from dfs.version import VERSION
from dfs.wire.methods import node_rpc

if TYPE_CHECKING:
    from dfs.rpc.client import LinkStatistics
    from dfs.system.network.http_server import HttpRequest

LOOPBACK = "127.0.0.1"
PLAIN_TEXT = "text/plain; charset=utf-8"
HEAD_LIMIT = 8192  # bytes of a request's head
REQUEST_TIMEOUT = 10.0  # seconds for a request
MAX_CONNECTIONS = 8  # connections at once
GAUGE, COUNTER, SUMMARY, HISTOGRAM = "gauge", "counter", "summary", "histogram"
_BOUND_LABELS = tuple("+Inf" if bound == inf else str(bound) for bound in BOUNDS)


class MetricFamily(NamedTuple):
    """One metric and its samples, each of which is (name suffix, labels, value)."""

    kind: str
    text: str
    samples: list[tuple[str, dict[str, str], float]]


class MetricSpec(NamedTuple):
    """Declares the metric for one key of a `.statistics()` result."""

    key: str
    kind: str  # GAUGE or COUNTER
    name: str  # without the prefix, and for a counter without "_total"
    text: str


class MetricsPage:
    """The metrics of one scrape.  Names get the prefix `dfs_`, counters the suffix `_total`."""

    def __init__(self) -> None:
        self.families: dict[str, MetricFamily] = {}

    def gauge(self, name: str, text: str, value: float, **labels: object) -> None:
        """Add a value that can go up and down."""
        self._add(GAUGE, name, text, [("", value)], labels)

    def counter(self, name: str, text: str, value: float, **labels: object) -> None:
        """Add a value that only grows while the process runs."""
        self._add(COUNTER, name, text, [("_total", value)], labels)

    def summary(self, name: str, text: str, count: float, total: float, **labels: object) -> None:
        """Add the number of events and the sum of their values."""
        self._add(SUMMARY, name, text, [("_count", count), ("_sum", total)], labels)

    def histogram(self, name: str, text: str, latency: LatencyHistogram, **labels: object) -> None:
        """Add the series of a summary, and the number of events up to each bound."""
        counts = list(accumulate(latency.counts))
        for bound, count in zip(_BOUND_LABELS, counts, strict=True):
            self._add(HISTOGRAM, name, text, [("_bucket", count)], labels | {"le": bound})
        self._add(
            HISTOGRAM, name, text, [("_count", counts[-1]), ("_sum", latency.seconds)], labels
        )

    def table(
        self, rows: Iterable[MetricSpec], numbers: Mapping[str, object], **labels: object
    ) -> None:
        """Add the `rows` whose keys are in `numbers`; other versions and roles lack some."""
        for key, kind, name, text in rows:
            value = numbers.get(key)
            if isinstance(value, int | float):
                suffix = "_total" if kind == COUNTER else ""
                self._add(kind, name, text, [(suffix, value)], labels)

    def include(self, families: Mapping[str, MetricFamily], labels: dict[str, str]) -> None:
        """Add the metrics of another process, with `labels` that tell them from the others."""
        for name, (kind, text, samples) in families.items():
            family = self.families.setdefault(name, MetricFamily(kind, text, []))
            family.samples.extend((suffix, own | labels, value) for suffix, own, value in samples)

    def workers(self, workers: Iterable[ListedWorker]) -> None:
        """Add the metrics of the background workers."""
        for worker in workers:
            s = worker.status()
            label = {"worker": s["name"]}
            self.counter(
                "worker_items",
                "Items that the background worker has processed",
                s["items"],
                **label,
            )
            self.counter(
                "worker_bytes",
                "Bytes that the background worker has read or moved",
                s["bytes"],
                **label,
            )
            self.counter(
                "worker_rounds",
                "Passes that the background worker has finished",
                s["rounds"],
                **label,
            )
            self.gauge(
                "worker_paused",
                "1 if an operator has paused the background worker",
                s["state"] == "paused",
                **label,
            )
            self.gauge(
                "worker_failed",
                "1 if the last pass of the background worker failed",
                s["state"] == "failed",
                **label,
            )
            at = s["last_error_at"] / 1e9
            self.gauge(
                "worker_last_error_time_seconds",
                "Unix time of the worker's last error; 0 if none",
                at,
                **label,
            )

    def _add(
        self,
        kind: str,
        name: str,
        text: str,
        values: Sequence[tuple[str, float]],
        labels: dict[str, object],
    ) -> None:
        family = self.families.get(name)
        if family is None:
            family = self.families[name] = MetricFamily(kind, text, [])
        texts = {key: str(value) for key, value in labels.items()}
        family.samples.extend((suffix, texts, float(value)) for suffix, value in values)


def render(families: Mapping[str, MetricFamily]) -> tuple[bytes, str]:
    """Format a page and the process's own metrics; returns the text and its content type."""
    # The import takes 70 ms, so it waits for the first scrape.
    from prometheus_client import (
        CONTENT_TYPE_LATEST,
        CollectorRegistry,
        ProcessCollector,
        generate_latest,
    )
    from prometheus_client.core import Metric
    from prometheus_client.registry import Collector

    class Found(Collector):
        def collect(self) -> Iterable[Metric]:
            for name, (kind, text, samples) in families.items():
                metric = Metric(f"dfs_{name}", text, kind)
                for suffix, labels, value in samples:
                    metric.add_sample(f"dfs_{name}{suffix}", labels, value)
                yield metric

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Found())
    ProcessCollector(registry=registry)
    return generate_latest(registry), CONTENT_TYPE_LATEST


def metrics_handler(fill: Callable[[MetricsPage], None], clock: Clock) -> Handler:
    """Return the handler of `node.metrics`. `fill` adds the current metrics to a page."""
    run = os.urandom(8)
    started = clock.monotonic()
    cpu_before = time.process_time()

    def handle(
        _ctx: RequestContext, request: node_rpc.NodeMetricsRequest, _data: memoryview
    ) -> Answer[node_rpc.NodeMetricsReply]:
        page = MetricsPage()
        fill(page)
        families = {
            name: (kind, text, tuple(samples))
            for name, (kind, text, samples) in page.families.items()
            if request.names is None or name in request.names
        }
        uptime = clock.monotonic() - started
        cpu_seconds = time.process_time() - cpu_before
        return node_rpc.NodeMetricsReply(
            run, uptime=uptime, cpu_seconds=cpu_seconds, families=families
        ), b""

    _, handler = calls.serve(node_rpc.METRICS, handle)
    return handler


def parse_listen(text: str) -> tuple[str, int]:
    """Parse `[HOST:]PORT`; the default host is loopback.  Raises `ConfigError`."""
    host, _, port = text.rpartition(":")
    if not is_number(port) or int(port) > 65535:
        raise ConfigError(f"metrics cannot be served at {text!r}: write PORT or HOST:PORT")
    return host.strip("[]") or LOOPBACK, int(port)


class MetricsServer:
    """Serves `/metrics` and `/healthz`.  `address` is set once the server listens."""

    def __init__(
        self, fill: Callable[[MetricsPage], Awaitable[None] | None], health: Callable[[], str]
    ) -> None:
        """`fill` adds the current metrics to a page; `health` returns a problem or "".

        Both run in the event loop and must not block it.  `fill` may be an async function.
        """
        self._fill = fill
        self._health = health
        self._thread = trio.CapacityLimiter(1)
        self.address = ""

    async def run(
        self, host: str, port: int, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled; port 0 takes a free one.  Raises `ConfigError`."""
        from dfs.system.network.http_server import HttpServer  # only --metrics loads h11

        try:
            listeners = await open_listeners(host, port)
        except OSError as e:
            raise ConfigError(
                f"metrics cannot be served at {host}:{port}: {e.strerror or e}; "
                "give --metrics another address"
            ) from e
        bound = listeners[0].socket.getsockname()
        self.address = f"[{bound[0]}]:{bound[1]}" if ":" in bound[0] else f"{bound[0]}:{bound[1]}"
        server = HttpServer(
            self._answer, HEAD_LIMIT, total_timeout=REQUEST_TIMEOUT, max_connections=MAX_CONNECTIONS
        )
        task_status.started(self.address)
        await server.serve(listeners)

    async def _answer(self, request: "HttpRequest") -> tuple[int, str, bytes]:
        # `request.error` is ignored, because simple probes often omit the Host header.
        if request.method not in ("GET", "HEAD"):
            return 405, PLAIN_TEXT, b"only GET\n"
        if request.path == "/metrics":
            page = MetricsPage()
            if isinstance(filling := self._fill(page), Awaitable):
                await filling
            body, content_type = await trio.to_thread.run_sync(
                render, page.families, limiter=self._thread, abandon_on_cancel=True
            )
            return 200, content_type, body
        if request.path == "/healthz":
            problem = self._health()
            return 503 if problem else 200, PLAIN_TEXT, f"{problem or 'ok'}\n".encode()
        return 404, PLAIN_TEXT, b"there are /metrics and /healthz\n"


# --------------------------------------------------------------------- metrics that daemons share

RPC = (
    MetricSpec("connects", COUNTER, "rpc_connects", "Connections opened to other nodes"),
    MetricSpec("failures", COUNTER, "rpc_connect_failures", "Connection attempts that failed"),
    MetricSpec(
        "late",
        COUNTER,
        "rpc_late_answers",
        "Replies that arrived after the caller had stopped waiting",
    ),
    MetricSpec("accepted", COUNTER, "rpc_accepted_connections", "Connections accepted"),
    MetricSpec(
        "refused", COUNTER, "rpc_refused_requests", "Large requests refused for lack of memory"
    ),
    MetricSpec("calls", COUNTER, "rpc_calls", "Requests sent to other nodes"),
    MetricSpec(
        "server_bytes", GAUGE, "inflight_server_bytes", "Bytes of large requests being served"
    ),
)


def measure_build(page: MetricsPage) -> None:
    """Add the release of this process."""
    text = "Always 1; the labels give the release. Mounts export it too"
    page.gauge("build_info", text, 1, version=VERSION, commit=COMMIT or "")


def measure_members(
    page: MetricsPage, cluster: ClusterMap, status: Callable[[int, str], str]
) -> None:
    """Count the daemons of the map by their gossip `status(node number, role)`."""
    text = "Daemons that this daemon's gossip regards as alive, suspect, dead or unknown"
    for role in ROLES:
        counts = Counter(status(node.number, role) for node in cluster.nodes if node.address(role))
        for state in ("alive", "suspect", "dead", "unknown"):
            page.gauge("members", text, counts[state], role=role, state=state)


def measure_rpc(page: MetricsPage, statistics: EndpointStatistics) -> None:
    """Add the metrics for `RpcEndpoint.statistics()`."""
    page.table(RPC, statistics)
    for method, (requests, tasks, seconds) in sorted(statistics["methods"].items()):
        page.counter("rpc_requests", "Requests served", requests, method=method)
        if tasks:
            text = "Latency of the served requests that could not be answered immediately"
            page.summary("rpc_seconds", text, tasks, seconds, method=method)
    for method, latency in statistics["latencies"].items():
        text = "Time from receiving a commit, intent, key-value or chunk request to its reply"
        page.histogram("request_seconds", text, latency, method=method)
    grouped: dict[tuple[str, str], list[LinkStatistics]] = {}
    for link in statistics["links"]:
        kind = "bulk" if link["bulk"] else "control"
        grouped.setdefault((link["address"], kind), []).append(link)
    for (address, kind), links in grouped.items():
        label = {"peer": address, "link": kind}
        page.summary(
            "rpc_client_seconds",
            "Latency of requests to the peer",
            sum(link["answers"] for link in links),
            sum(link["seconds"] for link in links),
            **label,
        )
        page.gauge(
            "rpc_in_flight",
            "Requests that are waiting for a reply from the peer",
            sum(link["in_flight"] for link in links),
            **label,
        )
        page.gauge(
            "rpc_queued_bytes",
            "Bytes queued for sending to the peer",
            sum(link["queued_bytes"] for link in links),
            **label,
        )
    for peer, breaker in statistics["breakers"].items():
        text = "State of the peer's circuit breaker: 0 closed, 1 half open, 2 open"
        level = {"closed": 0, "half open": 1}.get(breaker["state"], 2)
        page.gauge("breaker_state", text, level, peer=peer)
        page.counter(
            "breaker_opened",
            "Times that the peer's circuit breaker opened",
            breaker["opened"],
            peer=peer,
        )
        page.counter(
            "breaker_refused",
            "Requests that the peer's circuit breaker rejected",
            breaker["refused"],
            peer=peer,
        )


def measure_disk(
    page: MetricsPage, usage: tuple[int, int], statistics: Mapping[str, object]
) -> None:
    """Add the metrics for `Disk.usage()` and the real disk's statistics."""
    total, free = usage
    page.gauge("disk_total_bytes", "Size of the file system of the data directory", total)
    page.gauge("disk_free_bytes", "Free space in the file system of the data directory", free)
    if isinstance(latency := statistics.get("sync_latency"), LatencyHistogram):
        page.histogram("fsync_seconds", "Latency of fdatasync", latency)


def measure_disk_level(page: MetricsPage, level: str) -> None:
    """Add the fill level of the disk; see `dfs.base.disk_limits`."""
    for name in ("ok", "near", "backfill", "full"):
        page.gauge(
            "disk_level",
            "1 for the current fill level: ok, near, backfill or full",
            name == level,
            level=name,
        )
