"""Many ranges in few requests, through slow links and disks, and past faulty or older servers."""

from collections import Counter
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest
import trio

from dfs.base.ids import Scheme, stored_ids
from dfs.chunks.format import PAGE, read_unit
from dfs.chunks.sealing import Sealer
from dfs.chunkserver import gathering
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.client.chunks import batch_reader
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.store import prepare_chunk
from dfs.client.chunks.waiting import WaitingChunkStore
from dfs.client.hard.outages import OutageRetrier
from dfs.daemon.workers import Worker
from dfs.errors import FsError, InvalidArgument, NoQuorum, NotFound
from dfs.testing.chunks.stripe_cluster import stripe_cluster

MIB = 1 << 20
MBIT = 125_000  # bytes a second
SCHEME = Scheme(k=2, m=1)
both_forms = pytest.mark.parametrize("copies", [3, SCHEME.redundancy()], ids=["copies", "stripes"])


@pytest.fixture(autouse=True)
def _without_workers(monkeypatch):
    """Let only the readers use the links and the disks."""
    monkeypatch.setattr(Worker, "run", lambda _self: trio.Event().wait())


@asynccontextmanager
async def stored(copies=3, servers=3, sealer=None):
    """Yield a cluster, and the bytes of 2 MiB of ranges in three paged chunks and another."""
    async with stripe_cluster(SCHEME, servers, seed=1) as cluster:
        writer = cluster.client("writer", copies=copies)
        if sealer:
            writer.encrypt(sealer)
        wanted = {}
        for paged in (True, True, True, False):
            data = cluster.random.randbytes(MIB)
            chunk = await prepare_chunk(writer, [data], paged=paged)
            await writer.put_prepared(chunk, durable=True)
            unit = read_unit(chunk.chunk_id)
            for at in range(0, MIB, 2 * unit):
                wanted[chunk.chunk_id, at, unit] = data[at : at + unit]
        await trio.sleep(1)
        yield cluster, wanted


async def results_of(client, ranges):
    found = []
    await client.read_many([*ranges], lambda *result: found.append(result))
    assert Counter(wanted for wanted, _ in found) == Counter([*ranges])
    return dict(found)


async def read_all(client, wanted):
    """Check all ranges, and return the virtual seconds that they took."""
    began = trio.current_time()
    found = await results_of(client, wanted)
    assert not [found[r] for r in wanted if found[r] != wanted[r]][:1]
    return trio.current_time() - began


@both_forms
async def test_two_hundred_ranges_take_few_requests_and_count_as_served(copies):
    async with stored(copies, servers=5) as (cluster, wanted):
        client = cluster.client()
        await read_all(client, wanted)
        assert client.statistics()["reads"] <= 12
        assert 2 * MIB < cluster.served_bytes() < 2.3 * MIB


@both_forms
async def test_a_corrupt_copy_is_reported_and_never_delivered(copies):
    async with stored(copies) as (cluster, wanted):
        wanted = dict([*wanted.items()][:4])
        chunk_id = stored_ids(next(iter(wanted))[0])[0]
        for node in (await cluster.holders(chunk_id))[:2]:
            entry = cluster.nodes[node].store.index.get(chunk_id)
            in_first_page = entry.offset + PAGE // 2
            cluster.disks[node].flip(f"segments/{entry.segment:08d}.seg", in_first_page)
        cluster.network.delay = (0.01, 0.01)
        client = cluster.client()
        for _ in range(3):  # A client tries the servers that it does not know yet.
            await read_all(client, wanted)
        assert client.statistics()["corrupt"]
        await trio.sleep(1)
        assert any(chunk_id in node.store.quarantine.ids for node in cluster.nodes.values())


@pytest.mark.full
@both_forms
async def test_encrypted_ranges_share_requests(copies):
    sealer = Sealer(bytes(32))
    async with stored(copies, sealer=sealer) as (cluster, wanted):
        client = cluster.client()
        client.encrypt(sealer)
        await read_all(client, wanted)
        assert client.statistics()["reads"] <= 12


@pytest.mark.full
async def test_each_range_gets_its_own_error():
    async with stored() as (cluster, wanted):
        good = next(iter(wanted))
        absent, outside, negative = (bytes(32), 0, 10), (good[0], MIB, 10), (good[0], -1, 10)
        found = await results_of(cluster.client(), [absent, outside, negative, good])
        assert found[good] == wanted[good]
        assert isinstance(found[absent], NotFound)
        assert isinstance(found[outside], InvalidArgument)
        assert isinstance(found[negative], InvalidArgument)


@pytest.mark.full
async def test_a_server_limits_its_reply_and_refuses_malformed_ranges():
    async with stored() as (cluster, wanted):
        chunk_id, _, _ = next(iter(wanted))
        (sizes,) = await cluster.call(1, "chunk.gather", ((chunk_id, 0, MIB),) * 100)
        assert len(sizes) == 4
        for bad in [(chunk_id, 0), (b"short", 0, 1), (chunk_id, -1, 1), (chunk_id, 0, "1"), 7]:
            with pytest.raises(InvalidArgument):
                await cluster.call(1, "chunk.gather", (bad,))


@pytest.mark.full
async def test_older_servers_get_single_reads(monkeypatch):
    def older_table(self, table=ChunkHandlers.table):
        return {name: handler for name, handler in table(self).items() if name != "chunk.gather"}

    monkeypatch.setattr(ChunkHandlers, "table", older_table)
    async with stored() as (cluster, wanted):
        client = cluster.client()
        assert await read_all(client, wanted) < 1
        assert client.statistics()["reads"] == len(wanted)


@pytest.mark.full
async def test_an_override_of_read_sees_every_range():
    class OwnClient(ChunkClient):
        async def read(self, chunk_id, offset, length):
            return b"own"

    async with stored() as (cluster, wanted):
        await read_all(cluster.client(client_class=OwnClient), dict.fromkeys(wanted, b"own"))


@pytest.mark.full
@both_forms
async def test_batches_fill_a_slow_link_and_fetch_each_byte_once(copies):
    async with stored(copies) as (cluster, wanted):
        names = [f"reader{i}" for i in range(8)]
        link = cluster.network.add_link(2 * MBIT, names)
        with trio.fail_after(1.3 * 16 * MIB / (2 * MBIT)):
            async with trio.open_nursery() as nursery:
                for name in names:
                    nursery.start_soon(read_all, cluster.client(name), wanted)
        assert link.down.carried < 1.2 * 16 * MIB


@pytest.mark.full
@both_forms
@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("fault", ["cut", "crash", "hung disk", "slow link", "dropped connections"])
async def test_one_fault_stalls_no_batch_for_long(copies, fault, node):
    async with stored(copies) as (cluster, wanted):
        links = {n: cluster.network.add_link(1000 * MBIT, [f"n{n}"]) for n in cluster.nodes}
        client = cluster.client()
        await read_all(client, wanted)
        await trio.sleep(60)  # The client forgets the speeds, and then tries each server again.
        if fault == "cut":
            cluster.network.isolate(f"n{node}")
        elif fault == "crash":
            cluster.crash(node)
        elif fault == "hung disk":
            cluster.disks[node].hang()
        elif fault == "slow link":
            links[node].set_rate(MBIT)
        else:
            cluster.network.drop_connections("client")
        assert await read_all(client, wanted) < 5


@pytest.mark.full
@both_forms
async def test_slow_disks_are_not_asked_twice(copies):
    async with stored(copies) as (cluster, wanted):
        for disk in cluster.disks.values():
            disk.rate = MIB // 8
        client = cluster.client()
        for _ in range(8):
            await read_all(client, wanted)
        await trio.sleep(30)
        assert cluster.served_bytes() < 1.35 * 16 * MIB  # Proofs alone add 8 %.


@pytest.mark.full
async def test_a_slow_disk_answers_with_the_first_ranges():
    async with stored() as (cluster, wanted):
        cluster.disks[1].rate = MIB
        (sizes,) = await cluster.call(1, "chunk.gather", tuple(wanted))
        assert len(sizes) == gathering.FIRST_BYTES // PAGE


@pytest.mark.full
@pytest.mark.parametrize(
    ("copies", "inherits"),
    [
        (1, True),
        (3, True),
        (SCHEME.redundancy(), True),
        pytest.param(1, False, marks=pytest.mark.mutant),
    ],
)
async def test_all_attempts_together_fail_within_30_s(monkeypatch, copies, inherits):
    if not inherits:
        monkeypatch.setattr(batch_reader, "replaced_standstill", ContextVar("ignored"))
    async with stored(copies) as (cluster, wanted):
        for disk in cluster.disks.values():
            disk.hang()
        with trio.move_on_after(30) as limit:
            found = await results_of(cluster.client(), [*wanted][::10])
            assert {type(error) for error in found.values()} == {NoQuorum}
        assert limit.cancelled_caught != inherits


@pytest.mark.full
async def test_a_hard_session_waits_for_the_servers_until_it_is_aborted():
    async def later(seconds, *actions):
        await trio.sleep(seconds)
        for action in actions:
            action()

    async with stored() as (cluster, wanted), trio.open_nursery() as nursery:
        wanted = dict([*wanted.items()][::40])
        retrier = OutageRetrier(hard=True, check=lambda: None)
        store = WaitingChunkStore(cluster.client(), retrier)
        for disk in cluster.disks.values():
            disk.hang()
        nursery.start_soon(later, 5, retrier.abort)
        assert {type(e) for e in (await results_of(store, wanted)).values()} == {FsError}
        nursery.start_soon(later, 70, *(disk.resume for disk in cluster.disks.values()))
        assert await read_all(store, wanted) >= 70
