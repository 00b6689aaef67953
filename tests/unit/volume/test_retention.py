"""Which restore points a policy keeps, and which expire first.

A policy is a list of tiers (step, span): "1m:1h" keeps one restore point per minute for an hour.
`surplus` and `least_useful` take the times of the restore points in nanoseconds, and return the
indexes of those to expire.
"""

from itertools import pairwise
from random import Random

import pytest

from dfs.errors import InvalidArgument
from dfs.volume.retention import (
    DEFAULT,
    THINNED,
    ThinnedPeriod,
    Tier,
    least_useful,
    parse,
    policy_of,
    surplus,
)

S = 10**9
M, H, D = 60 * S, 3600 * S, 86400 * S


def test_policies_are_read():
    assert parse(DEFAULT) == (Tier(M, H), Tier(H, D), Tier(D, 30 * D))
    assert parse("none") == ()
    assert policy_of({}) == parse(DEFAULT)
    assert policy_of({"history": "10s:1w"}) == (Tier(10 * S, 7 * D),)


@pytest.mark.parametrize(
    "text", ["", "all", "1m", "0m:1h", "1h:1m", "1m:1h,1h:1d", "-1m:1h", "none 1m:1h"]
)
def test_invalid_policies_are_refused(text):
    with pytest.raises(InvalidArgument, match="is not a valid retention policy"):
        parse(text)


@pytest.mark.full
def test_a_year_of_restore_points_is_thinned_to_the_default_policy():
    """State by state, as the collector does it: what is kept is never one that was missing."""
    kept, tiers = [], parse(DEFAULT)
    for minute in range(40 * 24 * 60):
        now = minute * M + 17 * S
        kept.append(now)
        if minute % 7 == 0 or minute > 40 * 24 * 60 - 3:
            gone = {*surplus(kept, now, tiers)}
            kept = [time for i, time in enumerate(kept) if i not in gone]
    ages = [now - time for time in kept]
    assert sum(age <= H for age in ages) in (60, 61)
    assert sum(H < age <= D for age in ages) in (22, 23, 24)
    assert sum(age > D for age in ages) == 31  # The oldest has the state of 30 days ago.
    assert max(later - earlier for earlier, later in pairwise(kept)) <= D


def test_no_policy_keeps_nothing():
    assert surplus([1, 2, 3], 10, ()) == [0, 1, 2]


def test_the_least_valuable_restore_points_expire_first():
    now = 10 * D
    times = [D, 5 * D, 5 * D + M, 10 * D - 2 * M, 10 * D - M]
    assert least_useful(times, now, 1) in ([1], [2])
    assert sorted(least_useful(times, now, 5)) == [0, 1, 2, 3, 4]
    assert least_useful([], now, 3) == []


@pytest.mark.parametrize("seed", range(5))
def test_every_moment_of_a_span_can_be_restored_to_within_its_step(seed):
    random = Random(seed)
    tiers = (Tier(2, 10), Tier(7, 40), Tier(30, 200))
    changes = [0]
    kept = [0]
    now = 0
    for _ in range(200):
        now += random.choice((1, 1, 1, 2, 5, 29, 190))
        if random.random() < 0.7:
            changes.append(now)
            kept.append(now)
        gone = surplus(kept, now, tiers)
        kept = [time for index, time in enumerate(kept) if index not in gone]
        ends = dict(pairwise([*changes, now + 1]))
        for step, span in tiers:
            for moment in range(max(0, now - span), now + 1):
                selected = max(time for time in kept if time <= moment)
                assert ends[selected] > moment - step
        assert sum(now - time > 200 for time in kept) <= 1


def test_a_gap_is_a_shortfall_only_for_a_tier_with_a_shorter_step():
    lost_minutes = ThinnedPeriod(D + M, D + 10 * M)
    times = [D, D + 10 * M]
    tiers = parse(DEFAULT)
    assert lost_minutes.complete_since(times, D + H, tiers) == D + 10 * M
    assert lost_minutes.complete_since(times, D + 2 * H, tiers) == 0
    assert lost_minutes.complete_since(times[1:], D + 2 * H, tiers) == D + 10 * M
    assert ThinnedPeriod().complete_since(times, D + H, tiers) == 0


def test_a_gap_includes_the_restore_points_that_the_policy_expired_just_before_it():
    tiers = parse("1d:30d")
    times = [D + 2 * H, D + 3 * H, 2 * D + H, 2 * D + 20 * H]
    assert surplus(times, 9 * D, tiers) == [1]
    first, _, expired_early, last = times
    thinned = ThinnedPeriod(expired_early, last)
    assert thinned.complete_since([first, last], 9 * D, tiers) == last


def test_a_gap_does_not_include_the_idle_time_before_it():
    thinned = ThinnedPeriod(5 * D, 5 * D + 20 * H)
    assert thinned.complete_since([D, thinned.end], 9 * D, parse("1d:30d")) == 0


def test_a_period_remembers_the_earliest_tolerated_start_after_each_restore_point():
    earlier = ThinnedPeriod(35, 40, tolerated=(5, 22, 25))
    thinned = earlier.extended(60, 70, [10, 30, 40, 50, 60, 70], is_tolerated=True)
    assert thinned == ThinnedPeriod(60, 70, tolerated=(22, 35))
    assert ThinnedPeriod.of({THINNED: tuple(thinned)}) == thinned
    assert ThinnedPeriod.of({THINNED: (60, 70)}) == ThinnedPeriod(60, 70)
