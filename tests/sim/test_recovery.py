"""Forced recovery under load: no run goes wrong, and each broken rule is found."""

import pytest

from dfs.testing import scenario_recovery

SHOWN = {"drops_undecided": (0, "has lost commit"), "heeds_excluded": (0, "has seen forks")}


def test_no_run_goes_wrong():
    assert scenario_recovery.run(0) == []


@pytest.mark.parametrize("mutant", scenario_recovery.MUTANTS)
def test_a_broken_rule_is_found(mutant):
    seed, violation = SHOWN[mutant]
    assert violation in "".join(scenario_recovery.run(seed, mutant=mutant))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 30))
def test_more_runs(seed):
    assert scenario_recovery.run(seed) == []
