"""A metadata node's part in the gossip: real `GossipDriver` in the simulator's network.

A node's `keeper` holds its cluster map, and calling it returns that map. The *boot* number grows
with each start of a node. `Member.returned` collects the nodes that came back, and `Member.usurped`
the messages that another process runs as this node. The map's chunkservers never run in `running`.
"""

import contextlib
import random
from types import SimpleNamespace

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.cli.common.invocation import explain
from dfs.cluster.map import CHUNK, METADATA
from dfs.daemon.gossip_driver import AnnouncedLoad, DuplicateNodeError, GossipDriver
from dfs.errors import ConfigError
from dfs.metadata.presence import MetadataPresence
from dfs.rpc.mapkeeper import CATCH_UP, MapKeeper
from dfs.testing.clusters.changing_cluster import MapCluster, first_map
from dfs.testing.simulator.network import SimNetwork
from tests.support.waiting import wait_until_async

pytestmark = pytest.mark.full

DEAD = 60.0  # virtual seconds in which a member that is gone is surely found dead


class Member:
    """One metadata node, as far as the gossip is concerned: an endpoint, a keeper, a presence."""

    def __init__(self, world, number, boot=1, initial=None):
        self.world = world
        self.number = number
        self.endpoint = world.network.endpoint(f"n{number}")
        rand = random.Random(number * 100 + boot)
        clock = SystemClock()
        self.free = 500
        disk = SimpleNamespace(usage=lambda: (1000, self.free))
        env = SimpleNamespace(clock=clock, rpc=self.endpoint, random=rand, disk=disk)
        self.address = world.map.address(METADATA, number)
        self.keeper = MapKeeper(
            initial or world.map, rpc=self.endpoint, clock=clock, random=rand, own=self.address
        )
        self.returned = []
        self.usurped = []
        self.fetched = 0
        self.error = None
        self.scope = trio.CancelScope()
        self.presence = MetadataPresence(
            env, number, self.keeper, boot=boot, load=lambda: 0.5,
            returned=self.returned.append, usurped=self.usurped.append,
        )  # fmt: skip

    async def start(self):
        await self.world.nursery.start(self._run)

    async def _run(self, *, task_status):
        def map_get(_context, _args, _data):
            self.fetched += 1
            return (self.keeper().encode(),), b""

        handlers = {**self.presence.gossip.handlers(), "map.get": map_get}
        with self.scope:
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._serve, handlers, task_status.started)
                    await self.presence.run()
            except* DuplicateNodeError as group:
                self.error = group

    async def _serve(self, handlers, started):
        await self.endpoint.serve(self.address, handlers, started=started)

    def crash(self):
        self.endpoint.close()
        self.scope.cancel()


@contextlib.asynccontextmanager
async def running(count=3):
    """`count` members that have spoken to each other."""
    async with (
        SimNetwork(random.Random(3), SystemClock()) as network,
        trio.open_nursery() as nursery,
    ):
        world = SimpleNamespace(network=network, nursery=nursery, map=first_map(count))
        world.members = {n: Member(world, n) for n in range(1, count + 1)}
        for member in world.members.values():
            await member.start()
        await trio.sleep(3)
        yield world
        nursery.cancel_scope.cancel()


def chunks_of(world):
    return [n.number for n in world.map.nodes if n.chunk_addr]


# -------------------------------------------------------------------------------------- liveness


async def test_node_liveness_follows_the_gossip():
    async with running() as world:
        watcher = world.members[1].presence
        assert [watcher.is_up(n) for n in (1, 2, 3)] == [True, True, True]
        assert not watcher.is_up(9), "nobody knows of it"
        world.members[3].crash()
        assert watcher.is_up(3), "it is not known yet"
        await wait_until_async(lambda: watcher.gossip.status(3, METADATA) == "suspect", 30)
        assert not watcher.is_up(3), "others answer sooner"
        await wait_until_async(lambda: watcher.gossip.status(3, METADATA) == "dead", DEAD)
        assert not watcher.is_up(3)
        assert watcher.is_up(2)
        world.members[2].presence.gossip.leave()
        await wait_until_async(lambda: not watcher.is_up(2), 1)


async def test_a_node_is_always_up_for_itself():
    async with running() as world:
        alone = world.members[2]
        world.network.isolate("n2")
        await wait_until_async(
            lambda: not (alone.presence.is_up(1) or alone.presence.is_up(3)), 2 * DEAD
        )
        assert alone.presence.is_up(2)


async def test_a_chunkserver_does_not_affect_the_liveness_of_its_metadata_node():
    async with running() as world:
        watcher = world.members[1].presence
        await trio.sleep(DEAD)  # none of them runs
        for number in chunks_of(world):
            assert watcher.gossip.status(number, CHUNK) == "dead"
            assert not watcher.is_up(number)
        assert watcher.is_up(2)


async def test_disk_usage_and_load_are_announced():
    async with running() as world:
        world.members[2].free = 123
        await trio.sleep(30)
        seen = {m.number: m for m in world.members[1].presence.gossip.members()}
        vitals = seen[2].vitals
        assert (vitals.total, vitals.free, vitals.load) == (1000, 123, 0.5)
        assert (vitals.epoch, vitals.digest) == (1, world.map.digest)


# --------------------------------------------------------------------------------------- returns


async def test_the_return_of_a_dead_node_is_reported():
    async with running() as world:
        watcher = world.members[1]
        watcher.returned.clear()
        world.members[3].crash()
        await wait_until_async(lambda: watcher.presence.gossip.status(3, METADATA) == "dead", DEAD)
        assert watcher.returned == [], "going is no return"
        again = world.members[3] = Member(world, 3, boot=2)
        await again.start()
        await wait_until_async(lambda: watcher.presence.is_up(3), 10)
        assert watcher.returned == [3]
        assert world.members[2].returned[-1] == 3
        assert 3 not in again.returned, "not of itself"


async def test_an_undetected_restart_is_reported():
    """Even a node that was down only briefly has missed messages."""
    async with running() as world:
        watcher = world.members[1]
        watcher.returned.clear()
        statuses = []
        watcher.presence.gossip.subscribe(lambda m, old, new: statuses.append((m.number, old, new)))
        world.members[3].crash()
        again = world.members[3] = Member(world, 3, boot=2)
        await again.start()
        await wait_until_async(lambda: watcher.returned, 3)
        assert statuses == [(3, "alive", "alive")]
        assert watcher.returned == [3]
        assert watcher.presence.is_up(3)


async def test_a_partition_that_heals_is_a_return():
    async with running() as world:
        watcher = world.members[1]
        world.network.isolate("n3")
        await wait_until_async(lambda: watcher.presence.gossip.status(3, METADATA) == "dead", DEAD)
        other = world.members[3].presence
        await wait_until_async(lambda: not (other.is_up(1) or other.is_up(2)), 2 * DEAD)
        watcher.returned.clear()
        world.members[3].returned.clear()
        world.network.heal()
        await wait_until_async(lambda: 3 in watcher.returned, DEAD)
        await wait_until_async(lambda: {1, 2} <= set(world.members[3].returned), DEAD)


async def test_a_returning_chunkserver_is_not_reported_as_a_metadata_node():
    async with running() as world:
        watcher = world.members[1]
        watcher.returned.clear()
        number = chunks_of(world)[0]
        (snapshot,) = [m for m in watcher.presence.gossip.members() if m.number == number]
        watcher.presence._status(snapshot, "dead", "alive")
        assert watcher.returned == []
        node = next(m for m in watcher.presence.gossip.members() if m.number == 2)
        watcher.presence._status(node, "dead", "alive")
        assert watcher.returned == [2]


# ------------------------------------------------------------------------------------------ maps


async def test_a_newer_map_is_fetched_from_the_node_that_announces_it():
    async with running() as world:
        newer = world.map.successor(world.map.nodes)
        switched = {n: [] for n in (2, 3)}
        for n, seen in switched.items():
            world.members[n].keeper.subscribe(lambda old, new, seen=seen: seen.append(new.epoch))
        fetched = {n: m.fetched for n, m in world.members.items()}
        world.members[1].keeper.offer(newer)
        vitals = world.members[1].presence.gossip.core.vitals
        assert vitals.epoch == 2, "it tells of the map from now on, not from the next tick on"
        spent = await wait_until_async(lambda: all(switched.values()), 5)
        assert spent < 1.5
        assert switched == {2: [2], 3: [2]}
        assert world.members[1].fetched > fetched[1]
        for member in world.members.values():
            assert member.keeper() == newer
            assert member.presence.last_error == ""
        before = {n: m.fetched for n, m in world.members.items()}
        await trio.sleep(20)
        assert {n: m.fetched for n, m in world.members.items()} == before, "news only once"


async def test_a_map_that_cannot_be_fetched_is_asked_for_again():
    async with running() as world:
        newer = world.map.successor(world.map.nodes)
        source, behind = world.members[1], world.members[2]
        world.members[3].crash()

        def refuse(_encoded):
            raise ConfigError("the disk refuses the map")

        behind.keeper._save = refuse
        source.keeper.offer(newer)
        await wait_until_async(lambda: behind.presence.last_error, CATCH_UP + 3)
        assert "cannot fetch epoch 2" in behind.presence.last_error
        assert behind.keeper().epoch == 1
        assert behind.error is None, "it goes on"
        behind.keeper._save = None
        await wait_until_async(lambda: behind.keeper().epoch == 2, 10)


async def test_another_map_of_the_same_epoch_stops_writes():
    async with running() as world:
        one = world.map.successor(world.map.nodes)
        other = world.map.successor(world.map.nodes, voters=(1, 2))
        world.network.isolate("n2")
        world.members[1].keeper.offer(one)
        world.members[2].keeper.offer(other)
        assert not world.members[2].keeper.forked
        world.network.heal()
        await wait_until_async(lambda: world.members[2].keeper.forked, DEAD)
        assert "two different cluster maps of epoch 2 exist" in world.members[2].keeper.alarm
        assert world.members[2].keeper() == other, "neither is taken for the other"
        assert world.members[1].keeper() == one


@pytest.mark.parametrize("fault", ["stopped", "refused"])
async def test_the_map_is_polled_only_while_gossip_fails(fault):
    async with running() as world:
        poller, *others = world.members.values()
        await trio.sleep(DEAD)
        world.nursery.start_soon(poller.keeper.poll)
        await trio.sleep(60)
        assert not any(member.fetched for member in others)
        newer = world.map.successor(world.map.nodes)
        for member in [poller] if fault == "stopped" else others:
            member.presence.gossip.core.stopped = "for the test"
        for member in others:
            member.keeper.offer(newer)
        await wait_until_async(lambda: poller.keeper() == newer, 60)


async def test_presence_unsubscribes_from_the_map_keeper_when_it_ends():
    async with running() as world:
        member = world.members[2]
        assert member.keeper._subscribers
        member.scope.cancel()
        await trio.sleep(0.1)
        assert member.keeper._subscribers == []
        assert not world.members[1].presence.is_up(2), "it said good-bye"


# ------------------------------------------------------------------------------------- usurpers


@contextlib.asynccontextmanager
async def twin_of(network, cluster_map, number, boot):
    """Another process with the identity of a node, at another address, for the block."""
    endpoint = network.endpoint("twin")
    env = SimpleNamespace(clock=SystemClock(), rpc=endpoint, random=random.Random(8))
    gossip = GossipDriver(
        env, number, METADATA, lambda: cluster_map, boot=boot, info=lambda: AnnouncedLoad(1, 1, 0.0),
        address="tcp://elsewhere:1",
    )  # fmt: skip

    async def serve(*, task_status):
        await endpoint.serve("tcp://elsewhere:1", gossip.handlers(), started=task_status.started)

    async with trio.open_nursery() as nursery:
        await nursery.start(serve)
        await nursery.start(gossip.run)
        yield gossip
        nursery.cancel_scope.cancel()


async def test_a_later_boot_of_the_node_stops_this_process():
    async with running() as world:
        first = world.members[3]
        async with twin_of(world.network, world.map, 3, boot=2):
            await wait_until_async(lambda: first.error is not None, 10)
            (text,) = first.usurped
            assert text.startswith(
                "another process runs as metadata 3: at tcp://elsewhere:1, boot 2; "
                f"this one is at {first.address}, boot 1. Stop one of them"
            )
            assert explain(first.error) == [text]
            assert first.keeper._subscribers == []
            await trio.sleep(5)
            assert world.members[1].presence.is_up(3), "as the later one"


async def test_a_process_with_an_earlier_boot_number_stops_itself():
    async with running() as world:
        first = world.members[3]
        first.crash()
        second = Member(world, 3, boot=5)
        await second.start()
        await wait_until_async(lambda: world.members[1].returned[-1:] == [3], 5)
        words = []
        try:
            async with twin_of(world.network, world.map, 3, boot=4):
                await trio.sleep(DEAD)
        except* DuplicateNodeError as group:
            words = explain(group)
        assert len(words) == 1
        assert f"at {second.address}, boot 5; this one is at tcp://elsewhere:1, boot 4" in words[0]
        assert second.error is None


async def test_a_superseded_node_stops_with_an_explanation():
    async with SimNetwork(random.Random(1), SystemClock()) as network, trio.open_nursery() as n:
        cluster = MapCluster(1, network, n, nodes=3)
        await cluster.start()
        machine = cluster.machines[3]
        await wait_until_async(
            lambda: all(m.node.boot.admitted.is_set() for m in cluster.live()), 30
        )
        presence = machine.node.presence
        await wait_until_async(lambda: presence.is_up(1) and cluster.machines[1].node.is_up(3), 10)
        boot = machine.node.boot.boot
        async with twin_of(network, cluster.newest, 3, boot=boot + 1):
            await wait_until_async(lambda: not machine.up, 30)
            (line,) = explain(machine.error)
            assert f"at tcp://elsewhere:1, boot {boot + 1}; this one is at" in line
            assert machine.error.subgroup(ConfigError) is not None
            assert cluster.machines[1].up
        n.cancel_scope.cancel()
