"""Nodes stay down under load, and others replace them in time, but only when necessary."""

import pytest

from dfs.testing.maps import scenario_redundancy


@pytest.mark.full
def test_invariants_hold_under_faults():
    assert scenario_redundancy.run(3) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 120))
def test_more_runs(seed):
    assert scenario_redundancy.run(seed) == []
