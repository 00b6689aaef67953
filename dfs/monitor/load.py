"""The rates and latencies of each daemon, computed from two readings of `node.metrics`."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from dfs.base.histogram import quantile
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reason
from dfs.cluster.map import ROLES
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.wire.methods import node_rpc, session_rpc

TIMEOUT = 2.0  # seconds
_FAMILIES = (
    "rpc_requests", "request_seconds", "fsync_seconds", "chunks_get_bytes", "chunks_put_bytes",
    "chunks_local_read_bytes",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class OperationLatency:
    """The latency of one kind of operation during an interval."""

    rate: float  # operations per second
    mean: float  # seconds
    p99: float  # seconds, estimated from a histogram


@dataclass(frozen=True, slots=True)
class DaemonLoad:
    """The work of one daemon since its previous reading. Rates are per second.

    `interval` and all rates are 0 after the first reading, and if there is an `error`.
    """

    node: str
    role: str  # "metadata" or "chunkserver"
    error: str = ""  # why the daemon could not be read
    interval: float = 0.0  # seconds
    requests: float = 0.0  # including those of other daemons
    commits: float = 0.0  # `vol.commit` requests
    read_bytes: float = 0.0  # of chunks, including short-circuit reads
    written_bytes: float = 0.0  # of chunks; each replica counts its own copy
    cpu: float = 0.0  # 1 is one core; worker processes are not included
    # By "fsync", and by the names of the RPC methods that are declared as `timed`.
    # Operations that did not occur in the interval are absent.
    latencies: dict[str, OperationLatency] = field(default_factory=dict)


class _Series(NamedTuple):
    name: str  # with its suffix
    method: str
    bound: float  # of a bucket; otherwise 0


class _MetricsReading(NamedTuple):
    run: bytes
    uptime: float
    cpu_seconds: float
    values: dict[_Series, float]


class LoadMeter:
    """Measures the daemons of the cluster's current map. It needs operator access."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._previous: dict[str, _MetricsReading] = {}  # by address

    async def read(self) -> list[DaemonLoad]:
        """Return the load of every daemon, in the order of the map, within `TIMEOUT` seconds."""
        daemons = {
            node.address(role): (node.name, PROGRAMS[role])
            for node in self._cluster.get_map().nodes
            for role in ROLES
            if node.address(role)
        }
        self._previous = {at: known for at, known in self._previous.items() if at in daemons}
        loads: dict[str, DaemonLoad] = {}

        async def read_one(address: str) -> None:
            loads[address] = await self._read_daemon(address, *daemons[address])

        async with trio.open_nursery() as nursery:
            for address in daemons:
                nursery.start_soon(read_one, address)
        return [loads[address] for address in daemons]

    async def _read_daemon(self, address: str, node: str, role: str) -> DaemonLoad:
        request = node_rpc.NodeMetricsRequest(names=_FAMILIES)
        try:
            reply, _ = await calls.call(
                self._cluster.rpc, address, node_rpc.METRICS, request, timeout=TIMEOUT
            )
        except UnknownMethod:  # COMPAT(0.2)
            return DaemonLoad(node, role, "its release does not report its load; upgrade it")
        except DfsError as e:
            return DaemonLoad(node, role, reason(e, address))
        values = {
            _Series(name + suffix, labels.get("method", ""), float(labels.get("le", 0))): value
            for name, (_, _, samples) in reply.families.items()
            for suffix, labels, value in samples
        }
        before = self._previous.get(address)
        now = _MetricsReading(reply.run, reply.uptime, reply.cpu_seconds, values)
        self._previous[address] = now
        if before is not None and before.run != now.run:  # it has restarted and counts from zero
            before = _MetricsReading(now.run, 0.0, 0.0, {})
        if before is None or before.uptime >= now.uptime:
            return DaemonLoad(node, role)
        return _load_between(node, role, before, now)


def _load_between(
    node: str, role: str, before: _MetricsReading, now: _MetricsReading
) -> DaemonLoad:
    interval = now.uptime - before.uptime  # the daemon's clock excludes delays in the network
    totals: dict[str, float] = defaultdict(float)
    seconds: dict[str, float] = {}
    buckets: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for series, value in now.values.items():
        rate = (value - before.values.get(series, 0.0)) / interval
        operation = series.method or "fsync"
        if series.bound:
            buckets[operation].append((series.bound, rate))
        elif series.name.endswith("_sum"):
            seconds[operation] = rate
        else:
            totals[series.name] += rate
    latencies = {
        operation: OperationLatency(rate, seconds[operation] / rate, quantile(0.99, rates))
        for operation, rates in buckets.items()
        if (rate := rates[-1][1]) > 0
    }
    commits = latencies.get(session_rpc.COMMIT.name)
    return DaemonLoad(
        node,
        role,
        interval=interval,
        requests=totals["rpc_requests_total"],
        commits=0.0 if commits is None else commits.rate,
        read_bytes=totals["chunks_get_bytes_total"] + totals["chunks_local_read_bytes_total"],
        written_bytes=totals["chunks_put_bytes_total"],
        cpu=(now.cpu_seconds - before.cpu_seconds) / interval,
        latencies=latencies,
    )
