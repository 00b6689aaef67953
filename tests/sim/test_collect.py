"""Whole clusters collect garbage under faults, and no referenced data is deleted."""

import pytest

from dfs.testing.gc import scenario_collect, scenario_collect_stripes
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered([47, 31], default=0, full=1))
def test_invariants_hold_under_faults(seed):
    def trial(seed):
        history = scenario_collect.trace(seed)
        assert history.violations == [], f"seed {seed}"
        return history.counts["deleted"] > 50 and history.counts["snapshots"] > 5

    expect_case(trial, seed, "many deletions beside snapshots", seeds=range(seed, seed + 100))


@pytest.mark.full
def test_stripes_are_collected_and_converted():
    def trial(seed):
        history = scenario_collect_stripes.trace(seed)
        assert history.violations == [], f"seed {seed}"
        return history.counts["deleted"] > 50 and history.counts["converted"] > 5

    expect_case(trial, 2, "many deletions beside conversions")
