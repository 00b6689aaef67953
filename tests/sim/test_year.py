"""History keeps its promise for a year on a small disk, and harms nothing else."""

import pytest

from dfs.testing.history import scenario_year
from tests.support.plugins.tiers import tiered


def test_a_busy_volume_thins_out_only_its_own_history_at_the_first_visit():
    visit = scenario_year.trace(13, days=1)
    assert visit.violations == []
    assert visit.thinned == {"database", "ledger"}


@pytest.mark.full_only
@pytest.mark.parametrize("seed", tiered(range(20), default=0, full=2))
def test_history_keeps_its_promises_for_a_year(seed):
    year = scenario_year.trace(seed)
    assert year.violations == []
    assert year.thinned >= {"database", "ledger", "builds"}  # Budgets and the disk were limits.
