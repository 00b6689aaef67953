"""Files that are removed and replaced while clients on other machines have them open."""

import pytest

from dfs.testing.client import scenario_orphans
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered

SEEDS = range(3)


@pytest.mark.parametrize("seed", tiered(SEEDS, default=0, full=1))
def test_open_files_outlive_their_names_and_then_are_gone(seed):
    def trial(seed):
        found = scenario_orphans.trace(seed)
        assert found.violations == [], f"seed {seed}"
        return found.outlived > 50

    expect_case(trial, seed, "many files outlive their names", seeds=range(seed, seed + 100))
