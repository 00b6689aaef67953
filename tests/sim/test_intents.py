"""Holders of a write lease sync and crash, and nothing that was synced is lost."""

import pytest

from dfs.testing.leader import scenario_intents
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered([0, 1], default=0, full=1))
def test_synced_data_is_in_every_later_state(seed):
    world, found = scenario_intents.play(seed)
    assert found == []
    assert sum(volume.witnessed for volume in world.volumes) > 100
    assert all(volume.kept for volume in world.volumes)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 200))
def test_more_runs(seed):
    assert scenario_intents.run(seed) == []
