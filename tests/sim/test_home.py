"""Random schedules of the leader's state machine violate no invariant."""

import functools

import pytest

from dfs.testing.leader import scenario_home

SEEDS = 300
BLOCK = 40


@functools.cache
def first_block():
    """The worlds and violations of the first seeds, which two tests examine."""
    return [scenario_home.play(seed) for seed in range(BLOCK)]


def test_invariants_hold_under_faults():
    assert [v for _, found in first_block() for v in found] == []


@pytest.mark.full
def test_invariants_hold_for_many_seeds():
    assert [v for seed in range(BLOCK, SEEDS) for v in scenario_home.run(seed)] == []


def test_schedules_cover_the_intended_situations():
    worlds = [world for world, _ in first_block()]
    ledgers = [world.ledger for world in worlds]
    assert sum(ledger.answers for ledger in ledgers) > 400
    assert sum(ledger.checkpoints[-1][0] > 1 for ledger in ledgers) > 20
    assert sum(world.ballots for world in worlds) > 80
    verdicts = [v for ledger in ledgers for found in ledger.verdicts.values() for v in found]
    assert verdicts.count(False) > 40
    assert verdicts.count(True) > 400


def test_the_same_seed_gives_the_same_schedule():
    first, second = (scenario_home.play(7)[0] for _ in range(2))
    assert first.ledger.log == second.ledger.log
    assert first.time == second.time
