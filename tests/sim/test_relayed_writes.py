"""Puts and barriers on links and disks of limited rate. All times are virtual.

The chunks are small and the links slow, which costs little CPU time. The scenario `chunks` runs the
same code under random faults.
"""

from contextlib import nullcontext
from dataclasses import replace
from random import Random

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.gc_epochs import gc_epoch_of
from dfs.chunkserver import offers
from dfs.chunkserver.relay import RelayHandlers
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.put import ChunkPut
from dfs.client.chunks.quorum_watch import QuorumWatch
from dfs.client.chunks.unsynced import KEEP_TIME
from dfs.client.scheduler.demand import Urgency, as_one_call, transferring
from dfs.cluster.chunk_replicas import replicas_of
from dfs.errors import Corrupt, DfsError, Forbidden, InvalidArgument, NoQuorum, NotFound, StaleEpoch
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkOfferRequest, ChunkTakeRequest
from tests.sim.relay_scene import FAST, SIZE, NodeWithoutCatchUp, encoded, scene, with_mutant
from tests.unit.chunks.fragment_samples import SEALER

WRITER = Grants(b"writer", volumes={b"v" * 16: ("v", True)})


@pytest.mark.parametrize("host", ["", "h1"], ids=["apart", "on-a-node"])
async def test_bulk_data_crosses_the_link_once(host):
    rate = 1_000_000
    async with scene(rate, host=host) as s:
        if host:
            s.link.names.add("n1")
        assert await s.copy(8) < 8 * SIZE / (0.8 * rate)
        await trio.sleep(1)
        assert s.times_sent() < 1.05
        assert s.link.down.carried < SIZE / 10
        assert s.copies() == {3}
        assert not any(node.relay.offers.bytes for node in s.cluster.nodes.values())
        assert s.client.statistics()["in_flight"] == 0


@pytest.mark.full
async def test_a_pod_does_not_relay_through_its_own_machine(monkeypatch):
    def in_pod(*args, **options):
        return ChunkClient(*args, **options | {"machine": None})

    monkeypatch.setenv("NODE_NAME", "h1")
    monkeypatch.setattr("dfs.client.chunks.client.network_stack_id", lambda: b"pod")
    async with scene() as s:
        s.client = s.cluster.client("pod", client_class=in_pod)
        s.link.names |= {"pod", "n1"}
        await s.copy(6)
        assert s.times_sent() < 1.05


@pytest.mark.full
@pytest.mark.parametrize("synced", [True, False])
async def test_a_small_write_goes_directly_only_if_it_is_synced(synced):
    async with scene() as s:
        with transferring(Urgency.URGENT) if synced else nullcontext():
            await s.put(100_000, durable=True)
        await trio.sleep(1)
        assert round(s.times_sent()) == (3 if synced else 1)


@pytest.mark.full
@pytest.mark.parametrize("slow", ["client", "servers"])
async def test_a_chunk_may_take_longer_than_any_timeout_while_it_moves(slow):
    async with scene(100_000 if slow == "client" else FAST) as s:
        if slow == "servers":
            for name in ("n1", "n2", "n3"):
                s.network.add_link(100_000, [name])
        assert await s.copy(1, 4 << 20) > 40
        assert s.times_sent() < 1.15


@pytest.mark.full
@pytest.mark.parametrize("fault", ["slow link", "hung disk", "silent", "dead", "cut from peers"])
async def test_one_bad_member_does_not_hold_up_the_quorum(fault):
    async with scene() as s:
        await s.copy(1)
        s.break_node(1, fault)
        assert await s.copy(9) < 5
        assert await s.copy(3) < 1
        assert s.times_sent() < (2.5 if fault == "cut from peers" else 1.5)
        s.cluster.disks[1].resume()


@pytest.mark.full
@pytest.mark.parametrize("slow", ["n1", "client"])
async def test_latency_does_not_hide_whose_link_has_become_slow(slow):
    async with scene(5 * FAST, delay=(0.01, 0.02)) as s:
        await s.copy(3)
        await s.copy(3)
        s.network.add_link(600_000, [slow])
        seconds = [await s.copy(1, 4 << 20) for _ in range(3)]
        if slow == "client":
            assert s.times_sent() < 1.25
        else:
            assert 1 < max(seconds) < 3


@pytest.mark.full
async def test_a_source_that_sends_slowly_is_replaced_by_puts():
    async with scene() as s:
        for name in ("n1", "n2", "n3"):
            s.network.add_link(FAST, [name]).up.rate = 10_000
        assert await s.copy(1) < 3


@pytest.mark.full
async def test_a_slow_replica_that_the_quorum_does_not_need_gets_no_put():
    async with scene(10 * FAST, delay=(0.0001, 0.0002)) as s:
        s.network.add_link(10_000, ["n3"])
        await s.copy(1)
        await trio.sleep(40)
        assert s.copies() == {3}
        assert s.times_sent() < 1.05


@pytest.mark.full
@pytest.mark.parametrize("urgency", [Urgency.BULK, Urgency.BACKGROUND])
async def test_repairs_yield_only_to_the_pulls_of_programs(urgency):
    async with scene() as s:
        with transferring(urgency):
            await s.copy(1)
        active = {node.foreground.is_active() for node in s.cluster.nodes.values()}
        assert active == {urgency is Urgency.BULK}


@pytest.mark.full
async def test_dropped_connections_are_replaced():
    async with scene() as s:
        await s.copy(3)
        for name in ("client", "n1", "n2", "n3"):
            s.network.drop_connections(name)
        assert await s.copy(3) < 5


@pytest.mark.parametrize(("old", "times"), [({1}, 2), ({1, 2, 3}, 3)])
async def test_older_servers_get_puts_and_no_wasted_offer(old, times):
    class MixedNode(NodeWithoutCatchUp):
        def handlers(self):
            unknown = self.relay.table() if self.peers.number in old else ()
            return {name: h for name, h in super().handlers().items() if name not in unknown}

    async with scene(node_class=MixedNode) as s:
        await s.copy(3)
        await trio.sleep(1)
        assert s.copies() == {3}
        assert s.times_sent() == pytest.approx(times, abs=0.05)


@pytest.mark.parametrize(("nodes", "seconds"), [(3, 2.5), (5, 2.5), (3, 15), (5, 10)])
@pytest.mark.full
async def test_slow_syncs_cause_no_resend(nodes, seconds):
    async with scene(nodes=nodes) as s:
        s.slow_syncs(seconds, s.cluster.nodes)
        await s.copy(2)
        assert s.times_sent() < 1.05


@pytest.mark.full
async def test_a_long_queue_at_slow_disks_fails_no_put():
    async with scene() as s:
        await s.copy(4)
        for disk in s.cluster.disks.values():
            disk.rate = SIZE / 3
        assert await s.copy(12) > 30
        assert s.times_sent() < 1.05


@pytest.mark.full
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("working", [0, 1])
@pytest.mark.parametrize("fault", ["hung disk", "silent"])
async def test_puts_and_barriers_fail_within_30_s_without_a_quorum(fault, working, nodes):
    async def fail(call):
        with pytest.raises(NoQuorum):
            await call()

    async with scene(nodes=nodes) as s:
        await s.put()
        for number in range(1 + working, 1 + nodes):
            s.break_node(number, fault)
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                for call in (s.put, s.put, s.put, s.client.sync, s.client.sync):
                    nursery.start_soon(fail, call)
        s.network.heal()
        for disk in s.cluster.disks.values():
            disk.resume()
        await s.client.sync()
        await trio.sleep(30)
        assert s.client.statistics()["in_flight"] == s.client.statistics()["unsynced"] == 0


@pytest.mark.full
@pytest.mark.parametrize(("nodes", "fault"), [(3, "silent"), (5, "silent"), (5, "hung disk")])
async def test_queued_puts_fail_together_although_a_minority_takes_their_bytes(nodes, fault):
    async def fail():
        with pytest.raises(NoQuorum):
            await s.put()

    async with scene(2_500_000, nodes=nodes) as s:
        await s.copy(2)
        for number in range(2, 1 + nodes):
            s.break_node(number, fault)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(24):
                nursery.start_soon(fail)
        for disk in s.cluster.disks.values():
            disk.resume()
    assert trio.current_time() - began < 30


@pytest.mark.full
async def test_queued_puts_fail_within_30_s_also_after_slow_transfers():
    async with scene() as s:
        assert await s.time_outage_after_slow_syncs(SIZE, working=0) < 30


@pytest.mark.full
async def test_a_barrier_does_not_wait_for_the_chunks_of_another():
    async with scene(30_000) as s, trio.open_nursery() as nursery:
        await s.put()
        for number in s.cluster.disks:
            s.cluster.crash(number)
        await s.cluster.start_all()
        nursery.start_soon(s.client.sync)  # It must send the large chunk again.
        await trio.sleep(1)
        with trio.fail_after(1):
            await s.put(100)
            await s.client.sync(s.ids[-1:])
        assert s.client.statistics()["unsynced"] == 1


@pytest.mark.full
async def test_a_chunk_that_no_barrier_names_is_not_kept_for_good():
    async with scene() as s:
        await s.cluster.nursery.start(s.client.run)
        await s.put(100)
        await trio.sleep(KEEP_TIME + 1)
        assert s.client.statistics()["unsynced_bytes"] == 0


@pytest.mark.full
async def test_chunks_that_no_barrier_names_stay_within_the_allowance():
    async with scene() as s:
        await s.cluster.nursery.start(s.client.run)
        s.client.allowance.limit = 25_000
        for _ in range(7):
            await s.put(10_000)
            assert s.client.unsynced_bytes <= 25_000
        assert s.client.unsynced_bytes
        s.client.shrink(5000)
        await trio.sleep(1)
        assert not s.client.unsynced_bytes


@pytest.mark.full
async def test_the_last_copy_completes_after_the_client_has_left():
    async with scene() as s:
        data = s.cluster.random.randbytes(SIZE)
        chunk_id, raw = encoded(data)
        s.network.add_link(SIZE / 5, ["n2"])
        assert (await s.call(2, chunk_rpc.PULL, await s.offer(chunk_id, raw))).run is None
        s.client.rpc.close()
        await trio.sleep(offers.LIFETIME + 2)
        assert s.cluster.nodes[2].store.has(chunk_id)
        assert s.cluster.nodes[1].relay.offers.bytes == 0


async def test_an_offer_waits_for_memory_and_a_late_taker_is_served_from_the_disk(monkeypatch):
    monkeypatch.setattr(offers, "MEMORY", 1)
    async with scene() as s:
        pull = await s.offer(*encoded(b"first"))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(s.offer, *encoded(b"second"))
            await trio.sleep(offers.SHORT_LIFETIME / 2)
            assert nursery.child_tasks
            await s.call(1, chunk_rpc.PULL, pull)
        assert s.cluster.nodes[1].relay.offers.bytes == offers.MIN_CHARGE
        assert (await s.call(2, chunk_rpc.PULL, pull)).run == s.cluster.nodes[2].run_id


async def test_the_offers_of_a_dead_client_stall_no_other(monkeypatch):
    monkeypatch.setattr(offers, "MEMORY", 1)
    async with scene() as s:
        await s.offer(*encoded(b"never pulled"))
        with trio.fail_after(2):
            await s.offer(*encoded(b"second"))


async def test_a_pull_receives_no_more_than_it_has_reserved():
    async with scene() as s:
        pull = await s.offer(*encoded(b"data"))
        await s.call(1, chunk_rpc.PULL, pull)
        with pytest.raises(NotFound):
            await s.call(2, chunk_rpc.PULL, pull._replace(size=pull.size - 1))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(12))
async def test_synced_chunks_survive_a_power_cut_after_two_faults_in_mid_relay(seed):
    async def disturb(number):
        await trio.sleep(random.uniform(0, 2.5))
        fault = random.choice(["hung disk", "full disk", "silent", "dead", "cut from peers"])
        s.break_node(number, fault)
        if fault == "dead" and random.random() < 0.7:
            await s.cluster.start(number)

    random = Random(seed)
    async with scene(3 * SIZE, nodes=5) as s:
        if seed % 2:
            s.client.encrypt(SEALER)
        for number in s.cluster.nodes:
            s.network.add_link(3 * SIZE, [f"n{number}"])
        async with trio.open_nursery() as nursery:
            for number in random.sample(range(1, 6), 2):
                nursery.start_soon(disturb, number)
            assert await s.copy(6) < 30
        for number in [*s.cluster.nodes]:
            s.cluster.crash(number)
            s.cluster.disks[number].resume()
        await s.cluster.start_all()
        assert min(s.copies()) >= 2


async def test_a_pull_has_the_checks_of_a_put():
    async with scene(nodes=4) as s:
        chunk_id, raw = encoded(b"data")
        pull = await s.offer(chunk_id, raw[:-1] + b"?")
        for number in (1, 2):
            with pytest.raises(Corrupt):
                await s.call(number, chunk_rpc.PULL, pull)
        with pytest.raises(NotFound):
            await s.call(2, chunk_rpc.PULL, pull._replace(source=99))
        with pytest.raises(InvalidArgument):
            await s.call(2, chunk_rpc.PULL, pull._replace(priority=0))
        old = s.cluster.map
        gone = max(replicas_of(old, chunk_id))
        s.cluster.map = old.successor(node for node in old.nodes if node.number != gone)
        with pytest.raises(StaleEpoch):
            await s.call(2, chunk_rpc.PULL, pull, epoch=old.epoch)
        for grants, method, request in (
            (Grants(b"reader"), chunk_rpc.OFFER, ChunkOfferRequest(chunk_id, 8, 3, b"")),
            (Grants(b"reader"), chunk_rpc.PULL, pull),
            (WRITER, chunk_rpc.PULL, pull._replace(reserve=50)),
            (WRITER, chunk_rpc.TAKE, ChunkTakeRequest(chunk_id, 7, SIZE)),
        ):
            s.client.rpc.grants = grants
            with pytest.raises(Forbidden):
                await s.call(1, method, request)
        assert not any(node.store.has(chunk_id) for node in s.cluster.nodes.values())


async def test_each_replica_reports_its_own_gc_cycle():
    async with scene() as s:
        await s.cluster.nodes[1].cycles.hear(5)
        prepared = await s.client.prepare(s.cluster.random.randbytes(SIZE))
        with pytest.raises(NoQuorum, match="is at GC cycle 0, not 5"):
            await s.client.put_prepared(prepared, least=gc_epoch_of(5))
        await s.cluster.nodes[2].cycles.hear(5)
        assert await s.client.put_prepared(prepared, least=gc_epoch_of(5)) == gc_epoch_of(5)


# Each of the following schedules shows that a rule holds, and that its mutant breaks it.
@with_mutant
async def test_every_replica_charges_the_user(mutant, monkeypatch):
    start = RelayHandlers._start

    def as_node(self, ctx, key):
        return start(self, replace(ctx, grants=None), key)

    if mutant:
        monkeypatch.setattr(RelayHandlers, "_start", as_node)
    async with scene() as s:
        s.client.rpc.grants = WRITER
        await s.copy(1)
        await trio.sleep(1)
        for node in s.cluster.nodes.values():
            _, charged = node.accounts.page_for_gc(0, 9)
            assert len(charged) == (0 if mutant else 1)


@with_mutant
async def test_a_report_of_progress_acknowledges_nothing(mutant, monkeypatch):
    def trusting(self, node, _relay, answer):
        if not isinstance(answer, DfsError):
            self._record_ack(node, 0, 0)

    if mutant:
        monkeypatch.setattr(ChunkPut, "_pull_answered", trusting)
    async with scene() as s:
        for name in ("n1", "n2", "n3"):
            s.network.add_link(SIZE, [name])
        await s.put(durable=True)
        for number in s.cluster.disks:
            s.cluster.crash(number)
        await s.cluster.start_all()
        assert (min(s.copies()) < 2) == mutant


@with_mutant
async def test_a_second_sync_proves_nothing_after_a_restart(mutant, monkeypatch):
    def trusting(self, node, _answer):
        self._record_ack(node, 0, 0)

    if mutant:
        monkeypatch.setattr(ChunkPut, "_sync_answered", trusting)
    async with scene() as s:
        await s.put()
        await trio.sleep(1)
        for number in s.cluster.disks:
            s.cluster.crash(number)
        await s.cluster.start_all()
        assert min(s.copies()) < 2
        s.slow_syncs(12, s.cluster.nodes)  # The barrier ends before it learns the new run IDs.
        await s.client.sync()
        assert (min(s.copies()) < 2) == mutant


@pytest.mark.full
async def test_the_attempts_of_one_call_share_the_wait_for_hung_disks():
    async with scene() as s:
        await s.cluster.nursery.start(s.client.run)
        for number in (2, 3):
            s.break_node(number, "hung disk")
        began = trio.current_time()
        with as_one_call():
            for _ in range(3):
                with pytest.raises(NoQuorum):
                    await s.put(1000, durable=True)
        for disk in s.cluster.disks.values():
            disk.resume()
        await s.put(1000, durable=True)
    assert trio.current_time() - began < 30


@pytest.mark.full
async def test_puts_fail_within_30_s_while_a_minority_fills_a_slow_link():
    async with scene() as s:
        assert await s.time_outage_on_slow_link(1 << 20) < 30


@pytest.mark.full
@with_mutant
async def test_a_long_put_goes_on_while_a_quorum_answers(mutant, monkeypatch):
    if mutant:
        monkeypatch.setattr(QuorumWatch, "_is_quorum", lambda *_: False)
    async with scene(8000, nodes=5) as s:
        await s.cluster.nursery.start(s.client.run)
        for number in (1, 2, 3):
            s.break_node(number, "dead")
        if mutant:
            with pytest.raises(NoQuorum):
                await s.put()
        else:
            assert await s.copy(1) > 30
