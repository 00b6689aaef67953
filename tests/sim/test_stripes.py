"""Erasure-coded chunks under faults, from seeds. The seed selects the scheme and the hosts."""

import pytest

from dfs.testing.chunks import scenario_stripes as scenario
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered([1, 0], default=0, full=1))
def test_invariants_hold(seed):
    assert scenario.run(seed) == [], f"replay with scenario_stripes.run({seed})"
