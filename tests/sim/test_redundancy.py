"""Nodes stay down under load, and others replace them in time, but only when necessary."""

import pytest

from dfs.testing.maps import scenario_redundancy


@pytest.mark.full
def test_invariants_hold_under_faults():
    assert scenario_redundancy.run(3) == []
