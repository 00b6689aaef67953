"""Registers under faults; see `dfs.testing.kv.simulation`."""

import pytest

from dfs.testing.kv.scenario_kv import run
from dfs.testing.kv.simulation import run_cores
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(60, 72), default=0))
def test_invariants_hold_under_faults(seed):
    assert run(seed) == []


@pytest.mark.full
def test_replicas_converge_if_a_purge_begins_in_the_last_round_of_repairs():
    assert run(741410) == []


@pytest.mark.full
def test_invariants_hold_if_a_node_renews_its_actor_within_a_batch():
    assert run(751317) == []


@pytest.mark.slow
def test_registers_keep_their_promises_under_faults():
    worlds = [run_cores(seed) for seed in range(60)]
    assert sum(w.ended for w in worlds) > 1000, "the schedules do next to nothing"
    assert sum(w.changes for w in worlds) > 40
    assert sum(w.committed - 1 for w in worlds) > 120, "transitions do not come to an end"
    assert sum(w.crashes for w in worlds) > 100
    assert sum(w.restores for w in worlds) > 5
    assert sum(w.purged for w in worlds) > 5


def test_the_same_seed_gives_the_same_schedule():
    first, second = run_cores(5), run_cores(5)
    assert first.network.sent == second.network.sent
    assert first.oracle.rows.keys() == second.oracle.rows.keys()
    assert [n.store.rows() for n in first.nodes.values()] == [
        n.store.rows() for n in second.nodes.values()
    ]
