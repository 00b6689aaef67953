"""History keeps its promise for a year on a small disk, and harms nothing else."""

import pytest

from dfs.testing.history import scenario_year
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered


def test_a_busy_volume_thins_out_only_its_own_history_at_the_first_visit():
    visit = scenario_year.trace(13, days=1)
    assert visit.violations == []
    assert visit.thinned == {"database"}  # All history of the ledger is within its minimum.


@pytest.mark.parametrize("seed", tiered(range(2), default=0))
def test_history_keeps_its_promises_for_a_year(seed):
    def trial(seed):
        year = scenario_year.trace(seed)
        assert year.violations == []
        return year.thinned == {"database", "ledger", "builds"}

    case = "histories that a budget and the disk have limited"
    expect_case(trial, seed, case, seeds=range(seed, seed + 10))
