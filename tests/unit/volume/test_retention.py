"""Which restore points a policy keeps, and which expire first.

A policy is a list of tiers (step, span): "1m:1h" keeps one restore point per minute for an hour.
`surplus` and `least_useful` take the times of the restore points in nanoseconds, and return the
indexes of those to expire.
"""

from itertools import pairwise

import pytest

from dfs.errors import InvalidArgument
from dfs.volume.retention import DEFAULT, Tier, least_useful, parse, policy_of, surplus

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
    assert sum(age > D for age in ages) in (28, 29, 30)
    assert max(later - earlier for earlier, later in pairwise(kept)) <= D


def test_no_policy_keeps_nothing():
    assert surplus([1, 2, 3], 10, ()) == [0, 1, 2]


def test_the_least_valuable_restore_points_expire_first():
    now = 10 * D
    times = [D, 5 * D, 5 * D + M, 10 * D - 2 * M, 10 * D - M]
    assert least_useful(times, now, 1) in ([1], [2])
    assert sorted(least_useful(times, now, 5)) == [0, 1, 2, 3, 4]
    assert least_useful([], now, 3) == []
