"""What one path learns about a silent server saves the others their wait. Times are virtual."""

from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.scheduler.scheduler import READ_PATIENCE, WRITE_PATIENCE
from dfs.cluster.map import CHUNK
from dfs.errors import Unreachable
from dfs.geo.line import STALL_TIMEOUT, LineRequest, LineWindow, PeerLine
from dfs.rpc.peers import AVOIDED, peers_of
from dfs.testing.clusters.chunk_cluster import SALT, ChunkCluster, SimClock, inline
from dfs.testing.simulator.network import SimNetwork
from dfs.wire.methods import chunk_rpc
from tests.sim.relay_scene import FAST, NodeWithoutCatchUp, Scene

pytestmark = pytest.mark.sweep(range(2))

SILENT = 1


@asynccontextmanager
async def scene(seed):
    """A writer that knows all servers, and a reader on its endpoint that prefers `SILENT`."""
    random = Random(seed)
    clock = SimClock()
    async with SimNetwork(random, clock) as network, trio.open_nursery() as nursery:
        cluster = ChunkCluster(random, network, clock, nursery, 3, node_class=NodeWithoutCatchUp)
        await cluster.start_all()
        s = Scene(cluster, FAST, host="")
        s.reader = other_volume(s, host=f"h{SILENT}")
        s.peers = peers_of(s.client.rpc, clock)
        await write(s)
        await trio.sleep(1)
        yield s
        nursery.cancel_scope.cancel()


def other_volume(s, host=""):
    first = s.client
    options = {"salt": SALT, "random": s.cluster.random, "offload": inline, "machine": b""}
    return ChunkClient(first.rpc, first.get_map, first.clock, host=host, **options)


async def write(s):
    """Return the seconds for two rounds of chunks, so that each server is the source of one."""
    began = trio.current_time()
    for _ in range(6):
        await s.put()
    return trio.current_time() - began


async def read(s):
    began = trio.current_time()
    await s.reader.read(s.ids[0], 0, 100)
    return trio.current_time() - began


async def fetch_over_new_line(s):
    cluster = s.cluster
    peer = SimpleNamespace(rpc=s.client.rpc, clock=cluster.clock, get_map=lambda: cluster.map)
    line = PeerLine(peer, LineWindow(), count=lambda _: None)
    args = chunk_rpc.ChunkGetRequest(s.ids[0], first_block=0, blocks=1)
    request = LineRequest(args, size=1, take=lambda *_: None)
    await line.transfer(cluster.map.address(CHUNK, SILENT), chunk_rpc.GET, iter([request]))


@pytest.mark.parametrize("has_read", [False, True])
async def test_a_read_saves_the_writes_of_another_volume_their_stall(seed, has_read):
    async with scene(seed) as s:
        s.break_node(SILENT, "silent")
        if has_read:
            await read(s)
        assert (await write(s) < min(WRITE_PATIENCE)) == has_read


@pytest.mark.parametrize("has_written", [False, True])
async def test_a_write_saves_the_read_of_another_volume_its_hedge(seed, has_written):
    async with scene(seed) as s:
        s.break_node(SILENT, "silent")
        if has_written:
            await write(s)
        assert (await read(s) < min(READ_PATIENCE)) == has_written


async def test_one_timeout_warns_all_paths_and_one_answer_clears_it(seed):
    async with scene(seed) as s:
        s.break_node(SILENT, "silent")
        began = trio.current_time()
        for _ in range(2):
            with pytest.raises(Unreachable, match="no reply"):
                await fetch_over_new_line(s)
        assert trio.current_time() - began < STALL_TIMEOUT + 1
        assert await read(s) < min(READ_PATIENCE)
        assert await write(s) < min(WRITE_PATIENCE)
        s.network.heal()
        await trio.sleep(AVOIDED)
        await read(s)
        await fetch_over_new_line(s)


async def test_a_line_still_asks_a_server_that_has_only_lost_a_race(seed):
    async with scene(seed) as s:
        s.peers.failed(CHUNK, SILENT)
        await fetch_over_new_line(s)
        assert not s.peers


async def test_a_server_that_answers_offers_stays_avoided_while_its_disk_hangs(seed):
    async with scene(seed) as s:
        s.break_node(SILENT, "hung disk")
        await read(s)
        s.client = other_volume(s)  # It probes all servers with offers.
        await write(s)
        assert s.peers.avoids(CHUNK, SILENT)
