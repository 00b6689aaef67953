"""Rates from `node.metrics`, with daemons that work, restart, hang or are too old."""

from contextlib import asynccontextmanager
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.histogram import LatencyHistogram
from dfs.daemon.metrics import metrics_handler
from dfs.env import Deferred
from dfs.monitor.load import TIMEOUT, DaemonLoad, LoadMeter
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map
from dfs.testing.simulator.network import SimNetwork

MAP = cluster_map(3)


class CountingDaemon:
    def __init__(self):
        self.handlers = {}
        self.restart()

    def restart(self):
        self.commits = LatencyHistogram()
        self.handlers["node.metrics"] = metrics_handler(self.fill, SimClock())

    def commit(self, count, seconds):
        for _ in range(count):
            self.commits.observe(seconds)

    def fill(self, page):
        page.histogram("request_seconds", "", self.commits, method="vol.commit")
        page.histogram("fsync_seconds", "", LatencyHistogram())
        for method in ("vol.commit", "jrnl"):
            page.counter("rpc_requests", "", sum(self.commits.counts), method=method)


@asynccontextmanager
async def metered():
    """A meter and three metadata daemons. The chunkservers of the map are down."""
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        daemons = [CountingDaemon() for _ in MAP.nodes]
        for node, daemon in zip(MAP.nodes, daemons, strict=True):
            serve = partial(network.endpoint(node.name).serve, started=lambda _: None)
            nursery.start_soon(serve, node.metadata_addr, daemon.handlers)
        await trio.sleep(1)
        cluster = SimpleNamespace(rpc=network.endpoint("operator"), get_map=lambda: MAP)
        yield LoadMeter(cluster), daemons
        nursery.cancel_scope.cancel()


async def test_rates_and_latencies_cover_only_the_time_since_the_previous_read():
    async with metered() as (meter, (daemon, *_)):
        daemon.commit(500, 3)
        assert (await meter.read())[0] == DaemonLoad(MAP.nodes[0].name, "metadata")
        daemon.commit(980, 0.002)
        daemon.commit(20, 0.4)
        await trio.sleep(100)
        load = (await meter.read())[0]
    assert (load.interval, load.commits, load.requests) == pytest.approx((100, 10, 20), rel=0.03)
    assert load.latencies.keys() == {"vol.commit"}
    commit = load.latencies["vol.commit"]
    assert (commit.mean, commit.p99) == pytest.approx((0.00996, 0.375))


@pytest.mark.parametrize("commits", [100, 900])
async def test_a_restarted_daemon_is_measured_from_its_start(commits):
    async with metered() as (meter, (daemon, *_)):
        daemon.commit(500, 0.01)
        await meter.read()
        await trio.sleep(50)
        daemon.restart()
        daemon.commit(commits, 0.01)
        await trio.sleep(100)
        assert (await meter.read())[0].commits == pytest.approx(commits / 100, rel=0.01)


async def test_hung_old_and_dead_daemons_do_not_keep_the_others_from_being_measured():
    async with metered() as (meter, (_, hung, old)):
        await meter.read()
        hung.handlers["node.metrics"] = lambda *_: Deferred()
        old.handlers.clear()
        await trio.sleep(1)
        began = trio.current_time()
        loads = await meter.read()
        assert trio.current_time() - began == pytest.approx(TIMEOUT, abs=0.01)
    assert [load.role for load in loads] == ["metadata", "chunkserver"] * 3
    assert loads[0].interval > 0
    assert all(load.error and not load.interval for load in loads[1:])
    assert "upgrade" in loads[4].error
