"""Random schedules of exclusive sessions violate no invariant."""

import functools

import pytest

from dfs.testing.leader import scenario_exclusion

SEEDS = 120
BLOCK = 40


@functools.cache
def first_block():
    """The worlds and violations of the first seeds, which two tests examine."""
    return [scenario_exclusion.play(seed) for seed in range(BLOCK)]


@pytest.mark.full
def test_invariants_hold_under_faults():
    assert [v for _, found in first_block() for v in found] == []


@pytest.mark.full
def test_invariants_hold_for_many_seeds():
    assert [v for seed in range(BLOCK, SEEDS) for v in scenario_exclusion.run(seed)] == []


@pytest.mark.full
def test_schedules_cover_the_intended_situations():
    worlds = [world for world, _ in first_block()]
    counts = {name: sum(world.counts[name] for world in worlds) for name in worlds[0].counts}
    assert counts["exclusive"] > 20
    assert counts["refused"] > 500
    assert counts["way"] > 15
    assert counts["grants"] > 40
    assert counts["served"] > 1000
