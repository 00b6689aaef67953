"""Whole nodes are away for long, under load: others take over, in time and not without need."""

import pytest

from dfs.testing.maps import scenario_redundancy


@pytest.mark.full
def test_no_run_goes_wrong():
    assert scenario_redundancy.run(3) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 120))
def test_more_runs(seed):
    assert scenario_redundancy.run(seed) == []
