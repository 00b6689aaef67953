"""Repair, catch-up and hand-over keep several chunks in flight, under one adjustable rate."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from dfs.chunkserver import settings
from dfs.chunkserver.replication import catchup
from dfs.chunkserver.replication.peers import TIMEOUT
from dfs.chunkserver.replication.transfers import IN_FLIGHT, RepairRate, for_each
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import METADATA
from dfs.cluster.settings import ClusterSettings
from dfs.errors import DeadlineExceeded, DiskFull
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.wire.methods import chunk_rpc
from tests.support.plugins.pinned import violates
from tests.unit.chunkserver.changing_cluster import kept_cluster, put_some

ROUND_TRIP = 0.02  # seconds
CHUNKS = 100


@asynccontextmanager
async def emptied_server(chunks=CHUNKS):
    """Yield a cluster with idle workers, its server 1, and the chunks that this server has lost."""
    async with kept_cluster(4) as (cluster, client):
        ids = await put_some(cluster, client, chunks)
        await trio.sleep(10)
        await cluster.nodes[1].store.drop(ids)
        cluster.network.delay = (ROUND_TRIP / 2, ROUND_TRIP / 2)
        yield cluster, cluster.nodes[1], ids


async def test_for_each_stops_at_an_error_and_lets_running_calls_finish():
    finished = []

    async def handle(item):
        await trio.sleep(1 + item)
        if item == 0:
            raise DiskFull("full")
        finished.append(item)

    with pytest.raises(DiskFull):
        await for_each(range(100), handle, 3)
    assert finished == [1, 2]


async def test_a_new_rate_applies_to_a_waiting_transfer():
    setting = [1000]
    rate = RepairRate(SimClock(), lambda: setting[0])
    await rate.admit(4 << 20, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rate.admit, 1, 1 << 50)  # no backlog raises the operator's rate
        await trio.sleep(1000)
        assert nursery.child_tasks
        setting[0] = 4 << 20
        await trio.sleep(2)
        assert not nursery.child_tasks


@pytest.mark.full
@pytest.mark.parametrize(("worker", "trips"), [("catch_up", 2), ("repair", 1), ("hand_over", 4)])
async def test_an_empty_disk_fills_four_times_as_fast_as_one_request_at_a_time(worker, trips):
    """`trips` is the number of requests for each chunk. The time is virtual."""
    async with emptied_server() as (cluster, empty, ids):
        node = cluster.nodes[4] if worker == "hand_over" else empty
        for chunk_id in ids:
            if worker == "repair":
                node.repair.add(chunk_id, "lost")
            elif worker == "hand_over":
                plain, (data,) = await cluster.nodes[2].store.read(chunk_id)
                await node.store.put(chunk_id, [data], len(data), plain, 1)
        call, moving, most = node.peers.call, 0, 0

        async def counted(number, method, *args, **options):
            nonlocal moving, most
            moves = method in (chunk_rpc.GET, chunk_rpc.PUT)
            moving += moves
            most = max(most, moving)
            try:
                return await call(number, method, *args, **options)
            finally:
                moving -= moves

        node.peers.call = counted
        getattr(node, worker).wake()
        await trio.sleep(CHUNKS * trips * ROUND_TRIP / 4)
        assert len(empty.store.index) == CHUNKS
        assert 1 < most <= IN_FLIGHT


@pytest.mark.full
async def test_a_link_that_carries_few_chunks_within_the_timeout_still_fills_the_disk():
    async with emptied_server(24) as (_, node, ids):
        call, sharing = node.peers.call, 0

        async def slow(number, method, *args, **options):
            nonlocal sharing
            if method is chunk_rpc.GET:
                sharing += 1
                await trio.sleep(0.5)
                needed = 4.0 * sharing
                await trio.sleep(min(needed, TIMEOUT))
                sharing -= 1
                if needed > TIMEOUT:
                    raise DeadlineExceeded("the link is too slow")
            return await call(number, method, *args, **options)

        node.peers.call = slow
        await node.catch_up.run_once()
        assert set(node.store.index) == set(ids)


@pytest.mark.full
async def test_a_running_server_follows_the_rate_in_the_cluster_settings():
    async with emptied_server() as (cluster, node, _):
        stored = [ClusterSettings(repair_rate=4000).encode()]
        handlers = {"kv.get": lambda *_: ((tuple(stored), b"", {}), b"")}
        serve = partial(cluster.network.endpoint("metadata").serve, started=lambda _: None)
        cluster.nursery.start_soon(serve, cluster.map.address(METADATA, 3), handlers)
        cluster.nursery.start_soon(node.settings.run)  # it first asks a node that is down
        await trio.sleep(settings.INTERVAL)
        stored[0] = b"unreadable, so the last rate stays"
        node.catch_up.wake()
        await trio.sleep(15)
        assert 27 <= len(node.store.index) <= 31  # two chunks a second
        stored[0] = ClusterSettings().encode()
        await trio.sleep(2 * settings.INTERVAL)
        assert len(node.store.index) == CHUNKS


async def check_complete_means_durable(cluster, client):
    ids = await put_some(cluster, client)
    cluster.nodes[5].settings.current = ClusterSettings(repair_rate=20_000)
    cluster.publish(cluster.weights(n5=1.0))
    for _ in range(100):
        await trio.sleep(0.5)
        if not cluster.nodes[5].catch_up.incomplete():
            break
    assert not cluster.lacking()
    cluster.crash(5)
    cluster.network.isolate("n5")
    store = (await cluster.start(5)).store
    assert set(store.index) == {i for i in ids if 5 in replicas_of(cluster.map, i)}


@pytest.mark.full
async def test_a_partition_is_complete_only_when_every_pull_is_durable():
    async with kept_cluster() as (cluster, client):
        await check_complete_means_durable(cluster, client)


@pytest.mark.full
async def test_the_mutant_that_is_complete_with_a_pull_in_flight_is_found(monkeypatch):
    async with kept_cluster() as (cluster, client):

        async def hasty(items, handle, *listings):
            # Only the loop over partitions passes a limit, `LISTINGS`. The other loops, including
            # the one that pulls chunks, now return before their work is done.
            if listings:
                await for_each(items, handle, *listings)
            else:
                cluster.nursery.start_soon(for_each, items, handle)

        monkeypatch.setattr(catchup, "for_each", hasty)
        with violates("assert set(store.index) =="):
            await check_complete_means_durable(cluster, client)
