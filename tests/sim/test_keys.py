"""Calls of the real KV client under faults; see `dfs.testing.kv.calls.scenario_keys`."""

import pytest

from dfs.testing.kv.calls.scenario_keys import run
from tests.support.plugins.tiers import tiered


@pytest.mark.parametrize("seed", tiered(range(8), default=2))
def test_no_value_is_lost_or_comes_back(seed):
    assert run(seed) == []
