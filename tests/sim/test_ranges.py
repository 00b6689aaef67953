"""Ranges of ordered keyspaces under faults; see `dfs.testing.kv.scenario_ranges`."""

import secrets

import pytest

from dfs.testing.kv.scenario_ranges import run


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 2])
def test_ranges_skip_no_key_and_revive_none_under_faults(seed):
    assert run(seed) == []


@pytest.mark.slow
def test_fresh_seeds():
    first = secrets.randbelow(1 << 30)
    for seed in range(first, first + 50):
        assert run(seed) == [], f"dfs sim --scenario ranges --seeds {seed}"
