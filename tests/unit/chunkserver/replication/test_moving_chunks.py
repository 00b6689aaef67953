"""A chunk that is handed over during a search is found, and a repair leaves no stray copy."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dfs.base.ids import Scheme, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.chunkserver.replication.repair import NOT_FOUND
from dfs.client.chunks.replica_check import check_replicas, find_missing
from dfs.cluster.chunk_replicas import replicas_of
from dfs.errors import StoreFailed
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import SALT

SCHEME, DATA = Scheme(2, 1), b"the only copy"
CHUNK_ID, ENCODED = chunks.encode(DATA, SALT)
STRIPE_ID, PARTS = fragments.split(ENCODED, SCHEME)
FIRST, SECOND, THIRD = stored_ids(STRIPE_ID)


def stand_in(cluster, chunk_id):
    (number,) = cluster.nodes.keys() - replicas_of(cluster.map, chunk_id)
    return number


async def put(cluster, number, chunk_id, data):
    # The arguments after the ID are `durable` and `stamp`. A client's put gets the server's own
    # time instead of the stamp.
    await cluster.call(number, "chunk.put", chunk_id, True, 0, data=data)


@asynccontextmanager
async def racing_cluster(monkeypatch, method, chunk_id):
    """A stand-in has a copy that is needed, and hands it over just before it answers `method`."""
    table = ChunkHandlers.table

    def racing_table(self):
        handlers = table(self)

        async def hand_over_first(*args):
            if (number := self.peers.number) == stand_in(cluster, chunk_id):
                await trio.sleep(0.02)  # The other servers answer meanwhile.
                await cluster.nodes[number].hand_over.run_once()
            reply = handlers[method](*args)
            return reply if isinstance(reply, tuple) else await reply

        return handlers | {method: hand_over_first}

    monkeypatch.setattr(ChunkHandlers, "table", racing_table)
    async with stripe_cluster(SCHEME, 4) as cluster:
        for node in cluster.nodes.values():
            node.repair.pause()
        holder = stand_in(cluster, chunk_id)
        if chunk_id == STRIPE_ID:
            await put(cluster, holder, FIRST, PARTS[0])
            await put(cluster, cluster.home(SECOND), SECOND, PARTS[1])
        else:
            await put(cluster, holder, CHUNK_ID, ENCODED)
        yield cluster
        assert cluster.nodes[holder].hand_over.handed_over == 1


@pytest.mark.parametrize("method", ["chunk.list", "chunk.get"])
async def test_one_catch_up_pass_rebuilds_from_a_moving_sibling(monkeypatch, method):
    async with racing_cluster(monkeypatch, method, STRIPE_ID) as cluster:
        await cluster.nodes[cluster.home(THIRD)].catch_up.run_once()
        assert not await cluster.misplaced([STRIPE_ID])


@pytest.mark.parametrize("method", ["chunk.list", "chunk.get"])
async def test_one_repair_rebuilds_from_a_moving_sibling(monkeypatch, method):
    async with racing_cluster(monkeypatch, method, STRIPE_ID) as cluster:
        repair = cluster.nodes[cluster.home(THIRD)].repair
        repair.resume()
        repair.add(THIRD, "missing")
        await trio.sleep(0.5)
        assert (repair.repaired, repair.lost) == (1, set())


@pytest.mark.parametrize("chunk_id", [CHUNK_ID, STRIPE_ID], ids=["replicated", "coded"])
async def test_a_moving_chunk_is_readable(monkeypatch, chunk_id):
    async with racing_cluster(monkeypatch, "chunk.get", chunk_id) as cluster:
        if chunk_id == STRIPE_ID:
            chunk_id = FIRST

        async def verify(data):
            return chunks.verify(data, chunk_id).length

        reader = cluster.client()._reader
        assert await reader.fetch(chunk_id, 0, -1, verify, everywhere=True)


@pytest.mark.parametrize("chunk_id", [CHUNK_ID, STRIPE_ID], ids=["replicated", "coded"])
@pytest.mark.parametrize("method", ["chunk.report", "chunk.locate"])
async def test_a_moving_chunk_is_not_reported_as_lost(monkeypatch, method, chunk_id):
    async with racing_cluster(monkeypatch, method, chunk_id) as cluster:
        client = SimpleNamespace(rpc=cluster.network.endpoint("fsck"), get_map=lambda: cluster.map)
        if method == "chunk.report":
            assert not (await check_replicas(client, [chunk_id]))[chunk_id].lost
        else:
            assert await find_missing(client, [chunk_id]) == {}


async def test_a_power_failure_does_not_return_a_repaired_chunk_to_the_quarantine():
    async with stripe_cluster(SCHEME, 4) as cluster:
        for _ in range(8):  # A crash keeps unsynced changes at random.
            chunk_id = stored_ids(await cluster.plant())[0]
            replica = cluster.home(chunk_id)
            cluster.flip(replica, chunk_id)
            await cluster.nodes[replica].repair.handle_corrupt(chunk_id, "bit rot")
            await trio.sleep(0.1)
            assert cluster.nodes[replica].repair.repaired == 1
            cluster.crash(replica)
            assert not (await cluster.start(replica)).store.quarantine.ids


async def test_a_repaired_copy_that_belongs_elsewhere_is_handed_over_at_once():
    async with stripe_cluster(SCHEME, 4) as cluster:
        stripe_id = await cluster.plant()
        await trio.sleep(5)  # The first pass of hand-over ends.
        repair = cluster.nodes[stand_in(cluster, stripe_id)].repair
        repair.add(stored_ids(stripe_id)[0], "quarantined before its partition moved")
        await trio.sleep(1)
        assert repair.repaired == 1
        assert not await cluster.misplaced([stripe_id])


async def test_a_former_replica_forgets_a_lost_chunk_that_it_never_had():
    async with stripe_cluster(SCHEME, 4) as cluster:
        former = cluster.nodes[stand_in(cluster, CHUNK_ID)]
        former.repair.add(CHUNK_ID, NOT_FOUND)
        await trio.sleep(2)
        assert (former.status()["lost"], former.repair.queue) == (0, {})


async def test_a_lost_chunk_is_no_longer_reported_once_it_is_collected():
    async with stripe_cluster(SCHEME, 4) as cluster:
        number = replicas_of(cluster.map, CHUNK_ID)[0]
        await cluster.call(number, "chunk.report", CHUNK_ID)
        await trio.sleep(20)
        assert cluster.nodes[number].status()["lost"] == 1
        await cluster.call(number, "chunk.delete", (CHUNK_ID,), 0)
        assert cluster.nodes[number].status()["lost"] == 0


async def test_a_server_confirms_no_copy_while_its_disk_fails_the_probe():
    async with stripe_cluster(SCHEME, 4) as cluster:
        number = replicas_of(cluster.map, CHUNK_ID)[0]
        await put(cluster, number, CHUNK_ID, ENCODED)
        cluster.nodes[number].health.disk_fault = "the disk cannot be read"
        for request in (
            ("chunk.put", CHUNK_ID, True, 0),
            ("chunk.touch", (CHUNK_ID,), 0),
            ("chunk.sync",),
        ):
            with pytest.raises(StoreFailed, match="the disk cannot be read"):
                await cluster.call(number, *request)
        cluster.nodes[number].health.disk_fault = ""
        await put(cluster, number, CHUNK_ID, ENCODED)
