"""Times as people type them, read in Berlin: clocks go on at 2:00 on March 29, 2026, and back at
3:00 on October 25."""

import time
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from dfs.base.formatting import local_time
from dfs.client.history.timespec import SECOND, parse

BERLIN = ZoneInfo("Europe/Berlin")
NOW = "2026-12-23 14:30:05"  # a Wednesday


def ns(text, fold=0):
    """Nanoseconds of a time in Berlin."""
    there = datetime.fromisoformat(text).replace(tzinfo=BERLIN, fold=fold)
    return int(there.timestamp()) * SECOND


def shown(moment):
    """A moment as clocks in Berlin show it."""
    return datetime.fromtimestamp(moment // SECOND, BERLIN).strftime("%Y-%m-%d %H:%M:%S")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("now", NOW),
        ("2 hours ago", "2026-12-23 12:30:05"),
        ("90 min ago", "2026-12-23 13:00:05"),
        ("1h30m ago", "2026-12-23 13:00:05"),
        ("an hour and 5 seconds ago", "2026-12-23 13:30:00"),
        ("  A  Week AGO ", "2026-12-16 14:30:05"),
        ("1 month, 2 days ago", "2026-11-21 14:30:05"),
        ("12 months ago", "2025-12-23 14:30:05"),
        ("yesterday", "2026-12-22 14:30:05"),
        ("yesterday 14:00", "2026-12-22 14:00:00"),
        ("today 0:00", "2026-12-23 00:00:00"),
        ("today", "2026-12-23 00:00:00"),
        ("14:30", "2026-12-23 14:30:00"),
        ("14:31", "2026-12-22 14:31:00"),
        ("14:30:06", "2026-12-22 14:30:06"),
        ("monday 9:00", "2026-12-21 09:00:00"),
        ("monday", "2026-12-21 00:00:00"),
        ("wednesday 9:00", "2026-12-23 09:00:00"),
        ("wednesday 15:00", "2026-12-16 15:00:00"),
        ("thursday", "2026-12-17 00:00:00"),
        ("2026-12-01", "2026-12-01 00:00:00"),
        ("2026-12-01 23:59", "2026-12-01 23:59:00"),
        ("2026-12-01T23:59:58", "2026-12-01 23:59:58"),
        ("2026-12-01 12:00Z", "2026-12-01 13:00:00"),
        ("2026-12-01T12:00:00+05:30", "2026-12-01 07:30:00"),
        ("2026-12-01 12:00 -0800", "2026-12-01 21:00:00"),
        # the caller refuses this, because it knows the restore points
        ("2027-01-01", "2027-01-01 00:00:00"),
        ("@1766500000", "2025-12-23 15:26:40"),
    ],
)
def test_valid_times_are_parsed(text, expected):
    assert shown(parse(text, ns(NOW), BERLIN)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "", "noon-backup", "ago", "2 ago", "hours ago", "2 fortnights ago", "2 hours", "25:00",
        "12:60", "1430", "20261223", "2026-02-30", "2026-12-23x", "2026-12-2", "@", "@1x", "monday9",
        "yesterday 14", "yesterday 14:00Z", "14:30Z", "99999 years ago", "2 hours ago x",
        "2026-12-01 12:00 CET", "-2 hours ago", "snapshot:now",
    ],
)  # fmt: skip
def test_invalid_times_are_refused(text):
    assert parse(text, ns(NOW), BERLIN) is None


def test_a_time_in_seconds_includes_the_whole_second():
    now = ns(NOW) + 5
    for text in ("2026-12-01 23:59:58", f"@{ns('2026-12-01 23:59:58') // SECOND}"):
        assert parse(text, now, BERLIN) == ns("2026-12-01 23:59:58") + SECOND - 1
        assert parse(text + ".25", now, BERLIN) == ns("2026-12-01 23:59:58") + SECOND // 4
    assert parse("1 s ago", now, BERLIN) == now - SECOND
    assert parse("1 day ago", now, BERLIN) == ns("2026-12-22 14:30:05") + 5


@pytest.mark.parametrize(
    ("now", "text", "expected"),
    [
        ("2024-02-29 08:00:00", "1 year ago", "2023-02-28 08:00:00"),
        ("2025-02-28 08:00:00", "1 year ago", "2024-02-28 08:00:00"),
        ("2024-03-01 08:00:00", "yesterday 9:00", "2024-02-29 09:00:00"),
        ("2026-03-31 08:00:00", "1 month ago", "2026-02-28 08:00:00"),
        ("2026-01-01 00:00:00", "yesterday 23:59:59", "2025-12-31 23:59:59"),
        ("2026-01-01 00:00:30", "23:59", "2025-12-31 23:59:00"),
        ("2026-01-01 00:00:30", "0:00", "2026-01-01 00:00:00"),
        ("2026-03-29 08:00:00", "8 hours ago", "2026-03-28 23:00:00"),  # one hour was left out
        ("2026-03-29 08:00:00", "yesterday", "2026-03-28 08:00:00"),
        ("2026-03-29 08:00:00", "2:30", "2026-03-29 03:30:00"),  # which no clock showed
        ("2026-10-25 08:00:00", "8 hours ago", "2026-10-25 01:00:00"),
        ("2026-10-25 08:00:00", "1 day ago", "2026-10-24 08:00:00"),
    ],
)
def test_calendar_and_daylight_saving_edge_cases(now, text, expected):
    assert shown(parse(text, ns(now), BERLIN)) == expected


def test_an_ambiguous_hour_means_its_first_occurrence_unless_a_zone_is_given():
    now = ns("2026-10-25 08:00:00")
    first, second = ns("2026-10-25 02:30:00"), ns("2026-10-25 02:30:00", fold=1)
    assert second - first == 3600 * SECOND
    assert parse("2:30", now, BERLIN) == first + SECOND - 1
    assert parse("2026-10-25 02:30+01:00", now, BERLIN) == second + SECOND - 1


def test_the_default_time_zone_is_that_of_the_machine():
    now = ns(NOW)
    here = datetime.fromtimestamp(now // SECOND, UTC).astimezone()
    assert parse(here.strftime("%H:%M:%S"), now) == now + SECOND - 1


def test_a_printed_time_always_parses_back_to_the_same_time(monkeypatch):
    now = ns("2026-10-25 08:00:00")
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    try:
        for moment in (ns("2026-10-25 02:30:05"), ns("2026-10-25 02:30:05", fold=1), now):
            assert parse(local_time(moment), now) == moment + SECOND - 1
        assert local_time(now) == "2026-10-25 08:00:00"
    finally:
        monkeypatch.undo()
        time.tzset()
