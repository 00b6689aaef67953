"""Whole clusters whose clients lock what they change: no owner ever meets another one."""

import functools

import pytest

from dfs.testing.client import scenario_locks
from tests.tiers import tiered

KINDS = len(scenario_locks.LIVES)
traced = functools.cache(scenario_locks.trace)


@pytest.mark.parametrize("seed", tiered(range(KINDS)))
def test_no_owner_meets_another(seed):
    assert traced(seed).violations == []
    assert traced(seed).counts["exclusive"]


@pytest.mark.full
def test_seeds_reach_what_they_are_for():
    for what in ("exclusive", "shared", "refused", "local", "lost", "interrupted"):
        assert sum(traced(seed).counts[what] for seed in range(KINDS)), what


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100, 300))
def test_soak(seed):
    assert scenario_locks.run(seed) == []
