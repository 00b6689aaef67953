"""Random schedules of the garbage collector's rules violate no invariant."""

from collections import Counter

import pytest

from dfs.testing.gc import scenario_sweep
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(20, 29), default=2))
def test_invariants_hold_under_faults(seed):
    assert scenario_sweep.run(seed) == []


@pytest.mark.slow
def test_many_seeds_keep_the_invariants_and_cover_all_situations():
    runs = [scenario_sweep.play(seed) for seed in range(60)]
    assert [run.found for run in runs] == [[]] * len(runs)
    counts = sum((run.counts for run in runs), Counter())
    for what in ("writes", "outdated", "snapshots", "clones", "rollbacks", "deleted", "maps"):
        assert counts[what] > 10, what
    assert counts["collected"] > 1500
