"""A write waits for a disk that serves others, but not for servers that take no data."""

from functools import partial

import pytest
import trio

from dfs.base.ids import MIN_STRIPE, Scheme, scheme_of
from dfs.client.scheduler.demand import as_one_call
from dfs.cluster.map import CHUNK
from dfs.errors import NoQuorum
from dfs.rpc import calls
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.simulator.network import SimEndpoint
from dfs.wire.methods import chunk_rpc
from tests.sim.relay_scene import FAST, SIZE, Scene, encoded, scene

pytestmark = pytest.mark.full

SEEK = 1.5  # seconds for each operation of a crowded disk


async def crowd(s, readers, numbers=None):
    """Let other clients keep so many reads in the queue of each disk."""
    chunk_id, raw = encoded(b"popular")
    rpc = s.network.endpoint("crowd")

    async def in_turn(queue, run, *work):
        async with queue:
            await trio.sleep(SEEK)
            return await run(*work)

    async def keep_reading(address):
        request = chunk_rpc.ChunkGetRequest(chunk_id, 0, 1)
        while True:
            await calls.call(rpc, address, chunk_rpc.GET, request, timeout=1000)

    await s.cluster.nursery.start(s.client.run)
    for number in numbers or s.cluster.nodes:
        await s.call(number, chunk_rpc.PUT, chunk_rpc.ChunkPutRequest(chunk_id, False, 0), raw)
        disk = s.cluster.disks[number]
        disk.run = partial(in_turn, trio.StrictFIFOLock(), disk.run)
        for _ in range(readers):
            s.cluster.nursery.start_soon(keep_reading, s.cluster.map.address(CHUNK, number))
    await trio.sleep(1)


def hang_puts(s, numbers, monkeypatch):
    async def hang(*_, **__):
        await trio.sleep_forever()

    for number in numbers:
        store = s.cluster.nodes[number].store
        monkeypatch.setattr(store, "put", hang)


def lose_data(s, numbers, monkeypatch):
    serve = SimEndpoint._serve_one
    names = {f"n{number}" for number in numbers}

    def serve_unless_data(self, source, stream, address, meta, data, *rest):
        if self.name not in names or not (data or b"chunk.pull" in meta):
            serve(self, source, stream, address, meta, data, *rest)

    monkeypatch.setattr(SimEndpoint, "_serve_one", serve_unless_data)


@pytest.mark.parametrize(("nodes", "busy"), [(3, [1, 2, 3]), (3, [2, 3]), (5, [2, 3, 4, 5])])
@pytest.mark.parametrize("way", ["pull", "put", "barrier"])
async def test_a_write_waits_behind_the_reads_of_other_clients(way, nodes, busy):
    async with scene(nodes=nodes) as s:
        await s.put()
        await crowd(s, 25, busy)
        began = trio.current_time()
        if way == "pull":
            await s.copy(3)
        elif way == "put":
            await s.put(1000, durable=True)
        else:
            await s.client.sync()
        assert trio.current_time() > began + 30
        if len(busy) == nodes:  # Otherwise the client tries to get around the busy servers.
            assert s.times_sent() < 1.2


async def test_a_stripe_waits_behind_the_reads_of_other_clients():
    scheme = Scheme(k=4, m=2)
    async with stripe_cluster(scheme, 3) as cluster:
        s = Scene(cluster, FAST, host="", copies=scheme.redundancy())
        await crowd(s, 20)
        assert await s.copy(1, MIN_STRIPE) > 30
        assert scheme_of(s.ids[0])


@pytest.mark.parametrize("hung", [[1, 2, 3], [2, 3]])
async def test_a_queued_write_fails_within_30_s_when_the_disks_stop(hung):
    async def hang():
        await trio.sleep(40)
        for number in hung:
            s.break_node(number, "hung disk")

    async with scene() as s:
        await crowd(s, 25)
        began = trio.current_time()
        s.cluster.nursery.start_soon(hang)
        with pytest.raises(NoQuorum):
            await s.put(durable=True)
        assert 40 < trio.current_time() - began < 40 + 30


@pytest.mark.parametrize(("fault", "readers"), [(hang_puts, 1), (lose_data, 25)])
async def test_the_reads_of_others_do_not_keep_a_lost_write_alive(fault, readers, monkeypatch):
    async with scene() as s:
        await crowd(s, readers)
        fault(s, s.cluster.nodes, monkeypatch)
        with trio.fail_after(30), pytest.raises(NoQuorum):
            await s.put(1000)


@pytest.mark.parametrize("size", [1000, SIZE])
@pytest.mark.parametrize(("nodes", "working"), [(3, 0), (3, 1), (5, 0), (5, 1)])
@pytest.mark.parametrize("fault", [hang_puts, lose_data])
async def test_a_call_fails_within_30_s_if_servers_sync_but_take_no_data(
    fault, nodes, working, size, monkeypatch
):
    async with scene(nodes=nodes) as s:
        await s.cluster.nursery.start(s.client.run)
        await s.copy(1)
        fault(s, range(1 + working, 1 + nodes), monkeypatch)
        with as_one_call():
            with trio.fail_after(30):
                for _ in range(4):
                    with pytest.raises(NoQuorum):
                        await s.put(size)
            # A hard mount goes on with the same call, and the servers may then be slow.
            monkeypatch.undo()
            s.slow_syncs(7, s.cluster.nodes)
            await trio.sleep(10)
            await s.put(size, durable=True)
