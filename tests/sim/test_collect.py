"""Whole clusters that collect under faults: nothing named goes, and each broken rule is found."""

import pytest

from dfs.testing import scenario_collect

# About every other seed finds a broken rule.  The first does as of now; what is random changes with
# the product, so others are tried then.
SEEDS = range(3, 30)


@pytest.mark.parametrize("seed", [31, 47])
def test_no_run_goes_wrong(seed):
    history = scenario_collect.trace(seed)
    assert history.violations == []
    assert history.counts["deleted"] > 50
    assert history.counts["snapshots"] > 5


@pytest.mark.parametrize("mutant", scenario_collect.MUTANTS)
def test_each_broken_rule_is_found(mutant):
    assert any(scenario_collect.run(seed, mutant=mutant) for seed in SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_more_runs(seed):
    assert scenario_collect.run(seed) == []
