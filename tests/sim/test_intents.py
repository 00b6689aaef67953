"""Holders of a write lease sync and crash, and nothing that was synced is lost."""

import pytest

from dfs.testing.leader import scenario_intents
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered([0, 1], default=0, full=1))
def test_synced_data_is_in_every_later_state(seed):
    def trial(seed):
        world, found = scenario_intents.play(seed)
        assert found == [], f"seed {seed}"
        witnessed = sum(volume.witnessed for volume in world.volumes)
        return witnessed > 100 and all(volume.kept for volume in world.volumes)

    expect_case(trial, seed, "many witnessed syncs", seeds=range(seed, seed + 100))
