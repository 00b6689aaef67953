"""The simulator keeps the contract of slow links, and the contract can fail."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from conftest import run_seeded

from dfs.base.clock import SystemClock
from dfs.rpc.flow.progress import CallProgress
from dfs.testing.contracts.rpc import HANDLERS, EndpointPair, RpcContract
from dfs.testing.contracts.slow_link import RATE, SlowLinkContract
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.links import SimFlow
from dfs.testing.simulator.network import SimNetwork
from tests.support.plugins.pinned import violates


class TestSimulatedLink(SlowLinkContract):
    @asynccontextmanager
    async def world(self):
        async with SimNetwork(Random(3), SystemClock()) as self.network:
            self.link = self.network.add_link(RATE, ["client"])
            ends = map(self.network.endpoint, ["client", "server"])
            yield EndpointPair(*ends, "tcp://server:1", "")

    def drop_connections(self):
        self.network.drop_connections("client")

    async def test_a_sender_with_a_slower_cable_leaves_the_rest_of_a_shared_link(self):
        seconds = {}

        async def send(endpoint, size):
            await endpoint.call(to, "describe", (), bytes(size), timeout=1)
            seconds[endpoint.name] = trio.current_time() - began

        async with self.world() as world, trio.open_nursery() as nursery:
            to = await RpcContract().start(nursery, world, HANDLERS)
            self.link.names.add("slow")
            self.network.add_link(RATE / 4, ["slow"])
            began = trio.current_time()
            nursery.start_soon(send, world.client, 3 * RATE)
            await send(self.network.endpoint("slow"), 2 * RATE)
            nursery.cancel_scope.cancel()
        assert seconds == pytest.approx({"client": 4, "slow": 8}, rel=0.01)
        assert self.link.up.carried == pytest.approx(5 * RATE, rel=0.01)


async def test_a_simulated_disk_hangs_and_then_keeps_its_rate():
    disk = SimDisk(Random(1))
    disk.rate = 1000
    file = disk.open("f", create=True)
    disk.hang()
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(disk.run, file.append, [bytes(1500)])
        await trio.sleep(100)
        assert file.size() == 0
        disk.resume()
        resumed_at = trio.current_time()
    assert trio.current_time() - resumed_at == pytest.approx(3, rel=0.01)


@pytest.mark.mutant
def test_a_hung_handler_would_hide_behind_other_replies(monkeypatch):
    def update(self, connection, **_):
        self.moved_at = max(self.moved_at, connection.receiving_at)

    monkeypatch.setattr(CallProgress, "update", update)
    with violates("TooSlowError"):
        run_seeded(TestSimulatedLink().test_a_hung_handler_times_out_on_a_busy_connection)


@pytest.mark.mutant
def test_a_loser_that_stays_queued_would_block_its_connection(monkeypatch):
    monkeypatch.setattr(SimFlow, "withdraw", lambda *_: None)
    with violates("TooSlowError"):
        run_seeded(TestSimulatedLink().test_a_cancelled_request_is_not_sent)
