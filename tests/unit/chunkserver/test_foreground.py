"""Background work notices programs and yields to them, but finishes on any link."""

import pytest
import trio

from dfs.chunkserver.foreground import LINGER
from dfs.chunkserver.replication.transfers import for_each
from dfs.client.chunks.local_usage import LocalReadReporter
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.cluster.settings import ClusterSettings
from tests.unit.chunkserver.changing_cluster import kept_cluster, put_some

MBIT = 125_000  # bytes per second
CHUNK_SIZE = 3 << 20


async def test_writes_and_local_reads_count_as_programs_and_background_transfers_do_not():
    async with kept_cluster(4) as (cluster, client):
        load = cluster.nodes[1].foreground
        with transferring(Urgency.BACKGROUND):
            await put_some(cluster, client, 1)
        assert not load.is_active()
        await put_some(cluster, client, 1)
        assert load.is_active()
        await trio.sleep(LINGER)
        assert not load.is_active()

        reporter = LocalReadReporter(cluster.network.endpoint("reader"), lambda: cluster.map)
        cluster.nursery.start_soon(reporter.run)
        for total in (30, 60):
            reporter.add(1, 10)
            reporter.add(1, 20)
            reporter.add(99, 5)  # a node that has left the map
            await trio.sleep(1)
            assert load.local_bytes == total
        assert load.is_active()


@pytest.mark.parametrize(
    ("setting", "least", "most"), [(0, 2, 2.5), (100 << 20, 2, 2.5), (1 << 30, 0, 0.5)]
)
async def test_a_hard_disk_gets_short_pauses_and_a_raised_rate_ends_the_yielding(
    setting, least, most
):
    async with kept_cluster(4) as (cluster, _):
        node = cluster.nodes[1]
        node.settings.current = ClusterSettings(repair_rate=setting)
        cluster.nursery.start_soon(keep_reading, cluster, 1)
        await trio.sleep(1)

        async def move(_):
            async with node.catch_up.transfer(4 << 20):
                await trio.sleep(0.12)

        began = trio.current_time()
        await for_each(range(16), move)
        assert least < trio.current_time() - began < most


async def keep_reading(cluster, number):
    reporter = LocalReadReporter(cluster.network.endpoint("reader"), lambda: cluster.map)
    cluster.nursery.start_soon(reporter.run)
    while True:
        reporter.add(number, 1)
        await trio.sleep(LINGER / 2)


@pytest.mark.full
@pytest.mark.parametrize("worker", ["catch_up", "repair", "hand_over"])
@pytest.mark.parametrize(
    ("mbit", "programs", "least", "most"),
    [(2, False, 0.85, 1), (2, True, 0.4, 0.7), (100, True, 0.4, 0.7)],
)
async def test_a_worker_fills_a_slow_link_or_leaves_half_to_programs(
    worker, mbit, programs, least, most
):
    async with kept_cluster(4) as (cluster, client):
        blocks = (cluster.random.randbytes(CHUNK_SIZE) for _ in range(6))
        ids = [await client.put(block, durable=True) for block in blocks]
        await trio.sleep(2 * LINGER)
        empty = cluster.nodes[1]
        await empty.store.drop(ids)
        node = cluster.nodes[4] if worker == "hand_over" else empty
        for each in (*empty.workers, *node.workers):
            each.pause()
        for chunk_id in ids:
            if worker == "repair":
                node.repair.add(chunk_id, "lost")
            elif worker == "hand_over":
                plain, buffers = await cluster.nodes[2].store.read(chunk_id)
                await node.store.put(chunk_id, buffers, sum(map(len, buffers)), plain, 1)
        link = cluster.network.add_link(mbit * MBIT, ["n1"])
        if programs:
            cluster.nursery.start_soon(keep_reading, cluster, node.peers.number)
            await trio.sleep(1)

        began = trio.current_time()
        getattr(node, worker).resume()
        getattr(node, worker).wake()
        size = len(ids) * CHUNK_SIZE
        alone = size / (mbit * MBIT)
        await trio.sleep_until(began + alone / most)
        assert not all(map(empty.store.has, ids))
        await trio.sleep_until(began + alone / least)
        assert all(map(empty.store.has, ids))
        assert link.down.carried < 1.05 * size
        assert not getattr(node, worker).last_error
