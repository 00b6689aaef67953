"""Whole clusters with file systems on them, under faults, from seeds."""

import functools

import pytest

from dfs.testing.client import scenario_volume
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered

SEEDS = (4, 1, 2, 3, 5, 6, 7, 8, 16)  # the cheapest come first


traced = functools.cache(scenario_volume.trace)


@pytest.mark.parametrize("seed", tiered(SEEDS, default=0, full=2))
def test_no_violation(seed):
    assert traced(seed).violations == []


@pytest.mark.slow
def test_seeds_cover_the_intended_situations():
    def loses(seed):
        assert traced(seed).violations == []
        return traced(seed).counts["lost"]

    histories = [traced(seed) for seed in SEEDS if seed % 2 == 0]
    assert sum(history.counts["delegated"] for history in histories) > 400
    expect_case(loses, SEEDS[0], "a session is lost", seeds=range(2, 1000, 2))
    assert sum(op.volatile for history in histories for op in history.arena.history())
    assert sum(len(history.arena.history()) for history in histories) > 300
    assert sum(len(diary.looks) for history in histories for diary in history.diaries) > 100


def test_a_seed_gives_one_run():
    first, second = traced(4), scenario_volume.trace(4)
    assert (first.done, first.failed) == (second.done, second.failed)
    assert sorted(first.files) == sorted(second.files)
