"""Chunkservers store, rebuild and move the fragments of erasure-coded chunks.

With `Scheme(k, m)`, a chunk is a *stripe* of k data and m parity fragments. Any k *siblings*, the
other fragments of the stripe, can rebuild one. `cluster.plant(indexes)` stores these fragments of a
new stripe, by default all, and returns the stripe's ID. `cluster.home(id)` is the server on which a
fragment belongs; for a stripe's ID, it is that of fragment 0. `cluster.blockers()` lists the
reasons why the current map transition cannot end.
"""

import pytest
import trio

from dfs.base.hashing import partition_of
from dfs.base.ids import Scheme, fragment_id, stored_ids
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.chunkserver.readiness import ChunkReadiness
from dfs.chunkserver.replication.stripe_catchup import StripePass
from dfs.cluster.changes import lost_nodes
from dfs.cluster.chunk_replicas import replicas_of
from dfs.cluster.map import CHUNK
from dfs.cluster.settings import ClusterSettings
from dfs.errors import Corrupt, InvalidArgument
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import SALT
from tests.support.plugins.pinned import violates

WIDE, NARROW = Scheme(4, 2), Scheme(2, 2)


async def plant_many(cluster, count=12):
    return [await cluster.plant() for _ in range(count)]


@pytest.mark.full
async def test_m_replaced_disks_are_rebuilt_from_k_fragments_each():
    async with stripe_cluster(WIDE, 6) as cluster:
        ids = [await cluster.plant(size=1 << 19) for _ in range(3)]
        lost = sum(cluster.nodes[n].store.index.stored_bytes for n in (1, 2))
        await cluster.replace_disks([1, 2])
        await trio.sleep(10)
        assert not await cluster.misplaced(ids)
        assert cluster.rebuilt() == 6
        assert cluster.served_bytes() == 4 * lost
        assert cluster.nodes[1].status()["to_move"] == 0


@pytest.mark.full
async def test_only_intact_fragments_of_enabled_schemes_are_stored():
    async with stripe_cluster(NARROW, 5) as cluster:
        _, whole = chunks.encode(b"data", SALT)
        stripe_id, parts = fragments.split(whole, NARROW)
        other_id, other = fragments.split(whole, WIDE)
        for chunk_id, data, error, text in (
            (stripe_id, whole, InvalidArgument, "one of its fragments"),
            (fragment_id(stripe_id, 0), whole, Corrupt, "match"),
            (fragment_id(stripe_id, 0), parts[2], Corrupt, "match"),
            (fragment_id(other_id, 0), other[0], InvalidArgument, "not enabled"),
        ):
            with pytest.raises(error, match=text):
                await cluster.call(1, "chunk.put", chunk_id, True, 0, data=data)
        assert not len(cluster.nodes[1].store.index)


@pytest.mark.full
async def test_a_rebuild_passes_over_a_corrupt_sibling_which_is_rebuilt_too():
    async with stripe_cluster(WIDE, 6) as cluster:
        stripe_id = await cluster.plant(size=300_000)
        await trio.sleep(5)
        first, second, *_, last = stored_ids(stripe_id)
        await cluster.call(cluster.home(last), "chunk.touch", (last,), 0)
        for chunk_id in first, second:
            cluster.flip(cluster.home(chunk_id), chunk_id)
        await cluster.call(cluster.home(first), "chunk.report", first)
        await trio.sleep(5)
        assert not await cluster.misplaced([stripe_id])
        assert cluster.stamp(first) == cluster.stamp(second) == cluster.stamp(last)
        assert not any(node.store.quarantine.ids for node in cluster.nodes.values())


@pytest.mark.full
async def test_a_stripe_below_k_is_lost_only_when_all_servers_have_answered():
    async with stripe_cluster(NARROW, 5) as cluster:
        stripe_id = await cluster.plant([3])
        first, second, *_ = replicas_of(cluster.map, stripe_id)
        cluster.crash(second)
        await cluster.call(first, "chunk.report", fragment_id(stripe_id, 0))
        await trio.sleep(30)
        status = cluster.nodes[first].status()
        assert (status["lost"], status["unavailable"]) == (0, (1, (second,)))
        await cluster.start(second)
        await trio.sleep(120)
        status = cluster.nodes[first].status()
        assert (status["lost_ids"], status["fragments_unobtainable"]) == ((stripe_id,), 1)
        assert cluster.served_bytes() == 0


@pytest.mark.full
async def test_wrong_parity_is_reported_and_tried_once():
    async with stripe_cluster(NARROW, 5) as cluster:
        chunk_id = fragment_id(await cluster.plant([1, 2, 3], wrong_parity=True), 0)
        await cluster.catch_up()
        node, served = cluster.nodes[cluster.home(chunk_id)], cluster.served_bytes()
        assert "wrong parity" in node.status()["errors"][0][0]
        await cluster.call(cluster.home(chunk_id), "chunk.report", chunk_id)
        await cluster.catch_up()
        assert "wrong parity" in node.repair.last_error
        assert cluster.served_bytes() == served
        assert not node.store.has(chunk_id)


@pytest.mark.full
async def test_a_collected_fragment_returns_only_if_a_sibling_is_touched():
    async with stripe_cluster(NARROW, 5) as cluster:
        first, *_, last = stored_ids(await cluster.plant())
        await cluster.call(cluster.home(first), "chunk.delete", (first,), cluster.stamp(last) + 1)
        await cluster.catch_up()
        assert cluster.served_bytes() == 0
        await cluster.call(cluster.home(last), "chunk.touch", (last,), 0)
        await cluster.catch_up()
        assert cluster.stamp(first) == cluster.stamp(last)


@pytest.mark.full
async def test_a_server_with_several_fragments_of_a_stripe_rebuilds_from_its_own():
    async with stripe_cluster(WIDE, 3) as cluster:
        ids = await plant_many(cluster, 4)
        own = list(cluster.nodes[1].store.index)
        await cluster.nodes[1].store.drop(own[::2])
        await cluster.nodes[2].store.drop(list(cluster.nodes[2].store.index)[::2])
        await cluster.nodes[1].catch_up.run_once()
        assert list(cluster.nodes[1].store.index) == own
        await cluster.replace_disks([2])
        await trio.sleep(5)
        assert not await cluster.misplaced(ids)


@pytest.mark.full
async def test_the_rate_counts_what_a_rebuild_reads():
    async with stripe_cluster(WIDE, 6) as cluster:
        for _ in range(8):
            await cluster.plant(size=1 << 18)
        await cluster.replace_disks([1])
        cluster.nodes[1].settings.current = ClusterSettings(repair_rate=1 << 16)
        await trio.sleep(12)
        assert cluster.rebuilt() == 3
        assert cluster.nodes[1].status()["fragments_waiting"] == 5


@pytest.mark.full
@pytest.mark.parametrize("dead", [False, True])
async def test_a_move_copies_a_fragment_unless_its_old_server_is_dead(dead):
    async with stripe_cluster(NARROW, 5) as cluster:
        ids = await plant_many(cluster)
        held = len(cluster.nodes[1].store.index)
        if dead:
            cluster.crash(1)
        cluster.reweigh(1, 0.0)
        assert cluster.blockers()
        await trio.sleep(40)
        assert not cluster.blockers()
        assert cluster.rebuilt() == (held if dead else 0)
        assert dead or len(cluster.nodes[1].store.index) == held  # for readers with the old map
        cluster.publish(cluster.map.finish_chunks())
        await trio.sleep(10)
        assert not await cluster.misplaced(ids)


@pytest.mark.full
async def test_fragments_of_a_scheme_that_left_the_map_are_kept():
    async with stripe_cluster(NARROW, 5) as cluster:
        stripe_id = await cluster.plant()
        await cluster.plant([0])
        await cluster.catch_up()
        assert any(node.catch_up.unobtainable for node in cluster.nodes.values())
        cluster.publish(cluster.map.with_stripes(()))
        await cluster.catch_up()
        assert not any(node.catch_up.unobtainable for node in cluster.nodes.values())
        assert all(map(cluster.stamp, stored_ids(stripe_id)))


async def stall(*_):
    await trio.sleep_forever()


def remove(cluster, number):
    staying = (node for node in cluster.map.nodes if node.number != number)
    return cluster.map.begin(staying, leaving=[number], bend=False)


@pytest.mark.full
async def test_a_removal_skips_a_dead_new_server_only_when_the_others_are_complete(monkeypatch):
    async with stripe_cluster(Scheme(2, 1), 4) as cluster:
        await trio.sleep(5)
        stripe_id = await cluster.plant([0, 1])
        leaving, _, refilling = replicas_of(cluster.map, stripe_id)
        new = remove(cluster, leaving)
        cluster.crash(replicas_of(new, stripe_id)[0])
        with monkeypatch.context() as patch:  # the leaving server does not supply its fragment yet
            patch.setattr(cluster.nodes[leaving].store, "read", stall)
            cluster.publish(new)
            await trio.sleep(40)
            assert not len(cluster.nodes[refilling].store.index)
            assert cluster.blockers()
        await trio.sleep(40)
        assert not cluster.blockers()
        assert await cluster.holders(fragment_id(stripe_id, 2)) == [refilling]


@pytest.mark.full
async def test_a_drained_server_reports_the_fragments_that_it_could_not_hand_over():
    async with stripe_cluster(NARROW, 5) as cluster:
        await trio.sleep(5)
        stripe_id = await cluster.plant([0, 1])
        drained = cluster.home(stripe_id)
        cluster.crash(drained)
        cluster.reweigh(drained, 0.0)
        await trio.sleep(40)
        assert not cluster.blockers()
        cluster.publish(cluster.map.finish_chunks())
        await cluster.start(drained)
        assert remove(cluster, drained).phase(CHUNK) == 0  # no transition would save them
        assert cluster.nodes[cluster.home(stripe_id)].status()["fragments_unobtainable"] == 1
        assert cluster.nodes[drained].status()["fragments_foreign"] == 1
        await cluster.catch_up()
        assert cluster.nodes[drained].status()["fragments_foreign"] == 0


def stripes_complete(cluster, number):
    return cluster.nodes[number].catch_up.stripe_completeness.complete(cluster.map)


async def check_fence(_monkeypatch):
    async with stripe_cluster(NARROW, 5) as cluster:
        with cluster.keepers[1].admitted():  # a write with the old map
            cluster.reweigh(1, 0.0)
            await trio.sleep(5)
            assert not stripes_complete(cluster, 2), "unfenced"
        await trio.sleep(20)
        assert not cluster.blockers()


async def check_isolation(_monkeypatch):
    async with stripe_cluster(NARROW, 5) as cluster:
        await trio.sleep(5)
        cluster.network.isolate("n2")
        cluster.reweigh(1, 0.0)
        await trio.sleep(15)
        assert not stripes_complete(cluster, 2), "isolated"
        cluster.network.heal()
        await trio.sleep(60)
        assert not cluster.blockers()


async def check_removal(monkeypatch):
    """A stripe needs a dead server that is being removed, and waits for it for a limited time."""
    monkeypatch.setattr(lost_nodes, "LOST_AFTER", 60.0)
    async with stripe_cluster(NARROW, 5) as cluster:
        await trio.sleep(5)
        stripe_id = await cluster.plant([0, 1])
        dead = cluster.home(stripe_id)
        cluster.crash(dead)
        staying = (node for node in cluster.map.nodes if node.number != dead)
        cluster.publish(cluster.map.begin(staying, leaving=[dead]))
        await trio.sleep(40)
        successor = cluster.nodes[cluster.home(stripe_id)].catch_up.stripe_completeness
        assert successor.incomplete(cluster.map) == {partition_of(stripe_id)}, "given up"
        await trio.sleep(40)
        assert not cluster.blockers()


@pytest.mark.full
@pytest.mark.parametrize(
    ("check", "rule", "result", "violation"),
    [
        (check_fence, "_is_fenced", True, "unfenced"),
        (check_isolation, "_could_hide_stripes", set(), "isolated"),
        (check_removal, "_could_supply", set(), "given up"),
    ],
)
async def test_each_completeness_rule_holds_and_its_mutant_is_caught(
    monkeypatch, check, rule, result, violation
):
    await check(monkeypatch)
    monkeypatch.setattr(StripePass, rule, lambda *_: result)
    with violates(violation):
        await check(monkeypatch)


@pytest.mark.full
async def test_a_new_disk_is_not_ready_if_its_sources_have_only_answered_in_turns():
    async with stripe_cluster(WIDE, 3) as cluster:
        ids = await plant_many(cluster, 2)
        await cluster.replace_disks([1])
        cluster.crash(2)
        node = cluster.nodes[1]
        readiness = ChunkReadiness(node.peers, node.store.index, node.catch_up, cluster.disks[1])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(readiness.run)
            await trio.sleep(30)
            cluster.crash(3)
            await cluster.start(2)
            await trio.sleep(60)
            assert not len(node.store.index)
            assert cluster.map.name_of(3) in readiness.obstacle()
            await cluster.start(3)
        assert not await cluster.misplaced(ids)

        home = None
        while home != 2:  # Only the peer that stays up can show the lone fragment.
            home = cluster.home(fragment_id(await cluster.plant([0]), 0))
        cluster.crash(3)
        await node.catch_up.run_once()
        assert node.catch_up.unobtainable
        assert not readiness.obstacle(), "an abandoned write must not undo a finished refill"
