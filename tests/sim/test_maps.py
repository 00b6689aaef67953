"""The cluster map changes under load, and no invariant is violated."""

import pytest

from dfs.testing.maps import scenario_maps
from tests.support.plugins.tiers import tiered

MISSED_CONFIG = 937201263482  # a member is away while both others are replaced


@pytest.mark.parametrize("seed", tiered([MISSED_CONFIG, 0, 1], default=0, full=1))
def test_invariants_hold_under_faults(seed):
    world, found = scenario_maps.play(seed)
    assert found == []
    assert world.changes == 3
    assert max(world.cluster.maps) >= 7
    assert all(client.acked for client in world.clients)
    assert any(client.stored for client in world.clients)
