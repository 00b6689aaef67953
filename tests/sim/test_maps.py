"""Maps that change under load: no run goes wrong, and each broken rule is found."""

import pytest

from dfs.testing import scenario_maps

SEEDS = 8  # in which each broken rule must show
FIRST = {"no_boot_check": 1, "climbing": 1, "fork_accepted": 3}  # tried first: it shows there
MISSED_CONFIG = 937201263482  # a member is away while both others are replaced


@pytest.mark.parametrize("seed", [0, 1, MISSED_CONFIG])
def test_no_run_goes_wrong(seed):
    world, found = scenario_maps.play(seed)
    assert found == []
    assert world.changes == 3
    assert max(world.cluster.maps) >= 7
    assert all(client.acked for client in world.clients)
    assert any(client.stored for client in world.clients)


@pytest.mark.parametrize("mutant", scenario_maps.MUTANTS)
def test_a_broken_rule_is_found(mutant):
    seeds = sorted(range(SEEDS), key=lambda seed: seed != FIRST.get(mutant, 0))
    assert any(scenario_maps.run(seed, mutant=mutant) for seed in seeds)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 140))
def test_more_runs(seed):
    assert scenario_maps.run(seed) == []
