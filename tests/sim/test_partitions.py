"""Whole nodes in long network partitions; see `dfs.testing.kv.calls.scenario_partitions`."""

import secrets

import pytest

from dfs.testing.kv.calls.scenario_partitions import run


@pytest.mark.full
def test_the_writes_of_both_sides_meet():
    assert run(0) == []


@pytest.mark.slow
def test_fresh_seeds_on_four_to_nine_nodes():
    first = secrets.randbelow(1 << 30)
    for seed in range(first, first + 6):
        assert run(seed) == [], f"dfs sim --scenario partitions --seeds {seed}"
