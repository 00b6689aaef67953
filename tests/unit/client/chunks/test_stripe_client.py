"""The chunk client with erasure coding, against simulated chunkservers.

A stripe is a chunk that is stored as k = 4 data fragments and 2 parity fragments, each on its own
server. A client that cannot store a stripe safely falls back to three whole copies. The chunk's ID
shows which happened (`scheme_of`, `copies_of`). By default, servers 1 and 2 share a host, as do
3 and 4, and 5 and 6.
"""

from collections import namedtuple
from contextlib import asynccontextmanager
from itertools import combinations
from types import SimpleNamespace

import pytest
import trio

from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import MIN_STRIPE, Scheme, copies_of, scheme_of, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks.format import BLOCK
from dfs.client.chunks import stripe_writer
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.chunks.renewal import renew_chunks
from dfs.client.chunks.replica_check import check_replicas, find_missing, wait_repaired
from dfs.client.chunks.store import PreparedChunk
from dfs.client.chunks.stripe_quorum import StripeQuorum
from dfs.cluster.chunk_replicas import old_replicas_of, replicas_of
from dfs.errors import Corrupt, DiskFull, InvalidArgument, NoQuorum, NotFound, Outdated
from dfs.geo.storage import FreshChunks
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import SALT, cluster_map, inline
from tests.unit.chunks.fragment_samples import SEALER, mixed

SCHEME = Scheme(k=4, m=2)
SIZE = MIN_STRIPE + 777  # 17 blocks: three fragments of 5, and one of 2
DATA = mixed(SIZE)

ChunkGet = namedtuple("ChunkGet", "chunk_id first_block blocks")


class Recorder:
    """An `Rpc` that records requests, and answers puts to the servers in `refusals` itself."""

    def __init__(self, rpc):
        self.rpc = rpc
        self.sent = []
        self.refusals = {}

    def __getattr__(self, name):
        return getattr(self.rpc, name)

    def request(self, to, method, args=(), data=b"", **options):
        self.sent.append((method, args))
        if method == "chunk.put" and to in self.refusals:
            trio.lowlevel.current_trio_token().run_sync_soon(options["on_reply"], self.refusals[to])
        else:
            self.rpc.request(to, method, args, data, **options)

    def take(self, method):
        """The arguments of the requests since the last call."""
        sent, self.sent = self.sent, []
        return [args for name, args in sent if name == method]


def connect(cluster, name="client", kind=ChunkClient, node_map=None):
    rpc = Recorder(cluster.network.endpoint(name))
    keeper = MapKeeper(node_map or cluster.map, rpc=rpc, clock=cluster.clock, random=cluster.random)
    options = {"salt": SALT, "random": cluster.random, "offload": inline, "machine": b""}
    return kind(rpc, keeper, cluster.clock, copies=SCHEME.redundancy, **options)


@asynccontextmanager
async def written(count=6, per_host=2, sealer=None):
    """A cluster, a client, and the ID and the servers of a stripe that contains `DATA`."""
    async with stripe_cluster(SCHEME, count, per_host=per_host) as cluster:
        await trio.sleep(30)  # the first catch-up would repair what the tests damage
        client = connect(cluster)
        if sealer:
            client.encrypt(sealer)
        stripe_id = await client.put(DATA)
        assert scheme_of(stripe_id) == SCHEME
        await trio.sleep(1)
        yield cluster, client, stripe_id, replicas_of(cluster.map, stripe_id)


def other_data(number):
    """Data that differs for each number, and is large enough to become a stripe."""
    return b"%8d" % number + bytes(MIN_STRIPE)


@pytest.mark.full
async def test_large_chunks_take_half_as_much_again_and_small_ones_are_replicated():
    async with written() as (cluster, client, _, _):
        stripe_id = await client.put(cluster.random.randbytes(chunks.MAX_CHUNK))
        stored = [cluster.nodes[cluster.home(i)].store.index.get(i) for i in stored_ids(stripe_id)]
        assert 1.5 < sum(entry.stored for entry in stored) / chunks.MAX_CHUNK < 1.51
        assert copies_of(await client.put(bytes(MIN_STRIPE - 1))) == 3


async def test_a_block_costs_one_request_and_k_if_its_server_is_down():
    async with written() as (cluster, client, stripe_id, replicas):
        block = 7  # is in fragment 1
        at = block * BLOCK + 5
        fragment_id = stored_ids(stripe_id)[1]
        assert await client.read(stripe_id, at, 100) == DATA[at : at + 100]
        assert client.rpc.take("chunk.get") == [ChunkGet(fragment_id, first_block=block, blocks=1)]
        cluster.crash(replicas[1])
        for requests in (1 + SCHEME.k, SCHEME.k):  # the second read avoids the server
            assert await client.read(stripe_id, at, 100) == DATA[at : at + 100]
            assert [count for _, _, count in client.rpc.take("chunk.get")] == [1] * requests
        assert client.statistics()["degraded_reads"] == 2


@pytest.mark.full
@pytest.mark.parametrize("sealer", [None, SEALER], ids=["plain", "sealed"])
async def test_ranges_are_read_promptly_while_any_two_servers_are_silent(sealer):
    async with written(sealer=sealer) as (cluster, client, stripe_id, replicas):
        _, buffers = chunks.encode(DATA, SALT, sealer=sealer)
        whole = b"".join(buffers)
        for silent in [(), *combinations(replicas, 2)]:
            for number in silent:
                cluster.network.isolate(f"n{number}")
            at = cluster.random.randrange(SIZE)
            ranges = [(0, SIZE), (5 * BLOCK - 1, 2), (SIZE - 1, 1), (9, 0), (at, (SIZE - at) // 2)]
            with trio.fail_after(3):
                for at, length in ranges:
                    assert await client.read(stripe_id, at, length) == DATA[at : at + length]
                assert await client.read_encoded(stripe_id) == whole
            for at, length in ((SIZE, 1), (0, SIZE + 1), (19 * BLOCK, 1), (1 << 22, 1), (-1, 2)):
                with pytest.raises(InvalidArgument):
                    await client.read(stripe_id, at, length)
            cluster.network.heal()


async def test_a_damaged_fragment_is_decoded_and_repaired():
    async with written() as (cluster, client, stripe_id, replicas):
        cluster.flip(replicas[0], stored_ids(stripe_id)[0])
        assert await client.read(stripe_id, 0, SIZE) == DATA
        await trio.sleep(10)
        assert not await cluster.misplaced([stripe_id])


@pytest.mark.full
async def test_errors_distinguish_an_outage_from_a_loss():
    async with written() as (cluster, client, stripe_id, replicas):
        for number in replicas[:3]:
            cluster.crash(number)
        with pytest.raises(NoQuorum, match=r"needs 4 of its 4\+2 fragments, and has 3"):
            await client.read(stripe_id, 0, SIZE)
        assert await client.read(stripe_id, SIZE - 9, 9) == DATA[-9:]
        await cluster.replace_disks(replicas[:3])
        with pytest.raises(NotFound):
            await client.read_encoded(stripe_id)
        cluster.flip(replicas[3], stored_ids(stripe_id)[3])
        with pytest.raises(Corrupt):
            await client.read_encoded(stripe_id)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["crash", "silence"])
async def test_writes_are_replicated_only_during_an_outage(fault):
    async with written() as (cluster, client, _, _):
        if fault == "crash":
            cluster.crash(1)
        else:
            cluster.network.isolate("n1")
        assert copies_of(await client.put(other_data(0))) == 3
        client.rpc.take("chunk.put")
        with trio.fail_after(stripe_writer.STRAGGLER_SILENCE):
            for i in range(1, 4):
                assert await client.read(await client.put(other_data(i)), 0, 8) == other_data(i)[:8]
        assert {copies_of(chunk_id) for chunk_id, *_ in client.rpc.take("chunk.put")} == {3}
        assert client.statistics()["erasure_fallbacks"] == 4
        cluster.network.heal()
        await cluster.start_missing()
        await trio.sleep(30)
        assert scheme_of(await client.put(other_data(5))) == SCHEME


@pytest.mark.full
async def test_a_silent_server_of_six_hosts_delays_nothing_and_has_a_bounded_backlog(monkeypatch):
    monkeypatch.setattr("dfs.client.chunks.client.PER_SERVER", 20_000)
    async with written(per_host=1) as (cluster, client, _, _):
        cluster.network.isolate("n1")
        with trio.fail_after(2):
            assert {scheme_of(await client.put(other_data(i))) for i in range(10)} == {SCHEME}
        assert 0 < client._backlog[1] < 30_000
        cluster.crash(2)
        assert copies_of(await client.put(other_data(10))) == 3


async def test_a_full_disk_causes_a_fallback_but_a_throttled_user_waits():
    async with written() as (cluster, client, _, _):
        address = cluster.map.node(1).chunk_addr
        retry_after = 3.0  # seconds; a server gives them only when it throttles
        client.rpc.refusals[address] = DiskFull("wait", retry_after)
        with pytest.raises(DiskFull) as raised:
            await client.put(other_data(0))
        assert raised.value.details == (retry_after,)
        client.rpc.refusals[address] = DiskFull("full")
        assert copies_of(await client.put(other_data(0))) == 3


async def test_a_full_server_is_remembered_until_it_has_space(monkeypatch):
    async with written() as (cluster, client, _, _):
        total, free = 1 << 30, 0
        monkeypatch.setattr(cluster.nodes[1].store.disk_watch, "_usage", lambda: (total, free))
        await client.put(other_data(0))
        client.rpc.take("chunk.put")
        assert copies_of(await client.put(other_data(1))) == 3
        assert not any(scheme_of(chunk_id) for chunk_id, *_ in client.rpc.take("chunk.put"))
        monkeypatch.undo()
        assert scheme_of(await client.put(other_data(2))) == SCHEME


@pytest.mark.full
async def test_a_stripe_from_a_backup_keeps_its_id_or_fails():
    async with written() as (cluster, client, stripe_id, _):
        whole = await client.read_encoded(stripe_id)
        assert (await client.prepare_encoded(whole, SCHEME.redundancy())).chunk_id == stripe_id
        replicated_id, _ = chunks.encode(DATA, SALT)
        assert (await client.prepare_encoded(whole, 0)).chunk_id == replicated_id
        cluster.crash(1)
        with pytest.raises(NoQuorum, match="survive the loss of a host; n1"):
            await client.put_prepared(await client.prepare_encoded(whole, SCHEME.redundancy()))
        cluster.crash(2)
        cluster.crash(3)
        with pytest.raises(NoQuorum, match="survive the loss of a host"):
            await client.put_prepared(PreparedChunk(stripe_id, (whole,), pieces=()))
    async with stripe_cluster(SCHEME, 3, per_host=3) as cluster:
        client = connect(cluster)
        await client.put_prepared(PreparedChunk(stripe_id, (whole,), pieces=()))
        assert await client.read(stripe_id, 0, SIZE) == DATA
        _, wrong_buffers = chunks.encode(b"x", SALT)
        with pytest.raises(Corrupt):
            await client.put_prepared(PreparedChunk(stripe_id, wrong_buffers, pieces=()))


async def receive(client, data):
    """Store a stripe as the receiver of a backup does, and return its ID."""
    stripe = await client.prepare(data)
    await client.put_prepared(PreparedChunk(stripe.chunk_id, stripe.buffers, pieces=()))
    return stripe.chunk_id


@pytest.mark.full
@pytest.mark.parametrize("down", [(1,), (1, 2), (1, 3)], ids=["disk", "host", "two-disks"])
async def test_a_stripe_received_during_an_outage_survives_the_loss_of_any_host(down):
    async with written() as (cluster, client, _, _):
        for number in down:
            cluster.crash(number)
        stripe_id = await receive(client, other_data(0))
        host_of = cluster.map.host_of
        hosts = [set(map(host_of, await cluster.holders(i))) for i in stored_ids(stripe_id)]
        for lost in map(host_of, (1, 3, 5)):
            surviving_fragments = sum(bool(found - {lost}) for found in hosts)
            assert surviving_fragments >= SCHEME.k
        await cluster.replace_disks((5, 6))
        await cluster.start_missing()
        await cluster.catch_up()
        assert await client.read(stripe_id, 0, len(other_data(0))) == other_data(0)
        assert not await cluster.misplaced([stripe_id])


@pytest.mark.full
async def test_a_mirror_keeps_the_fragments_on_stand_ins_through_a_new_gc_cycle():
    async with written() as (cluster, client, _, _):
        cluster.crash(1)
        session = SimpleNamespace(min_gc_epoch=0)
        fresh = FreshChunks(SimpleNamespace(session=session), client)
        stripe = await client.prepare(other_data(0))
        await fresh.put(PreparedChunk(stripe.chunk_id, stripe.buffers, pieces=()))
        for node in cluster.nodes.values():
            await node.cycles.hear(5)
        session.min_gc_epoch = gc_epoch_of(5)
        await fresh.secure()
        for chunk_id in stored_ids(stripe.chunk_id):
            entries = [node.store.index.get(chunk_id) for node in cluster.nodes.values()]
            assert {entry.stamp for entry in entries if entry} == {gc_epoch_of(5)}
        await cluster.replace_disks((2, 3, 4))
        session.min_gc_epoch = gc_epoch_of(6)
        with pytest.raises(Outdated):
            await fresh.secure()


async def test_a_silent_server_delays_only_the_first_received_stripe():
    async with written() as (cluster, client, _, _):
        cluster.network.isolate("n1")
        await receive(client, other_data(0))
        with trio.fail_after(2):
            await receive(client, other_data(1))
        cluster.network.heal()
        await trio.sleep(60)
        assert not await cluster.misplaced([await receive(client, other_data(2))])


@pytest.mark.full
async def test_deduplication_needs_the_write_quorum_and_renewal_only_k_fragments():
    """A renewal gives a chunk a newer stamp, so that garbage collection keeps it."""
    async with written() as (cluster, _, stripe_id, replicas):
        client = connect(cluster, "second", DedupChunkClient)
        assert await client.put(DATA) == stripe_id
        cluster.crash(replicas[0])
        cluster.crash(replicas[1])
        before = {i: cluster.stamp(i) for i in stored_ids(stripe_id)[2:]}
        await renew_chunks(client, cluster.clock, {stripe_id: SIZE})
        assert all(cluster.stamp(i) > stamp for i, stamp in before.items())
        retained = {stripe_id: (await client.prepare(DATA)).buffers}
        await renew_chunks(client, cluster.clock, {stripe_id: SIZE}, retained=retained)
        assert not client.rpc.take("chunk.put")
        assert copies_of(await client.put(DATA)) == 3
        cluster.crash(replicas[2])
        with pytest.raises(NoQuorum):
            await renew_chunks(client, cluster.clock, {stripe_id: SIZE})


@pytest.mark.full
async def test_misplaced_fragments_are_found_and_renewed():
    async with written() as (cluster, client, _, _):
        stripe = await client.prepare(other_data(0))
        for chunk_id, part in zip(stored_ids(stripe.chunk_id), stripe.fragments, strict=True):
            wrong_server = cluster.home(chunk_id) % 6 + 1
            durable, stamp = True, 0
            await cluster.call(wrong_server, "chunk.put", chunk_id, durable, stamp, data=part)
        assert await client.touch([stripe.chunk_id]) == [False]
        client.rpc.take("chunk.put")
        await renew_chunks(client, cluster.clock, {stripe.chunk_id: stripe.length})
        put_ids = [chunk_id for chunk_id, *_ in client.rpc.take("chunk.put")]
        assert put_ids == stored_ids(stripe.chunk_id)


@pytest.mark.full
async def test_only_an_unreadable_stripe_counts_as_lost_in_a_renewal():
    async with written() as (cluster, client, stripe_id, replicas):
        lost = {}
        sizes = {stripe_id: SIZE}
        with pytest.raises(NoQuorum, match="not written"):
            await renew_chunks(client, cluster.clock, sizes, least=gc_epoch_of(5), lost=lost)
        assert not lost
        for number in replicas[:3]:
            cluster.crash(number)
        await renew_chunks(client, cluster.clock, sizes, lost=lost)
        assert list(lost) == [stripe_id]


@pytest.mark.full
async def test_a_writer_learns_that_its_scheme_was_disabled():
    async with written() as (cluster, client, _, _):
        cluster.publish(cluster.map.without_scheme(SCHEME))
        assert copies_of(await client.put(other_data(0))) == 3
        assert not client.get_map().schemes


async def test_the_gc_epoch_is_that_of_a_quorum():
    async with written(per_host=1) as (cluster, client, stripe_id, _):
        quorum = StripeQuorum(cluster.map, stripe_id)
        # The numbers are the GC cycles of the stored fragments. Five are a quorum, four are not.
        assert quorum.gc_epoch(dict(enumerate([9, 9, 9, 9, 8, 7]))) == gc_epoch_of(8)
        assert quorum.gc_epoch(dict(enumerate([9, 9, 9, 9]))) == -1
        with pytest.raises(NoQuorum, match="GC cycle 0, not 5"):
            await client.keep_stripe(stripe_id, least=gc_epoch_of(5))


@pytest.mark.full
async def test_clients_with_old_maps_read_and_write_during_and_after_a_transition():
    async with written(count=7, per_host=1) as (cluster, writer, stripe_id, replicas):
        late = connect(cluster, "late")
        cluster.reweigh(replicas[0], 0.0)
        assert old_replicas_of(cluster.map, stored_ids(stripe_id)[0])
        reader = connect(cluster, "reader")
        assert await reader.read(stripe_id, 0, SIZE) == DATA
        new = [await writer.put(other_data(i)) for i in range(4)]
        assert writer.get_map().epoch == cluster.map.epoch
        await cluster.catch_up()
        cluster.publish(cluster.map.finish_chunks())
        await cluster.catch_up()
        assert not await cluster.misplaced([stripe_id, *new])
        assert await late.read(stripe_id, 0, SIZE) == DATA
        assert reader.statistics()["degraded_reads"] == late.statistics()["degraded_reads"] == 0


async def test_a_client_fetches_the_map_that_has_the_scheme(monkeypatch):
    async with written() as (cluster, _, stripe_id, _):
        old = cluster_map(6, per_host=2)
        with pytest.raises(NoQuorum, match="no placement"):  # no metadata server runs here
            await connect(cluster, "alone", node_map=old).read(stripe_id, 0, 9)
        monkeypatch.setattr(MapKeeper, "_others", lambda _: [old.node(1).chunk_addr])
        assert await connect(cluster, "reader", node_map=old).read(stripe_id, 0, 9) == DATA[:9]
        assert await connect(cluster, "writer", node_map=old).put(DATA) == stripe_id


@pytest.mark.full
async def test_the_replica_check_counts_repairs_and_misses_fragments():
    async with written() as (cluster, client, stripe_id, replicas):
        connection = SimpleNamespace(rpc=client.rpc, get_map=client.get_map)
        short = await cluster.plant(indexes=range(2, 6))  # has just k fragments
        lost = await cluster.plant(indexes=range(3))
        stripes = [stripe_id, short, lost]
        cluster.flip(replicas[5], stored_ids(stripe_id)[5])
        assert await find_missing(connection, stripes) == {lost: ()}
        found = await check_replicas(connection, stripes)
        assert [(found[i].good, found[i].lost) for i in stripes] == [
            (5, False),
            (4, False),
            (3, True),
        ]
        found = await wait_repaired(connection, stripes)
        assert [found[i].good for i in stripes] == [6, 6, 3]
        for number in (1, 2, 3):
            cluster.crash(number)
        assert await find_missing(connection, [short]) == {short: (1, 2, 3)}
        assert (await check_replicas(connection, [short]))[short].unresponsive() == [1, 2, 3]
