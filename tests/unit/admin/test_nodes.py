"""Requests to daemons that are slow or down, or that answer pings before they serve."""

from random import Random

import pytest
import trio

from dfs.admin.node_queries import control_worker
from dfs.admin.nodes import majority_runs, statuses, wait_for_ping, wait_until_serving
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import Busy, DeadlineExceeded, Unreachable
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map
from dfs.testing.simulator.network import SimNetwork
from tests.support.clusters.fakecluster import FakeCluster

MAP = cluster_map(3)
NODE = MAP.nodes[0]


async def serve(nursery, network, node, *, pings_at=0.0, serves_at=0.0, delay=0.0):
    """A daemon that answers pings from one time on, and other requests from another."""

    async def ping(*_):
        await trio.sleep_until(pings_at)
        return (METADATA, node.number, node.node_id, 1), b""

    def members(*_):
        if trio.current_time() < serves_at:
            raise Busy("starting")
        return ((),), b""

    async def status(*_):
        await trio.sleep(delay)
        return ({},), b""

    bound = trio.Event()
    handlers = {"node.status": status, "ping": ping, "node.members": members}
    endpoint = network.endpoint(node.name)
    nursery.start_soon(
        lambda: endpoint.serve(node.metadata_addr, handlers, started=lambda _: bound.set())
    )
    await bound.wait()


async def test_a_slow_daemon_is_waited_for_until_the_timeout():
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        began, rpc = trio.current_time(), network.endpoint("operator")
        await serve(nursery, network, NODE, pings_at=began + 45)
        with pytest.raises(DeadlineExceeded):
            await wait_for_ping(rpc, NODE, METADATA, timeout=10)
        assert 10 <= trio.current_time() - began < 13
        await wait_for_ping(rpc, NODE, METADATA, timeout=120)
        assert 45 <= trio.current_time() - began < 46
        nursery.cancel_scope.cancel()


async def test_a_daemon_that_only_answers_pings_does_not_count_as_serving():
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        began, rpc = trio.current_time(), network.endpoint("operator")
        await serve(nursery, network, NODE, serves_at=began + 8)
        await wait_for_ping(rpc, NODE, METADATA, timeout=1)
        with pytest.raises(Busy):
            await wait_until_serving(rpc, NODE, timeout=3)
        await wait_until_serving(rpc, NODE, timeout=60)
        assert 8 <= trio.current_time() - began < 9
        nursery.cancel_scope.cancel()


async def test_a_majority_is_counted_among_all_metadata_daemons():
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        rpc = network.endpoint("operator")
        assert not await majority_runs(rpc, MAP, [NODE])
        assert await majority_runs(rpc, MAP, MAP.nodes[:2])
        await serve(nursery, network, MAP.nodes[2])
        assert await majority_runs(rpc, MAP, [NODE])
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("others", "up"), [(0.0, False), (1.0, True)])
async def test_a_late_daemon_counts_as_up_if_the_others_are_slow_too(others, up):
    async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
        await serve(nursery, network, NODE, delay=4.0)
        await serve(nursery, network, MAP.nodes[1], delay=others)
        found = await statuses(network.endpoint("operator"), MAP)
        assert isinstance(found[NODE.number, METADATA], dict) == up
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("down", "up"), [(METADATA, CHUNK), (CHUNK, METADATA)])
async def test_a_worker_is_controlled_while_the_other_daemon_is_down(
    tmp_path, monkeypatch, caplog, down, up
):
    cluster = FakeCluster()
    cluster.patch(monkeypatch, "dfs.admin.nodes")
    file = tmp_path / "cluster.json"
    node = cluster.map.nodes[0]
    cluster.down.add(node.address(down))
    cluster.answers["node.steer"] = ({"state": "paused"},)
    with pytest.raises(Unreachable):  # the daemon that is down may have the worker too
        await control_worker(file, node.name, "scrub", "pause")
    program = "chunkserver" if up == CHUNK else "metadata"
    assert f"{program} has applied `pause` to scrub" in caplog.text
