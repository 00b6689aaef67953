"""Whole clusters collect garbage under faults, and no referenced data is deleted."""

import pytest

from dfs.testing.gc import scenario_collect, scenario_collect_stripes
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered([47, 31], default=0, full=1))
def test_invariants_hold_under_faults(seed):
    history = scenario_collect.trace(seed)
    assert history.violations == []
    assert history.counts["deleted"] > 50
    assert history.counts["snapshots"] > 5


@pytest.mark.full
def test_stripes_are_collected_and_converted():
    history = scenario_collect_stripes.trace(2)
    assert history.violations == []
    assert history.counts["deleted"] > 50
    assert history.counts["converted"] > 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2, 12))
def test_stripes_are_collected_for_many_seeds(seed):
    assert scenario_collect_stripes.run(seed) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_more_runs(seed):
    assert scenario_collect.run(seed) == []
