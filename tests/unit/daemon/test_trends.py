"""Forecasts, latencies and progress from a daemon's samples.

`sample_disk` takes (seconds, free bytes, syncs so far, their total seconds), and `sample_work`
takes (seconds, map epoch, items left by kind of work).
"""

import pytest

from dfs.daemon.trends import Trends


@pytest.mark.parametrize(
    ("minutes", "used", "rate"),
    [
        (60, lambda t: 10 * t, 10),
        (9, lambda t: 10 * t, 0),
        (60, lambda t: -t, 0),
        (60, lambda t: 10**9 * (t > 3400), 0),
        (900, lambda t: 10 * max(0, t - 870 * 60), 10),
    ],
    ids=["steady", "too short", "shrinking", "one burst", "after a quiet night"],
)
def test_only_steady_growth_is_a_trend(minutes, used, rate):
    trends = Trends()
    for now in range(0, 60 * minutes, 20):
        trends.sample_disk(now, 10**12 - used(now), 0, 0)
    assert trends.fields()["disk_growth"][0] == rate


def test_slow_syncs_are_forgotten():
    trends, seen = Trends(), []
    for n in range(7):
        trends.sample_disk(3 * n, 0, n, 9 * (n > 0))
        seen.append(trends.fields()["recent_syncs"])
    # The pairs are (syncs, their seconds) of the last five intervals. Only the first sync took 9 s.
    assert seen[-2:] == [(5, 9), (5, 0)]


def test_progress_survives_new_work_and_ends_with_the_backlog():
    trends = Trends()
    trends.sample_disk(0, 0, 0, 0)
    for now, left in ((0, 100), (3, 70), (6, 200), (9, 140)):
        trends.sample_work(now, 1 + (now > 0), {"repair": left})
    # The fields are items done (30 + 60), items left, items per second, and the age in seconds.
    assert trends.fields()["backlogs"] == {"repair": (90, 140, 10, 9)}
    assert trends.fields()["map_age"] == 6
    trends.sample_work(12, 2, {"repair": 0})
    assert trends.fields()["backlogs"] == {}


def test_a_gap_between_samples_shows_a_hang():
    trends = Trends()
    for now in (50, 53, 56):
        trends.sample_work(now, 1, {})
    assert (trends.awake(57), trends.awake(80)) == (7, 0)
    trends.sample_work(80, 1, {})
    assert trends.awake(82) == 2
