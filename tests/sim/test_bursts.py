"""The write lease moves among mounted clients under faults, and no reader sees a stale file."""

import pytest

from dfs.testing.client import scenario_bursts


@pytest.mark.full
def test_readers_see_what_the_holder_has_closed():
    found = scenario_bursts.trace(1)
    assert found.violations == []
    assert found.local
    assert found.recalls


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_soak(seed):
    assert scenario_bursts.run(seed) == []
