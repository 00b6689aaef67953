"""Whole chunk clusters under faults, from seeds."""

import pytest

from dfs.testing.chunks import scenario_chunks as scenario
from tests.support.plugins.tiers import tiered

pytestmark = pytest.mark.filterwarnings("ignore")


# The two large seeds found bugs.  In one, a segment was sealed while its sync failed.  In the other,
# clients with different replication factors wrote the same data.
@pytest.mark.parametrize("case", tiered([14394648687, 276803340019, 0, 1, 2], default=0, full=2))
def test_invariants_hold(case):
    assert scenario.run(case) == [], f"replay with scenario_chunks.run({case})"


def test_one_seed_gives_one_run():
    assert scenario.fingerprint(3) == scenario.fingerprint(3)
