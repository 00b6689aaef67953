"""Volumes are deleted under faults, and no invariant is violated."""

import pytest

from dfs.testing.gc import scenario_endings
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(2), default=0, full=1))
def test_invariants_hold_under_faults(seed):
    def trial(seed):
        history = scenario_endings.trace(seed)
        assert history.violations == [], f"seed {seed}"
        return history.alive and history.forgotten and history.refused

    expect_case(trial, seed, "every outcome of a deletion", seeds=range(seed, seed + 100))
