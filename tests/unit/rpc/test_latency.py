"""Timeouts grow with slow answers, not with silence, and shrink again."""

from random import Random

import pytest
import trio

from dfs.rpc.latency import HALF_LIFE, MARGIN, MAX_TIMEOUT, PASSES, Latency
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.network import SimNetwork

ADDRESS = "tcp://node:1"


async def test_a_timeout_follows_the_slowest_recent_answer():
    latency = Latency(trio.current_time)
    latency.note(0.01)
    assert latency.stretch(3.0) == 3.0
    latency.note(2.0)
    latency.note(0.01)
    assert latency.stretch(3.0) == MARGIN * 2.0
    await trio.sleep(HALF_LIFE)
    assert latency.stretch(3.0) == pytest.approx(MARGIN * 1.0)
    latency.note(1000.0)
    assert latency.stretch(3.0) == MAX_TIMEOUT
    await trio.sleep(2 * HALF_LIFE)
    assert latency.stretch(3.0) == 3.0


async def test_a_ping_distinguishes_a_slow_node_from_a_silent_one():
    clock = SimClock()
    async with (
        SimNetwork(Random(1), clock, delay=(0.25, 0.25)) as network,
        trio.open_nursery() as nursery,
    ):
        handlers = {"ping": lambda *_: ((), b"")}
        node, rpc = network.endpoint("node"), network.endpoint("client")
        nursery.start_soon(lambda: node.serve(ADDRESS, handlers, started=lambda _: None))
        await trio.sleep(0.1)
        latency = Latency(clock.monotonic)
        network.isolate("node")
        latency.probe(rpc, ADDRESS, every=1.0)
        await trio.sleep(2 * MAX_TIMEOUT)
        assert latency.seconds == 0
        assert latency.at_least > 2 * MAX_TIMEOUT
        network.heal()
        latency.probe(rpc, ADDRESS, every=1.0)
        await trio.sleep(0.501)
        assert latency.at_least == pytest.approx(PASSES * 0.5, rel=0.01)
        nursery.cancel_scope.cancel()
