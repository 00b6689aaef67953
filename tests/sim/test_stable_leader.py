"""A leader that a majority can reach keeps leading, and an impaired one steps down.

`replicas_of(c)` lists the volume's replicas, of which the first leads at the start.
"""

import contextlib
import itertools
from math import inf
from random import Random
from unittest import mock

import pytest
import trio

from dfs.cluster.map import METADATA, ReplicationParams
from dfs.env import Priority, RequestContext
from dfs.errors import Busy, DeadlineExceeded, NoQuorum, NotHome
from dfs.metadata.leader.dispatch.fitness import PROBATION, TICKS
from dfs.metadata.leader.dispatch.forwarding import RequestForwarder
from dfs.metadata.leader.dispatch.leader_route import RECHECK
from dfs.metadata.leader.dispatch.prevote import LeaderPreVote
from dfs.metadata.leader.locking.lock_history import LockHistory
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.service import VolumeService
from dfs.testing.simulator.seeded import run_seeded
from dfs.wire.methods.volume_rpc import USAGES, UsageOutcome
from tests.sim.client_scene import play
from tests.sim.lease_stories import mkdir
from tests.support.plugins.pinned import expect_violation
from tests.support.protocol import vol
from tests.support.protocol.changes import put, txn
from tests.unit.metadata.leader.routed_cluster import cluster, opened, replicas_of

FIVE_REPLICAS = {"nodes": 5, "params": ReplicationParams(n=5, w=3, r=3, pw=3)}


def cut(c, one, other):
    c.network.partition([[c.nodes[one].name], [c.nodes[other].name]])


def take_overs(c):
    return sum(n.node.homes.statistics()["take_overs"] for n in c.nodes.values() if n.up)


async def served_by(session, node, request=None, *, within=4):
    """Repeat a request at one replica until it succeeds, and return the leader."""
    with trio.move_on_after(within):
        while True:
            with contextlib.suppress(Busy, DeadlineExceeded, NoQuorum, NotHome):
                return (await session.client.send_to(node, request or vol.sync(), timeout=3)).leader
            await trio.sleep(0.05)
    raise AssertionError(f"node {node} has not served its client")


# ------------------------------------------------------------------------------------- cut links


def choose_cuts(random, replicas):
    """Links without which the leader has a majority, and each replica reaches a part of it."""
    leader, *others = replicas
    links = [set(pair) for pair in itertools.combinations(replicas, 2)]
    while True:
        cuts = random.sample(links, random.randint(1, len(replicas) - 1))
        near = [node for node in others if {leader, node} not in cuts]
        far = [node for node in others if node not in near]
        connected = all(any({node, relay} not in cuts for relay in near) for node in far)
        if far and connected and len(near) >= len(replicas) // 2:
            return cuts


async def write_across_cuts(seed):
    """Each replica has a client that reaches no other node. Links fail one way or both ways."""
    random = Random(seed)

    async def write(session, node):
        for _ in range(10):
            session.no += 1
            request = vol.commit(session.sid, txn(put(5)), no=session.no, base=session.seq)
            await served_by(session, node, request)
            await trio.sleep(random.uniform(0, 2))

    async with cluster(seed=seed, **(FIVE_REPLICAS if seed % 2 else {})) as c:
        sessions = {node: await opened(c, f"c{node}") for node in replicas_of(c)}
        for _ in range(3):
            c.network.heal()
            for link in choose_cuts(random, replicas_of(c)):
                ways = list(itertools.permutations(sorted(link)))
                for source, target in random.sample(ways, random.randint(1, 2)):
                    c.network.block(c.nodes[source].name, c.nodes[target].name)
            async with trio.open_nursery() as nursery:
                for node, session in sessions.items():
                    nursery.start_soon(write, session, node)
            assert take_overs(c) == 1, "the leader has changed"


async def return_from_isolation(seed):
    async with cluster(seed=seed) as c:
        session = await opened(c)
        leader, other, third = replicas_of(c)
        c.nodes[leader].crash()
        assert await served_by(session, other) == other
        cut(c, leader, other)
        cut(c, leader, third)
        await c.nodes[leader].start()
        for _ in range(5):
            with pytest.raises((Busy, NoQuorum)):
                await session.client.send_to(leader, vol.sync())
        c.network.heal()
        for node in (other, third, leader):
            assert await served_by(session, node) == other, "the leader has changed"


async def lose_requests_on_a_detour(seed):
    """The votes of a cut-off replica's only peer arrive, but its requests to that peer time out."""
    forward = RequestForwarder.forward

    async def lossy(forwarder, target, *arguments):
        if target == third:
            await trio.sleep(1)
            raise DeadlineExceeded("lost")
        return await forward(forwarder, target, *arguments)

    async with cluster(seed=seed) as c:
        session = await opened(c)
        leader, other, third = replicas_of(c)
        cut(c, leader, other)
        with mock.patch.object(RequestForwarder, "forward", lossy), trio.move_on_after(10):
            await served_by(session, other, within=20)
        assert await served_by(session, other) == leader, "the leader has changed"


@pytest.mark.full
@pytest.mark.parametrize("seed", range(6))
def test_cut_links_change_no_leader_and_all_replicas_serve(seed):
    run_seeded(write_across_cuts, seed, seed=seed)


async def test_a_replica_that_was_isolated_deposes_no_leader():
    await return_from_isolation(1)


async def test_a_cut_off_replica_deposes_no_leader_when_its_detour_fails():
    await lose_requests_on_a_detour(1)


async def test_a_replica_that_has_never_heard_of_the_leader_does_not_depose_it():
    async with cluster() as c:
        leader, other, _ = replicas_of(c)
        cut(c, leader, other)
        session = await opened(c)
        assert await served_by(session, other) == leader


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("rule", "result", "story"),
    [
        ("rule_detour", None, write_across_cuts),
        ("rule_majority", True, return_from_isolation),
        ("rule_overrule", True, lose_requests_on_a_detour),
    ],
)
def test_the_leader_changes_without_a_rule_of_the_pre_vote(rule, result, story):
    with mock.patch.object(LeaderPreVote, rule, return_value=result):
        expect_violation(lambda n: run_seeded(story, n, seed=n), 0, "the leader has changed")


async def test_a_cut_off_replica_takes_a_detour_until_its_link_heals():
    async with cluster() as c:
        session = await opened(c)
        leader, other, third = replicas_of(c)
        cut(c, leader, other)
        assert await served_by(session, other, within=2) == leader
        with pytest.raises(Busy, match="cannot reach the leader"):
            await session.client.send_to(other, vol.lead(), timeout=3)
        for _ in range(3):
            await trio.sleep(RECHECK)
            assert await served_by(session, other, within=0.1) == leader
        c.network.heal()
        await trio.sleep(RECHECK + 1)
        await served_by(session, other)
        await trio.sleep(0.1)
        before = c.nodes[third].node.homes.forwarded
        assert await served_by(session, other) == leader
        assert c.nodes[third].node.homes.forwarded == before


async def test_a_leader_that_hangs_during_a_detour_is_replaced():
    async with cluster() as c:
        session = await opened(c)
        leader, other, _ = replicas_of(c)
        cut(c, leader, other)
        await served_by(session, other)
        c.network.isolate(c.nodes[leader].name)
        assert await served_by(session, other, within=2) != leader


@pytest.mark.full
async def test_a_leader_that_reaches_only_a_minority_is_replaced():
    async with cluster(**FIVE_REPLICAS) as c:
        session = await opened(c)
        leader, hub, *others = replicas_of(c)
        for one, other in itertools.combinations([leader, *others], 2):
            cut(c, one, other)
        for node in (*others, leader):
            assert await served_by(session, node, within=10) == hub


@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_leader_that_passes_the_check_but_serves_nothing_is_replaced(monkeypatch, is_cut):
    sync = VolumeService.sync

    async def stuck(service):
        if service.replica.number == leader:
            await trio.sleep_forever()
        return await sync(service)

    async with cluster() as c:
        session = await opened(c)
        leader, other, _ = replicas_of(c)
        monkeypatch.setattr(VolumeService, "sync", stuck)
        if is_cut:
            cut(c, leader, other)
        assert await served_by(session, other, within=12 if is_cut else 8) != leader


async def test_a_query_for_usages_waits_for_slow_votes():
    async def heal_later():
        await trio.sleep(4)
        c.network.heal()

    async with cluster() as c, trio.open_nursery() as nursery:
        await opened(c)
        leader, other, third = replicas_of(c)
        c.nodes[leader].crash()
        cut(c, leader, other)
        cut(c, leader, third)
        await c.nodes[leader].start()
        nursery.start_soon(heal_later)
        ctx = RequestContext("client", 0, inf, Priority.NORMAL)
        request = USAGES.request.decode(((vol.VOLUME,),))
        reply = await c.nodes[leader].node.homes.ask(ctx, USAGES, request)
        assert [UsageOutcome(*outcome).error for outcome in reply.volumes] == [None]


async def test_replicas_of_an_older_release_do_not_block_a_failover(monkeypatch):
    monkeypatch.setattr(LeaderPreVote, "handlers", lambda _: {})
    async with cluster() as c:
        session = await opened(c)
        leader, other, _ = replicas_of(c)
        c.nodes[leader].crash()
        assert await served_by(session, other, within=0.6) == other


@pytest.mark.full
@pytest.mark.parametrize("reaches_third", [True, False])
def test_a_mount_that_is_cut_off_from_the_leader_waits_only_once(reaches_third):
    async def story(scene):
        async def write(rounds):
            longest = 0.0
            for fs in mounts * rounds:
                began = trio.current_time()
                await mkdir(fs, b"%d" % next(names))
                await fs.session.commit_pending()
                longest = max(longest, trio.current_time() - began)
                await trio.sleep(0.3)
            return longest

        def forwarded():
            return sum(node.homes.forwarded for node in scene.world.nodes(METADATA))

        names = itertools.count()
        mounts = [await scene.mount("near"), await scene.mount("far")]
        await write(2)
        leader = scene.leader()
        other, third = (machine for machine in scene.world.machines if machine is not leader)
        scene.world.network.partition([[*leader.names(), "near"], [*other.names(), "far"]])
        if not reaches_third:
            scene.world.network.partition([third.names(), ["far"]])
        assert await write(10) < 10
        assert await write(30) < 0.6
        assert scene.leader() is leader
        scene.world.network.heal()
        await write(12)
        before = forwarded()
        await write(10)
        assert forwarded() - before < 5  # Only the nodes' own requests remain.

    play(story)


# ------------------------------------------------------------------------------ impaired leaders


async def fail_disk(node):
    node.health.disk_fault = "the disk hangs"


async def starve(node):
    for _ in range(TICKS):
        await trio.sleep(0.01)
        node.homes.fitness.note_tick(late=0.5, cpu_seconds=0.0)


@pytest.mark.parametrize("impair", [fail_disk, starve])
async def test_an_impaired_leader_steps_down_and_refuses_to_return(impair):
    async with cluster() as c:
        session = await opened(c)
        leader, other, third = replicas_of(c)
        await impair(c.nodes[leader].node)
        await trio.sleep(1.1)
        assert await served_by(session, leader, within=0.1) == other
        with pytest.raises(Busy, match="will not lead"):
            await session.client.send_to(leader, vol.lead())
        c.nodes[other].crash()
        # A starved leader is better than a longer failover.
        assert await served_by(session, leader) == (third if impair is fail_disk else leader)


async def test_a_volume_has_a_stable_leader_although_all_replicas_are_starved():
    async with cluster() as c:
        session = await opened(c)
        leader, other, _ = replicas_of(c)
        for node in reversed(replicas_of(c)):
            await starve(c.nodes[node].node)
        await trio.sleep(10)
        await starve(c.nodes[leader].node)  # Its probation is the last to end.
        await trio.sleep(PROBATION)
        assert take_overs(c) == 1
        c.nodes[leader].crash()
        assert await served_by(session, other) != leader


@pytest.mark.full
async def test_a_volume_moves_ever_more_rarely_if_each_leader_starves():
    async with cluster() as c:
        await opened(c)
        with trio.move_on_after(7 * PROBATION):
            while True:
                for leader in c.owners(vol.VOLUME):
                    await starve(c.nodes[leader].node)
                await trio.sleep(5)
        assert 3 < take_overs(c) <= 10


async def test_an_impaired_leader_does_not_wait_for_an_absent_client(monkeypatch):
    monkeypatch.setattr(LockHistory, "is_awaiting", True)
    async with cluster() as c:
        session = await opened(c)
        leader, other, _ = replicas_of(c)
        with pytest.raises(Busy, match="waits for a client"):
            await session.client.send_to(other, vol.lead())
        await starve(c.nodes[leader].node)
        await trio.sleep(1.1)
        assert await served_by(session, leader) == other


async def test_a_slow_successor_gets_no_competitor(monkeypatch):
    take_over = VolumeReplica._take_over

    async def slow(*arguments):
        await trio.sleep(3)
        await take_over(*arguments)

    async with cluster() as c:
        await opened(c)
        monkeypatch.setattr(VolumeReplica, "_take_over", slow)
        await fail_disk(c.nodes[replicas_of(c)[0]].node)
        await trio.sleep(10)
        assert take_overs(c) == 2
