"""Whole clusters collect garbage under faults, and no referenced data is deleted."""

import pytest

from dfs.testing.gc import scenario_collect
from tests.tiers import tiered


@pytest.mark.parametrize("seed", tiered([47, 31], full=1))
def test_no_run_goes_wrong(seed):
    history = scenario_collect.trace(seed)
    assert history.violations == []
    assert history.counts["deleted"] > 50
    assert history.counts["snapshots"] > 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_more_runs(seed):
    assert scenario_collect.run(seed) == []
