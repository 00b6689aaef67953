"""Forced recovery under load: no run goes wrong, and each broken rule is found."""

import pytest

from dfs.testing import scenario_recovery

SHOWN = {"drops_undecided": (0, "has lost commit"), "heeds_excluded": (0, "has seen forks")}


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_no_run_goes_wrong(seed):
    assert scenario_recovery.run(seed) == []


@pytest.mark.parametrize("mutant", scenario_recovery.MUTANTS)
def test_a_broken_rule_is_found(mutant):
    seed, violation = SHOWN[mutant]
    assert violation in "".join(scenario_recovery.run(seed, mutant=mutant))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 130))
def test_more_runs(seed):
    assert scenario_recovery.run(seed) == []
