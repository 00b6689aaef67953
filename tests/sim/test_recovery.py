"""Forced recovery under load violates no invariant."""

import pytest

from dfs.testing.maps import scenario_recovery


@pytest.mark.full
def test_invariants_hold_under_faults():
    assert scenario_recovery.run(0) == []
