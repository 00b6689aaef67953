"""Holders that sync and die: no run goes wrong, and each broken rule is found."""

import logging

import pytest

from dfs.testing import scenario_intents

FIRST = {"moving": 4, "unsynced": 3}  # tried first, because it shows there


@pytest.fixture(autouse=True)
def quiet():
    """A scenario's nodes say a lot about the faults they are given."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("seed", [0, 1])
def test_what_was_synced_is_in_every_later_state(seed):
    world, found = scenario_intents.play(seed)
    assert found == []
    assert sum(volume.witnessed for volume in world.volumes) > 100
    assert all(volume.kept for volume in world.volumes)


@pytest.mark.parametrize("mutant", scenario_intents.MUTANTS)
def test_a_broken_rule_is_found(mutant):
    seeds = (FIRST.get(mutant, 0), *range(1, 30))
    found = (line for seed in seeds for line in scenario_intents.run(seed, mutant=mutant))
    assert any("Violation: I" in line for line in found)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 200))
def test_more_runs(seed):
    assert scenario_intents.run(seed) == []
