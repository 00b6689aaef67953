"""No command hides or removes a write that is only outside its replicas."""

import contextlib
from itertools import count
from random import Random

import pytest
import trio

from dfs.base.ids import USER_SPACE
from dfs.client.cluster import handover_wait
from dfs.client.keys.definitions import KeyspaceAdmin
from dfs.client.kv import partition_of_key
from dfs.client.membership import Membership
from dfs.cluster.changes.edits import Drain, NewNode, Remove, Replace, apply_edits
from dfs.cluster.changes.joint_quorum import Blockers
from dfs.cluster.keyspaces import Keyspace
from dfs.cluster.map import METADATA
from dfs.errors import AlreadyExists, Busy, ConfigError, DfsError, NoQuorum, StaleEpoch
from dfs.metadata.kv import versions
from dfs.metadata.kv.replica import HINT, LONE_MINT, row_of
from dfs.metadata.maps import departures, driver
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.steps import WriteLocal
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_seeded

VALUE = versions.put(versions.EMPTY, (), b"a" * 8, 1, b"value")


class DepartingNode:
    """`host` is no replica of `key`. The operator reaches all nodes."""

    def __init__(self, cluster):
        self.cluster, self.host = cluster, cluster.machines[4]
        self.operator = cluster.connect("operator")
        self.members = Membership(self.operator.cluster)
        keys = (b"app/%d" % number for number in count())
        replicas = cluster.newest.read_replicas
        self.key = next(k for k in keys if 4 not in replicas(METADATA, partition_of_key(k)))
        self.row = row_of(USER_SPACE, self.key)

    async def ask(self, method, *args):
        return (await self.operator.cluster.rpc.call(self.host.address, method, args, timeout=5))[0]

    async def store(self, ops):
        await self.host.node.sync.run(effect for effect in [WriteLocal(ops)])

    def cut(self):
        for other in self.cluster.hosts[:3]:
            for name in (self.host.name, "writer"):
                self.cluster.network.block(name, other.name)
                self.cluster.network.block(other.name, name)

    async def isolate(self):
        self.cut()
        await trio.sleep(15)

    async def write_alone(self):
        await self.isolate()
        await self.cluster.connect("writer").put(self.key, b"alone", level="one")

    async def takes(self):
        """Whether the host takes a lone write, and a hint."""
        now = self.host.node.sync.now()
        hinted = versions.put(versions.EMPTY, (), b"h" * 8, now, b"hinted")
        hint = HINT, self.row, versions.encode(hinted), 1, now
        replies = await self.host.node.kv.submit([(LONE_MINT, self.row, b"", b"late"), hint])
        return [not isinstance(reply, DfsError) for reply in replies]

    async def change(self, edit):
        await self.members.change(await self.members.newest(), [edit(self.host.name)])

    async def seal(self):
        """Do what a voter does before it proposes the host's removal, and return that map."""
        present = await self.members.newest()
        removing = apply_edits(present, [Remove(self.host.name)])
        check = self.cluster.hosts[0].node.life.maps.departures
        assert await check.obstacles(present, removing) == []
        return removing

    async def restart(self):
        self.host.crash()
        await self.host.start()
        await trio.sleep(3)

    async def settle(self, seconds=120):
        """Return whether the transition ends in time."""
        for _ in range(seconds):
            await trio.sleep(1)
            if self.cluster.newest.transition is None:
                return True
        return False

    def is_member(self):
        return any(node.number == 4 for node in self.cluster.newest.nodes)


async def fail(*_):
    await trio.lowlevel.checkpoint()
    raise Busy("not now")


def play(story, size=4):
    async def main():
        async with SimNetwork(Random(1), SimClock()) as network, trio.open_nursery() as nursery:
            cluster = KeyspaceCluster(1, network, nursery, size)
            await cluster.start()
            await trio.sleep(3)
            await story(DepartingNode(cluster))
            nursery.cancel_scope.cancel()

    run_seeded(main, seed=1)


def test_a_keyspace_is_not_created_over_a_copy_outside_the_replicas(monkeypatch):
    async def replicas_are_empty(_admin, _new):
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(KeyspaceAdmin, "_require_no_keys", replicas_are_empty)  # a costly scan

    async def story(nodes):
        admin = KeyspaceAdmin(nodes.operator.cluster, 1.0)
        await nodes.write_alone()
        hints, now = nodes.host.node.sync.hints, nodes.host.node.sync.now()
        for key, register in ((b"hinted/", VALUE), (b"deleted/1", (VALUE[0], ()))):
            await nodes.store(hints.retain(row_of(USER_SPACE, key), versions.encode(register), now))
        await nodes.store(doubtful.keep_ops(row_of(USER_SPACE, b"old/1"), VALUE[1], now))
        for prefix, error in ((b"app/", Busy), (b"hinted/", Busy), (b"old/", AlreadyExists)):
            with pytest.raises(error, match=f"node4 .* of the key b'{prefix.decode()}"):
                await admin.create(Keyspace(b"", 0, prefix, "siblings"))
        for prefix in (b"deleted/", b"apq/", nodes.key + b"/"):
            assert await nodes.ask("hints.find", prefix) == (b"", False)
        assert await nodes.ask("hints.find", nodes.key) == (nodes.key, False)

    play(story)


def test_a_node_without_partitions_is_removed_only_after_its_handover(monkeypatch):
    async def story(nodes):
        await nodes.change(Drain)
        assert await nodes.settle()
        await nodes.write_alone()
        with monkeypatch.context() as patch:
            patch.setattr(handover_wait, "PATIENCE", 2.0)
            with pytest.raises(ConfigError, match="only copy"):
                await nodes.change(Remove)
        nodes.cluster.network.heal()
        await nodes.change(Remove)
        nodes.host.crash()
        assert not nodes.is_member()
        assert (await nodes.operator.get(nodes.key, level="all")).values == (b"alone",)

    play(story)


def test_a_node_takes_no_write_between_the_check_and_its_removal():
    async def story(nodes):
        await nodes.change(Drain)
        assert await nodes.settle()
        removing = await nodes.seal()
        assert await nodes.takes() == [False, False]
        await nodes.restart()
        nodes.cut()
        await trio.sleep(departures.SEAL_PATIENCE + 1)
        assert await nodes.takes() == [False, False]
        await nodes.members.propose(removing, "")
        assert not nodes.is_member()
        assert nodes.host.node.kv.registers.map.epoch < nodes.cluster.newest.epoch
        assert await nodes.takes() == [False, False]

    play(story)


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_seal_of_an_interrupted_removal_ends_once_its_map_cannot_be_chosen(
    restarts, monkeypatch
):
    monkeypatch.setattr(departures, "SEAL_PATIENCE", 2.0)

    async def story(nodes):
        await nodes.change(Drain)
        assert await nodes.settle()
        removing = await nodes.seal()
        if restarts:
            await nodes.restart()
        await trio.sleep(4)
        assert await nodes.takes() == [True, True]
        with pytest.raises(StaleEpoch):
            await nodes.members.propose(removing, "")
        assert nodes.cluster.newest.epoch == removing.epoch

    play(story)


def test_no_proposal_or_amendment_drops_a_node_with_a_doubtful_value(monkeypatch):
    async def story(nodes):
        members, other = nodes.members, nodes.cluster.machines[5]
        await nodes.change(Drain)
        assert await nodes.settle()
        await nodes.store(doubtful.keep_ops(nodes.row, VALUE[1], 1))
        present = await members.newest()
        with pytest.raises(Busy, match="KV entries on node4"):  # as from a command of release 0.4
            await members.propose(apply_edits(present, [Remove(nodes.host.name)]), "")
        twin = NewNode(b"t" * 16, "twin", "zone", "", "twin", nodes.host.address, "")
        with pytest.raises(Busy, match="KV entries on node4"):
            await members.propose(apply_edits(present, [Replace(nodes.host.name, twin)]), "")
        assert nodes.host.node.kv.registers.sealed_epoch == 0
        with monkeypatch.context() as patch:
            patch.setattr(driver, "blockers_of", lambda *_: Blockers((), (), ("held",)))
            for out in ({other.number}, ()):
                marked = present.begin(present.nodes, out=(out, ()), bend=False)
                await members.propose(marked, "")
                if out:
                    await nodes.change(Remove)
                present = await members.newest()
            assert present.phase(METADATA) == 2
        assert not await nodes.settle(3)
        ((kept,),) = await nodes.ask("hints.doubtful", b"")
        await nodes.ask("hints.resolve", (kept["id"],), True)
        assert await nodes.settle()
        assert not nodes.is_member()
        assert (await nodes.operator.get(nodes.key, level="all")).values == (b"value",)

    play(story, size=5)


@pytest.mark.full
def test_a_refused_removal_of_two_nodes_seals_neither():
    async def story(nodes):
        members, other = nodes.members, nodes.cluster.machines[5]
        await members.change(await members.newest(), [Drain(nodes.host.name), Drain(other.name)])
        assert await nodes.settle()
        ops = doubtful.keep_ops(nodes.row, VALUE[1], 1)
        await other.node.sync.run(effect for effect in [WriteLocal(ops)])
        edits = [Remove(nodes.host.name), Remove(other.name)]
        with pytest.raises(ConfigError, match="dfs hints doubtful"):
            await members.change(await members.newest(), edits)
        assert await nodes.takes() == [True, True]

    play(story, size=5)


def test_a_leaving_node_that_has_missed_phase_1_pushes_before_it_is_dropped(monkeypatch):
    async def story(nodes):
        replicas = nodes.cluster.newest.read_replicas
        keys = (b"own/%d" % number for number in count())
        key = next(k for k in keys if 4 in replicas(METADATA, partition_of_key(k)))
        await nodes.host.node.kv.submit([(LONE_MINT, row_of(USER_SPACE, key), b"", b"alone")])
        nodes.host.crash()
        with monkeypatch.context() as patch:
            patch.setattr(driver, "blockers_of", lambda *_: Blockers((), (), ("held",)))
            await nodes.change(Remove)
            await nodes.members.propose((await nodes.members.newest()).advance(), "")
            patch.setattr(Synchroniser, "push", fail)
            await nodes.restart()
        assert not await nodes.settle(3)
        nodes.host.node.life.rebalance.push = nodes.host.node.sync.push
        assert await nodes.settle()
        nodes.host.crash()
        assert (await nodes.operator.get(key, level="all")).values == (b"alone",)

    play(story)


@pytest.mark.full
def test_a_node_that_only_the_operator_cannot_reach_is_not_taken_for_dead(monkeypatch):
    async def story(nodes):
        await nodes.change(Drain)
        assert await nodes.settle()
        nodes.cluster.network.block("operator", nodes.host.name)
        monkeypatch.setattr(handover_wait, "PATIENCE", 2.0)
        with pytest.raises(ConfigError, match="other nodes reach it"):
            await nodes.change(Remove)
        await nodes.isolate()
        await nodes.change(Remove)
        assert not nodes.is_member()

    play(story)


def test_a_leaving_node_takes_no_write_and_is_awaited_while_its_pushes_fail(monkeypatch):
    async def story(nodes):
        rebalance = nodes.host.node.life.rebalance

        with monkeypatch.context() as patch:
            patch.setattr(rebalance, "push", fail)
            await nodes.change(Remove)
            assert not await nodes.settle(4)
        assert await nodes.takes() == [False, False]
        assert await nodes.settle()

    play(story)


@pytest.mark.full
@pytest.mark.parametrize("answers", [True, False])
def test_a_running_node_is_not_removed_before_it_knows(answers, monkeypatch):
    async def story(nodes):
        life = nodes.host.node.life

        async def no_report():
            await trio.lowlevel.checkpoint()
            raise Busy("not now")

        with monkeypatch.context() as patch:
            patch.setattr(life.keeper, "offer", lambda _new: False)
            if not answers:
                patch.setattr(life.driver, "_report", no_report)
            await nodes.change(Remove)
            assert not await nodes.settle(5)
            assert await nodes.takes() == [True, True]
        assert await nodes.settle()
        found = await nodes.operator.get(nodes.key, level="all")
        assert set(found.values) == {b"late", b"hinted"}

    play(story)


@pytest.mark.full
def test_a_lone_write_in_a_partition_that_was_already_pushed_is_awaited(monkeypatch):
    async def story(nodes):
        replicas = nodes.cluster.newest.read_replicas
        keys = (b"own/%d" % number for number in count())
        key = next(k for k in keys if 4 in replicas(METADATA, partition_of_key(k)))
        with monkeypatch.context() as patch:
            patch.setattr(driver, "blockers_of", lambda *_: Blockers((), (), ("held",)))
            await nodes.change(Drain)
            await trio.sleep(4)
            assert nodes.host.node.life.rebalance.pushed
            await nodes.host.node.kv.submit([(LONE_MINT, row_of(USER_SPACE, key), b"", b"alone")])
            await nodes.change(Remove)
        life = nodes.cluster.hosts[0].node.life
        while nodes.is_member():
            await life.keeper.wait_for(life.keeper().epoch + 1)
        nodes.host.crash()
        assert (await nodes.operator.get(key, level="all")).values == (b"alone",)

    play(story)


@pytest.mark.parametrize("has_partitions", [True, False])
def test_a_node_with_a_doubtful_value_is_not_removed(has_partitions):
    async def story(nodes):
        await nodes.store(doubtful.keep_ops(nodes.row, VALUE[1], 1))
        if not has_partitions:
            await nodes.change(Drain)
            assert await nodes.settle()
        refusal = pytest.raises(ConfigError, match="dfs hints doubtful")
        with contextlib.nullcontext() if has_partitions else refusal:
            await nodes.change(Remove)
        if has_partitions:
            assert not await nodes.settle(4)
            (waiting,) = {host.node.life.driver.waiting for host in nodes.cluster.hosts} - {()}
            assert [reason[:19] for reason in waiting] == ["KV entries on node4"]
        assert nodes.is_member()
        ((kept,),) = await nodes.ask("hints.doubtful", b"")
        await nodes.ask("hints.resolve", (kept["id"],), True)
        if not has_partitions:
            await nodes.change(Remove)
        assert await nodes.settle()
        assert not nodes.is_member()
        assert (await nodes.operator.get(nodes.key, level="all")).values == (b"value",)

    play(story)


@pytest.mark.parametrize("returns", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_removal_outlasts_the_restart_of_the_node_that_it_waits_for(returns):
    async def story(nodes):
        await nodes.store(doubtful.keep_ops(nodes.row, VALUE[1], 1))
        await nodes.change(Remove)
        assert not await nodes.settle(15)
        nodes.host.crash()
        assert not await nodes.settle(10)
        if returns:
            await nodes.host.start()
            await trio.sleep(3)
            ((kept,),) = await nodes.ask("hints.doubtful", b"")
            await nodes.ask("hints.resolve", (kept["id"],), True)
        assert await nodes.settle()
        found = await nodes.operator.get(nodes.key, level="all")
        assert found.values == ((b"value",) if returns else ())

    play(story)


@pytest.mark.parametrize("returns", [True, pytest.param(False, marks=pytest.mark.full)])
def test_a_removal_still_waits_for_its_node_after_a_restart_of_the_voters(returns):
    async def story(nodes):
        await nodes.store(doubtful.keep_ops(nodes.row, VALUE[1], 1))
        await nodes.change(Remove)
        assert not await nodes.settle(25)
        for host in nodes.cluster.hosts:
            host.crash()
        async with trio.open_nursery() as nursery:
            for host in nodes.cluster.hosts[:3]:
                nursery.start_soon(host.start)
        assert not await nodes.settle(20)
        if returns:
            await nodes.host.start()
            await trio.sleep(3)
            ((kept,),) = await nodes.ask("hints.doubtful", b"")
            await nodes.ask("hints.resolve", (kept["id"],), True)
        assert await nodes.settle()
        found = await nodes.operator.get(nodes.key, level="all")
        assert found.values == ((b"value",) if returns else ())

    play(story)


@pytest.mark.parametrize("value", [None, pytest.param(b"new", marks=pytest.mark.full)])
def test_a_leaving_node_does_not_acknowledge_a_resent_write_that_only_it_has(value, monkeypatch):
    async def story(nodes):
        replicas = nodes.cluster.newest.read_replicas
        keys = (b"own/%d" % number for number in count())
        key = next(k for k in keys if 4 in replicas(METADATA, partition_of_key(k)))
        await nodes.operator.put(key, b"old", level="all")
        options = {"level": "one", "request": b"r" * 16}
        expected = (b"old",)
        with monkeypatch.context() as patch:
            patch.setattr(driver, "blockers_of", lambda *_: Blockers((), (), ("held",)))
            await nodes.change(Remove)
            await trio.sleep(4)
            nodes.cut()
            with pytest.raises(NoQuorum):
                await nodes.ask("kv.put", USER_SPACE, key, value, None, options)
            await trio.sleep(45)
            assert not any(map(nodes.host.node.kv.core.is_up, (1, 2, 3)))
            with contextlib.suppress(NoQuorum):
                await nodes.ask("kv.put", USER_SPACE, key, value, None, {**options, "resent": True})
                expected = () if value is None else (value,)
        assert await nodes.settle()
        nodes.host.crash()
        found = await nodes.operator.get(key, level="all")
        assert found.values in (expected, () if value is None else (value,))

    play(story)
