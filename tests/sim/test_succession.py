"""Random schedules of sessions that replace those of dead processes violate no invariant."""

import functools

import pytest

from dfs.testing.leader import scenario_succession

pytestmark = pytest.mark.full

SEEDS = 80
BLOCK = 40


@functools.cache
def first_block():
    """The worlds and violations of the first seeds, which two tests examine."""
    return [scenario_succession.play(seed) for seed in range(BLOCK)]


def test_invariants_hold_under_faults():
    assert [v for _, found in first_block() for v in found] == []


def test_invariants_hold_for_many_seeds():
    assert [v for seed in range(BLOCK, SEEDS) for v in scenario_succession.run(seed)] == []


def test_schedules_cover_the_intended_situations():
    worlds = [world for world, _ in first_block()]
    counts = {name: sum(world.counts[name] for world in worlds) for name in worlds[0].counts}
    assert counts["succeeded"] > 70
    assert counts["delegated"] > 20
    assert counts["outcomes"] > 40
    assert counts["exclusive"] > 30
