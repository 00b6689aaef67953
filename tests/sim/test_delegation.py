"""Random schedules of the write lease violate no invariant."""

import functools

import pytest

from dfs.testing.leader import scenario_delegation

SEEDS = 120
BLOCK = 40


@functools.cache
def first_block():
    """The worlds and violations of the first seeds, which two tests examine."""
    return [scenario_delegation.play(seed) for seed in range(BLOCK)]


@pytest.mark.full
def test_invariants_hold_under_faults():
    assert [v for _, found in first_block() for v in found] == []


@pytest.mark.full
def test_invariants_hold_for_many_seeds():
    assert [v for seed in range(BLOCK, SEEDS) for v in scenario_delegation.run(seed)] == []


@pytest.mark.full
def test_schedules_cover_the_intended_situations():
    worlds = [world for world, _ in first_block()]
    counts = {name: sum(world.counts[name] for world in worlds) for name in worlds[0].counts}
    assert counts["grants"] > 40
    assert counts["served"] > 700
    assert counts["returns"] > 30
    assert counts["revoked"] > 10
    assert counts["lost"] > 5
    assert sum(world.ballots for world in worlds) > 80


def test_the_same_seed_gives_the_same_schedule():
    first, second = (scenario_delegation.play(7)[0] for _ in range(2))
    assert first.ledger.log == second.ledger.log
    assert first.counts == second.counts
