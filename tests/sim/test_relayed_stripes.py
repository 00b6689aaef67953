"""Erasure-coded puts of a client behind a link. All times are virtual."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.base.gc_epochs import gc_epoch_of
from dfs.base.ids import MIN_STRIPE, Scheme, scheme_of, stored_ids
from dfs.chunkserver import offers
from dfs.client.chunks import stripe_writer
from dfs.errors import Corrupt, NoQuorum
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from tests.sim.relay_scene import FAST, NodeWithoutCatchUp, Scene, with_mutant
from tests.unit.chunks.fragment_samples import SEALER

pytestmark = pytest.mark.full

SCHEME = Scheme(k=4, m=2)


@asynccontextmanager
async def scene(nodes=6, node_class=NodeWithoutCatchUp):
    async with stripe_cluster(SCHEME, nodes) as cluster:
        cluster.node_class = node_class
        await cut_power(cluster)
        yield Scene(cluster, FAST, host="", copies=SCHEME.redundancy())


async def cut_power(cluster):
    for number in [*cluster.nodes]:
        cluster.crash(number)
    await cluster.start_all()


async def fewest_fragments(s):
    assert {*map(scheme_of, s.ids)} == {SCHEME}
    missing = [len(await s.cluster.misplaced([stripe_id])) for stripe_id in s.ids]
    return SCHEME.width - max(missing)


@pytest.mark.parametrize(("nodes", "sealer"), [(3, None), (6, SEALER)], ids=["plain", "sealed"])
async def test_a_stripe_crosses_the_link_without_its_parity(nodes, sealer):
    async with scene(nodes) as s:
        if sealer:
            s.client.encrypt(sealer)
        await s.copy(2, MIN_STRIPE)
        await trio.sleep(1)
        assert s.times_sent() < 1.05
        assert not any(node.relay.offers.bytes for node in s.cluster.nodes.values())
        await cut_power(s.cluster)
        assert await fewest_fragments(s) == 6
        assert len(await s.client.read(s.ids[0], 0, MIN_STRIPE)) == MIN_STRIPE


@pytest.mark.parametrize(("old", "times"), [(1, 1.25), (3, 1.5), (6, 1.5)])
async def test_older_homes_get_their_fragments_directly(old, times):
    class MixedNode(NodeWithoutCatchUp):
        def handlers(self):
            unknown = self.relay.table() if self.peers.number <= old else ()
            return {name: h for name, h in super().handlers().items() if name not in unknown}

    async with scene(node_class=MixedNode) as s:
        await s.put(MIN_STRIPE)  # The client learns which servers are old.
        await trio.sleep(1)
        s.bytes = s.link.up.carried = 0
        await s.put(MIN_STRIPE)
        await trio.sleep(1)
        assert await fewest_fragments(s) == 6
        assert s.times_sent() == pytest.approx(times, abs=0.05)


@pytest.mark.parametrize("fault", ["dead", "silent", "hung disk", "cut from peers"])
async def test_a_source_that_fails_after_the_offer_costs_only_its_own_fragment(fault):
    async with scene() as s:
        nodes = s.cluster.nodes
        for number in nodes:
            s.network.add_link(FAST, [f"n{number}"])
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(s.put, MIN_STRIPE)
                sources = []
                while not sources:
                    await trio.sleep(0.0005)
                    sources = [n for n in nodes if nodes[n].relay.offers.bytes]
                (source,) = sources
                await trio.sleep(0 if fault == "hung disk" else 0.05)
                s.break_node(source, fault)
        s.cluster.disks[source].resume()
        await cut_power(s.cluster)
        assert await fewest_fragments(s) >= 5


async def test_homes_refuse_the_wrong_fragments_of_a_source(monkeypatch):
    def swapped(*args, split=offers._split):
        found = split(*args)
        return dict(zip(found, reversed(found.values()), strict=True))

    monkeypatch.setattr(offers, "_split", swapped)
    async with scene() as s:
        await s.put(MIN_STRIPE)
        await trio.sleep(1)
        assert s.times_sent() > 2
        assert await fewest_fragments(s) == 6


async def test_a_source_refuses_bytes_that_are_not_the_stripe():
    async with scene() as s:
        stripe = await s.client.prepare(s.cluster.random.randbytes(MIN_STRIPE))
        whole = b"".join(stripe.buffers)
        for data in b"", whole[:-1], whole[:-4] + bytes(4), b"".join(stripe.fragments[0]):
            with pytest.raises(Corrupt):
                await s.offer(stripe.chunk_id, data)
        with pytest.raises(Corrupt):
            await s.offer(stored_ids(stripe.chunk_id)[0], whole)


async def test_the_gc_epoch_is_that_of_a_quorum_of_homes():
    async with scene() as s:
        stripe = await s.client.prepare(s.cluster.random.randbytes(MIN_STRIPE))
        for number, node in s.cluster.nodes.items():
            await node.cycles.hear(5 if number <= 4 else 4)
        assert await s.client.put_prepared(stripe) == gc_epoch_of(4)


@pytest.mark.parametrize("nodes", [3, 6])
@pytest.mark.parametrize("working", [0, 1])
@pytest.mark.parametrize("fault", ["hung disk", "silent"])
async def test_a_stripe_and_its_fallback_fail_within_30_s_without_a_quorum(fault, working, nodes):
    async def fail():
        with pytest.raises(NoQuorum):
            await s.put(MIN_STRIPE)

    async with scene(nodes) as s:
        await s.put(MIN_STRIPE)
        for number in range(1 + working, 1 + nodes):
            s.break_node(number, fault)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(fail)
        for disk in s.cluster.disks.values():
            disk.resume()
    assert trio.current_time() - began < 30


async def test_the_fallback_of_a_queued_stripe_gets_no_new_timeout():
    async with scene() as s:
        assert await s.time_outage_after_slow_syncs(MIN_STRIPE, working=1) < 30


async def test_a_source_that_sends_slowly_is_replaced_by_puts():
    async with scene() as s:
        for number in s.cluster.nodes:
            s.network.add_link(FAST, [f"n{number}"]).up.rate = 20_000
        assert await s.copy(1, MIN_STRIPE) < 10
        assert await fewest_fragments(s) >= 5


@pytest.mark.parametrize("seed", range(4))
async def test_cancellations_and_a_new_map_in_mid_relay_lose_and_leak_nothing(seed):
    async def put(size, seconds):
        with trio.move_on_after(seconds):
            await s.put(size)
            sizes[s.ids[-1]] = size

    random = Random(seed)
    sizes = {}
    async with scene(7) as s:
        for number in s.cluster.nodes:
            s.network.add_link(FAST / 5, [f"n{number}"])
        async with trio.open_nursery() as nursery:
            for size in (MIN_STRIPE, MIN_STRIPE // 3) * 2:
                nursery.start_soon(put, size, random.uniform(0, 2))
                nursery.start_soon(put, size, 30)
            await trio.sleep(random.uniform(0, 1.5))
            s.cluster.reweigh(random.randint(1, 7), 0.0)
        assert len(sizes) >= 4
        await s.client.sync([*sizes])
        await trio.sleep(offers.LIFETIME + 5)
        assert s.client.statistics()["in_flight"] == 0
        assert not any(node.relay.offers.bytes for node in s.cluster.nodes.values())
        await cut_power(s.cluster)
        for chunk_id, size in sizes.items():
            assert len(await s.client.read(chunk_id, 0, size)) == size


@with_mutant
async def test_a_report_of_progress_stores_no_fragment(mutant, monkeypatch):
    def trusting(self, index, _relay, answer):
        self._answered(index, answer)

    if mutant:
        monkeypatch.setattr(stripe_writer._Attempt, "_pull_answered", trusting)
    async with scene() as s:
        for number in s.cluster.nodes:
            s.network.add_link(MIN_STRIPE / 12, [f"n{number}"])
        await s.put(MIN_STRIPE)
        await cut_power(s.cluster)
        assert (await fewest_fragments(s) < 5) == mutant


async def test_puts_fail_within_30_s_while_a_minority_fills_a_slow_link():
    async with scene() as s:
        assert await s.time_outage_on_slow_link(MIN_STRIPE) < 30
