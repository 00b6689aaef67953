"""Whole nodes in long network partitions; see `dfs.testing.kv.calls.scenario_partitions`."""

import pytest

from dfs.testing.kv.calls.scenario_partitions import run


@pytest.mark.full
def test_the_writes_of_both_sides_meet():
    assert run(0) == []
