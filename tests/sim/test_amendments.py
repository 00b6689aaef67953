"""Amended and cancelled membership changes lose nothing.

`JournalMoves._look` starts the moves of journals in the background. Two tests disable it, so that
it cannot move a wrongly placed journal back before they check its members.
"""

from contextlib import asynccontextmanager, suppress
from copy import copy
from dataclasses import replace
from random import Random

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.cluster.changes.cancellation import cancelled
from dfs.cluster.changes.edits import Undrain, apply_edits
from dfs.cluster.changes.joint_quorum import TransitionRules
from dfs.cluster.map import ClusterMap
from dfs.errors import NotHome
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.maps.journalmoves import JournalMoves
from dfs.testing.clusters.changing_cluster import CLUSTER_ID, MapCluster, first_map, member
from dfs.testing.maps import scenario_amendments
from dfs.testing.simulator.network import SimNetwork
from tests.support.plugins.pinned import expect_violation

VOLUME = b"an idle volume.."
# For each mutant: the seed to try first, and a part of the violation's text.
PINS = {
    "no_hand_over": (1, "a synced chunk is lost"),
    "journals_left": (0, "are not at most of"),
    "unfilled_source": (2, "node4 has not reported"),
    "dead_source": (3, "has not received all chunks"),
}


@pytest.mark.full
@pytest.mark.parametrize("seed", [0])
def test_invariants_hold_under_faults(seed):
    assert scenario_amendments.run(seed) == []


@pytest.mark.mutant
@pytest.mark.slow
@pytest.mark.parametrize("mutant", scenario_amendments.MUTANTS)
def test_a_mutant_causes_its_violation(mutant):
    expect_violation(lambda seed: scenario_amendments.run(seed, mutant=mutant), *PINS[mutant])


@asynccontextmanager
async def cancelled_move(monkeypatch):
    """Yield the cluster, the abandoned map, and the leader that died while it moved the journal."""
    spare = replace(member(4), metadata_weight=0.0)
    stable = ClusterMap.create(CLUSTER_ID, [*first_map(3).nodes, spare], voters=(1, 2, 3))
    moving = apply_edits(stable, [Undrain("node4", 100.0)])
    assert 4 in moving.volume_replicas(VOLUME)
    async with SimNetwork(Random(0), SystemClock()) as network, trio.open_nursery() as nursery:
        cluster = MapCluster(0, network, nursery, nodes=4, initial=stable)
        await cluster.start()
        operator = network.endpoint("operator")
        await cluster.create(VOLUME, operator)
        leader = cluster.machines[stable.volume_replicas(VOLUME)[0]]
        configure, proposed = VolumeReplica.configure, trio.Event()

        async def isolated(replica, members, **options):
            if 4 in members and proposed.is_set():
                return False
            if 4 in members:
                network.partition([[leader.name], [m.name for m in cluster.live() if m != leader]])
                proposed.set()
            return await configure(replica, members, **options)

        with monkeypatch.context() as patch, trio.fail_after(120):
            patch.setattr(VolumeReplica, "configure", isolated)
            await cluster.propose(operator, moving)
            await proposed.wait()
            await trio.sleep(0.2)
            leader.crash()
            network.heal()
            await cluster.propose(operator, cancelled(moving, stable))
            while cluster.newest.transition is not None:  # noqa: ASYNC110 - a virtual clock
                await trio.sleep(0.5)
        yield cluster, moving, leader
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("mutant", [False, pytest.param(True, marks=pytest.mark.mutant)])
async def test_an_undecided_move_of_a_journal_is_not_chosen_after_the_cancellation(
    monkeypatch, mutant
):
    if mutant:
        monkeypatch.setattr(JournalMoves, "_is_unconfirmed", lambda *_: False)
        monkeypatch.setattr(TransitionRules, "confirmed", lambda *_: True)
    async with cancelled_move(monkeypatch) as (_, _, leader):
        monkeypatch.setattr(JournalMoves, "_look", lambda *_: None)
        await leader.start()
        await trio.sleep(3)
        journal = leader.node.journals.get(VOLUME)
        with suppress(NotHome):
            await journal.acquire(5)
        assert (4 in journal.members) == mutant


@pytest.mark.parametrize("mutant", [False, pytest.param(True, marks=pytest.mark.mutant)])
async def test_a_node_with_the_abandoned_map_does_not_move_a_journal(monkeypatch, mutant):
    async with cancelled_move(monkeypatch) as (cluster, abandoned, leader):
        if mutant:
            monkeypatch.setattr(JournalMoves, "rule_not_ahead", lambda *_: True)
        monkeypatch.setattr(JournalMoves, "_look", lambda *_: None)
        await leader.start()
        await trio.sleep(3)
        node = next(machine.node for machine in cluster.live() if machine != leader)
        moves = copy(node.life.moves)
        moves._keeper = lambda: abandoned
        await moves._move(VOLUME, abandoned)
        assert (4 in node.journals.get(VOLUME).members) == mutant
