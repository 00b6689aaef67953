"""An offer has arrived when the obstacles of its own cycle have gone."""

from dfs.geo.arrivals import MAX_OBSTACLES, ArrivalTracker
from dfs.wire.geo_report import GeoReport, SiteProgress


def report_of(site, **has):
    return GeoReport(site, progress={site: SiteProgress(0, links={}, has=has)})


def arrived_after(*cycles):
    """Cycle n takes in an offer of the time n. Return what has arrived after each cycle."""
    report = report_of("here")
    tracker = ArrivalTracker(report)
    times = []
    for number, obstacles in enumerate(cycles, 1):
        tracker.begin_cycle()
        tracker.include(report_of("there", there=number))
        tracker.end_cycle({*obstacles}, number)
        times.append(report.own.has.get("there"))
    return times


def test_a_file_that_stays_behind_holds_up_all_later_offers():
    assert arrived_after("", "a", "a", "ab", "") == [1, 1, 1, 1, 5]


def test_a_volume_that_always_has_some_other_obstacle_makes_progress():
    assert arrived_after("a", "b", "c", "d") == [None, 1, 2, 3]


def test_a_list_that_may_be_incomplete_proves_nothing():
    first, second = (range(n, n + MAX_OBSTACLES) for n in (0, MAX_OBSTACLES))
    assert arrived_after(first, second, [-1], []) == [None, None, None, 4]
