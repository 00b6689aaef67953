"""Clients on several machines append to one file while commits are left without an answer."""

import functools

import pytest

from dfs.testing.client import scenario_appends
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered

SEEDS = range(3)
traced = functools.cache(scenario_appends.trace)


@pytest.mark.parametrize("seed", tiered(SEEDS, default=0, full=1))
def test_each_appended_line_appears_once(seed):
    assert traced(seed).violations == []
    assert traced(seed).synced


@pytest.mark.slow
def test_seeds_cover_the_intended_situations():
    def loses(seed):
        assert traced(seed).violations == []
        return traced(seed).lost

    assert sum(len(traced(seed).synced) for seed in SEEDS) > 100
    expect_case(loses, 0, "a client loses appended lines")
