"""Whole metadata nodes under faults violate no invariant."""

import pytest

from dfs.testing.leader import scenario_homes
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(4), default=2))
def test_invariants_hold_under_faults(seed):
    world, found = scenario_homes.play(seed)
    assert found == []
    assert world.ledger.answers > 20
    assert len(world.ledger.log) > 10
