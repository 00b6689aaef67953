"""The write lease moves among mounted clients under faults, and no reader sees a stale file."""

import pytest

from dfs.testing.client import scenario_bursts
from tests.support.plugins.pinned import expect_case


@pytest.mark.full
def test_readers_see_what_the_holder_has_closed():
    def trial(seed):
        found = scenario_bursts.trace(seed)
        assert found.violations == [], f"seed {seed}"
        return found.local and found.recalls

    expect_case(trial, 1, "a lease is used and recalled")
