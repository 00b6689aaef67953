"""Reads of replicas and stripes through slow links and disks, and past hung servers."""

from contextlib import asynccontextmanager, suppress
from functools import partial
from math import inf

import pytest
import trio

from dfs.base.ids import Scheme
from dfs.client.chunks.read_race import ReadRace
from dfs.client.scheduler import lane, server_queue
from dfs.client.scheduler.transfer import ScheduledTransfer
from dfs.daemon.workers import Worker
from dfs.errors import NoQuorum
from dfs.testing.chunks.stripe_cluster import stripe_cluster

pytestmark = pytest.mark.full

MIB = 1 << 20
MBIT = 125_000  # bytes a second
SCHEME = Scheme(k=2, m=1)
both_forms = pytest.mark.parametrize("copies", [3, SCHEME.redundancy()], ids=["copies", "stripes"])


@pytest.fixture(autouse=True)
def _without_workers(monkeypatch):
    """Let only the readers use the links and the disks."""
    monkeypatch.setattr(Worker, "run", lambda _self: trio.Event().wait())


@asynccontextmanager
async def stored(copies, servers=3):
    """Yield a cluster, and its chunks of 1 MiB as (ID, data)."""
    async with stripe_cluster(SCHEME, servers, seed=1) as cluster:
        writer = cluster.client("writer", copies=copies)
        datas = [cluster.random.randbytes(MIB) for _ in range(4)]
        chunks = [(await writer.put(data, durable=True), data) for data in datas]
        await trio.sleep(1)
        yield cluster, chunks


async def read_all(clients, chunks):
    """Let each client read all chunks at once, and return the virtual seconds."""

    async def read(client, chunk_id, data):
        assert bytes(await client.read(chunk_id, 0, len(data))) == data

    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for client in clients:
            for chunk in chunks:
                nursery.start_soon(read, client, *chunk)
    return trio.current_time() - began


async def fill_link(copies, mbit, count):
    """Return the share of a link that readers put to use, and its bytes for each byte read."""
    async with stored(copies) as (cluster, chunks):
        names = [f"reader{i}" for i in range(count)]
        link = cluster.network.add_link(mbit * MBIT, names)
        wanted = (chunks * 10)[: 40 // count]
        seconds = await read_all([*map(cluster.client, names)], wanted)
        return 40 * MIB / seconds / (mbit * MBIT), link.down.carried / (40 * MIB)


@both_forms
@pytest.mark.parametrize(("mbit", "count"), [(2, 20), (20, 4), (500, 1)])
async def test_readers_fill_a_link_and_fetch_each_byte_once(copies, mbit, count):
    used, fetched = await fill_link(copies, mbit, count)
    assert used > 0.85
    assert fetched < 1.1


@pytest.mark.parametrize("budget", [True, pytest.param(False, marks=pytest.mark.mutant)])
async def test_the_budget_limits_the_cost_of_needless_hedges(monkeypatch, budget):
    monkeypatch.setattr(ReadRace, "_lags", lambda *_: True)
    if not budget:
        monkeypatch.setattr(ScheduledTransfer, "may_hedge", lambda *_: True)
    _, fetched = await fill_link(3, 10, 1)
    assert (fetched < 1.15) == budget


@both_forms
async def test_a_link_that_becomes_slow_fails_no_read(copies):
    async with stored(copies) as (cluster, chunks):
        link = cluster.network.add_link(1000 * MBIT, ["client"])
        client = cluster.client()
        await read_all([client], chunks * 4)
        link.set_rate(2 * MBIT)
        assert await read_all([client], chunks * 6) < 1.2 * 24 * MIB / (2 * MBIT)


async def test_a_distant_link_is_filled():
    async with stored(3) as (cluster, chunks):
        cluster.network.delay = (0.15, 0.15)
        cluster.network.add_link(100 * MBIT, ["client"])
        client = cluster.client()
        await read_all([client], chunks * 6)
        assert await read_all([client], chunks * 10) < 1.25 * 40 * MIB / (100 * MBIT)


@both_forms
async def test_a_small_read_overtakes_bulk_reads(copies):
    async with stored(copies) as (cluster, chunks), trio.open_nursery() as nursery:
        cluster.network.add_link(20 * MBIT, ["client"])
        client = cluster.client()
        nursery.start_soon(read_all, [client], chunks * 4)
        for chunk_id, data in chunks:
            await trio.sleep(1)
            assert await read_all([client], [(chunk_id, data[:4096])]) < 0.2


@both_forms
@pytest.mark.parametrize("fault", ["cut", "hung disk", "slow link", "dropped connections"])
async def test_one_fault_stalls_no_read_for_long(copies, fault):
    async with stored(copies) as (cluster, chunks):
        link = cluster.network.add_link(1000 * MBIT, ["n1"])
        client = cluster.client()
        await read_all([client], chunks * 2)
        await trio.sleep(60)  # The client forgets which server is the fastest.
        if fault == "cut":
            cluster.network.isolate("n1")
        elif fault == "hung disk":
            cluster.disks[1].hang()
        elif fault == "slow link":
            link.set_rate(MBIT)
        else:
            cluster.network.drop_connections("client")
        seconds = await read_all([client], chunks * 6)
        cluster.disks[1].resume()
        assert 0.05 < seconds < 5


@both_forms
@pytest.mark.parametrize("rate", [MIB // 8, 2 * MIB])
async def test_slow_disks_are_not_asked_twice(copies, rate):
    async with stored(copies) as (cluster, chunks):
        before = cluster.served_bytes()
        for disk in cluster.disks.values():
            disk.rate = rate
        await read_all([cluster.client()], chunks * 8)
        await trio.sleep(30)
        assert (cluster.served_bytes() - before) / (32 * MIB) < 1.3


@both_forms
async def test_a_pause_of_slow_disks_does_not_bring_the_whole_queue_upon_them(copies):
    async with stored(copies) as (cluster, chunks):
        for disk in cluster.disks.values():
            disk.rate = MIB // 12
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_all, [cluster.client()], chunks * 8)
            await trio.sleep(50)
            for disk in cluster.disks.values():
                disk.occupy(8 * disk.rate)
        assert cluster.served_bytes() / (32 * MIB) < 1.3


async def slow_down(copies, servers):
    """Let all disks become slow under a full window. Return their bytes for each byte read."""
    async with stored(copies, servers) as (cluster, chunks):
        client = cluster.client()
        await read_all([client], chunks * 2)
        before = cluster.served_bytes()
        for disk in cluster.disks.values():
            disk.rate = MIB // 2
        await read_all([client], chunks * 8)
        await trio.sleep(100)  # The disks finish the cancelled reads.
        return (cluster.served_bytes() - before) / (32 * MIB)


@both_forms
@pytest.mark.parametrize("servers", [3, 5])
async def test_disks_that_all_become_slow_get_few_hedges_and_fail_no_read(copies, servers):
    assert await slow_down(copies, servers) < 1.5


@pytest.mark.mutant
async def test_without_probes_hedges_flood_disks_that_all_become_slow(monkeypatch):
    monkeypatch.setattr(ReadRace, "accepts_hedge", lambda *_: True)
    assert await slow_down(SCHEME.redundancy(), 3) > 2


@pytest.mark.parametrize("healthy", [1, 2, 3])
async def test_an_open_probe_of_a_second_hung_disk_delays_no_other_read(healthy):
    async with stored(3) as (cluster, chunks):
        client = cluster.client()
        await read_all([client], chunks * 2)
        for node in cluster.disks.keys() - {healthy}:
            cluster.disks[node].hang()
        assert await read_all([client], chunks * 8) < 5


async def test_a_fragment_waits_at_a_slow_disk_as_long_as_earlier_reads_are_answered():
    async with stored(SCHEME.redundancy()) as (cluster, chunks):
        client = cluster.client()
        await read_all([client], chunks * 2)
        for disk in cluster.disks.values():
            disk.rate = MIB // 2
        assert await read_all([client], chunks * 12) > 25


@asynccontextmanager
async def crowded(copies, rate):
    """Yield a cluster whose disks have just become slow, its chunks, and twenty clients."""
    async with stored(copies) as (cluster, chunks):
        clients = [cluster.client(f"reader{i}") for i in range(20)]
        await read_all(clients, chunks[:1])
        for disk in cluster.disks.values():
            disk.rate = rate
        yield cluster, chunks, clients


async def fail_to_read(client, chunk_id):
    with pytest.raises(NoQuorum):
        await client.read(chunk_id, 0, MIB)


@pytest.mark.parametrize("copies", [1, 3, SCHEME.redundancy()])
async def test_a_read_waits_behind_those_of_other_clients(copies):
    async with (
        crowded(copies, MIB // 4) as (cluster, chunks, clients),
        trio.open_nursery() as crowd,
    ):
        crowd.start_soon(read_all, clients, chunks[:2])
        await trio.sleep(1)
        assert await read_all([cluster.client("late")], chunks[:1]) > 30


@both_forms
async def test_a_read_behind_other_clients_fails_within_30_s_when_the_disks_stop(copies):
    async def read_and_hang(read, *wanted):
        found = await read(*wanted)
        if trio.current_time() > stop_at:  # `SimDisk.hang` would spare the queued reads.
            await trio.sleep_forever()
        return found

    async def read_or_fail(client):
        with suppress(NoQuorum):
            await client.read(chunk_id, 0, MIB)

    async with crowded(copies, MIB // 8) as (cluster, [(chunk_id, _), *_], clients):
        stop_at = trio.current_time() + 20
        for node in cluster.nodes.values():
            node.store.read = partial(read_and_hang, node.store.read)
        with trio.fail_at(stop_at + 30):
            async with trio.open_nursery() as nursery:
                for client in clients:
                    nursery.start_soon(read_or_fail, client)
                await trio.sleep(1)
                await fail_to_read(cluster.client("late"), chunk_id)
                assert trio.current_time() > stop_at + 15


@pytest.mark.parametrize("in_order", [True, pytest.param(False, marks=pytest.mark.mutant)])
async def test_later_reads_of_others_do_not_keep_a_hung_read_alive(monkeypatch, in_order):
    if not in_order:
        monkeypatch.setattr(server_queue, "TRAVEL_TIME", inf)

    async def read_slowly(read, chunk_id, *blocks):
        await trio.sleep(inf if chunk_id == hung else 1.5)
        return await read(chunk_id, *blocks)

    async def keep_reading(node):
        while True:
            await cluster.call(node, "chunk.get", healthy, 0, 1)

    async with stored(3) as (cluster, chunks), trio.open_nursery() as nursery:
        (hung, _), (healthy, _), *_ = chunks
        for number, node in cluster.nodes.items():
            node.store.read = partial(read_slowly, node.store.read)
            nursery.start_soon(keep_reading, number)
        with trio.move_on_after(30) as limit:
            await fail_to_read(cluster.client(), hung)
        assert limit.cancelled_caught != in_order
        nursery.cancel_scope.cancel()


async def test_a_slow_link_does_not_delay_the_hedge_around_a_silent_server():
    async with stored(3) as (cluster, [(chunk_id, data), *_]):
        cluster.network.add_link(MIB // 12, ["client"])  # 3 s for each read
        cluster.network.isolate("n1")
        client = cluster.client()
        for _ in range(30):  # The client tries that server again every 30 s.
            assert await read_all([client], [(chunk_id, data[: MIB // 4])]) < 3 + 5


@both_forms
async def test_reads_fail_within_30_s_when_slow_disks_stop(copies):
    async def fail(chunk_id):
        with pytest.raises(NoQuorum):
            await client.read(chunk_id, 0, MIB)

    async with stored(copies) as (cluster, chunks):
        for disk in cluster.disks.values():
            disk.rate = MIB // 12
        client = cluster.client()
        await read_all([client], chunks)
        for disk in cluster.disks.values():
            disk.hang()
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                for chunk_id, _ in chunks * 4:
                    nursery.start_soon(fail, chunk_id)


@both_forms
@pytest.mark.parametrize("together", [True, pytest.param(False, marks=pytest.mark.mutant)])
async def test_without_servers_even_queued_reads_fail_within_30_s(monkeypatch, copies, together):
    if not together:
        monkeypatch.setattr(lane.Lane, "note_standstill", lambda *_: None)

    async def fail(chunk_id):
        with pytest.raises(NoQuorum):
            await client.read(chunk_id, 0, MIB)

    async with stored(copies) as (cluster, chunks):
        client = cluster.client()
        cluster.network.isolate("client")
        with trio.move_on_after(30) as limit:
            async with trio.open_nursery() as nursery:
                for chunk_id, _ in chunks * 4:
                    nursery.start_soon(fail, chunk_id)
        assert limit.cancelled_caught != together
