"""Nodes fail and return for days, and no node is replaced without need."""

import pytest

from dfs.testing.maps import scenario_absence
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(3), default=0, full=2))
def test_invariants_hold_under_faults(seed):
    assert scenario_absence.run(seed) == []
