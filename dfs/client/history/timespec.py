"""Times as people type them: `2 hours ago`, `yesterday 14:00`, `2026-12-23 14:30`.

Pure: what time it is now and where are arguments.  A time of day is the last one that clocks showed
there, since only the past can be meant.  Days, weeks, months and years are steps in the calendar,
hours and less are time that went by; where clocks are put back, an hour that comes twice is the
first one, unless a zone is given.  What is said to the second includes all of that second, so a
time that was printed names the state that it was printed for.
"""

import re
from calendar import monthrange
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo

from dfs.base import durations
from dfs.base.durations import AmbiguousDuration
from dfs.errors import InvalidArgument

SECOND = 10**9  # nanoseconds
WEEKDAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
EXAMPLES = '"2 hours ago", "yesterday 14:00", "monday 9:00", "2026-12-23 14:30"'

_CLOCK = re.compile(r"(\d\d?):(\d\d)(?::(\d\d)(?:\.(\d{1,9}))?)?")
_DATE = re.compile(r"(\d{4})-(\d\d)-(\d\d)")
_ZONE = re.compile(r"\s*(?:z|utc|([+-])(\d\d):?(\d\d))")
_EPOCH = re.compile(r"@(\d{1,11})(?:\.(\d{1,9}))?")


def parse(text: str, now: int, zone: tzinfo | None = None) -> int | None:
    """The moment that a text means, as its last nanosecond since 1970; None if it is no time.

    `now` in nanoseconds; `zone`: where people are, by default where this machine is.  Raises
    `AmbiguousDuration` for `6M ago`.
    """
    typed = " ".join(text.split())
    text = typed.lower()
    try:
        if not text:
            return None
        if text == "now":
            return now
        if match := _EPOCH.fullmatch(text):
            return int(match[1]) * SECOND + _fraction(match[2])
        if text.endswith(" ago"):
            return _ago(typed[: -len("ago")], now, zone)
        return _dated(text, now, zone)
    except (ValueError, OverflowError):  # 25:00, February 30, a million years ago
        return None


def utc_name(moment: int) -> str:
    """A name for a state of that time, which `parse` understands: `2026-12-23T13:30:05Z`."""
    return datetime.fromtimestamp(moment // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _fraction(digits: str | None) -> int:
    """Nanoseconds behind a decimal point; all of the second if there is none."""
    return SECOND - 1 if digits is None else int(digits.ljust(9, "0"))


def _local(moment: int, zone: tzinfo | None) -> datetime:
    """What calendar and clocks show."""
    return datetime.fromtimestamp(moment // SECOND, zone)


def _moment(day: date, clock: time, zone: tzinfo | None) -> int:
    """When they show that, to the second."""
    return int(datetime.combine(day, clock, zone).timestamp()) * SECOND


def _ago(text: str, now: int, zone: tzinfo | None) -> int | None:
    try:
        seconds, days, months = durations.parse(text)
    except AmbiguousDuration:
        raise
    except InvalidArgument:
        return None
    if text.strip()[-1].isdigit():  # "2 ago" is more likely a slip than two seconds
        return None
    seconds += days % 1 * durations.DAY + months % 1 * durations.MONTH
    days, months = int(days), int(months)
    if days or months:
        there = _local(now, zone)
        year, month = divmod(there.year * 12 + there.month - 1 - months, 12)
        day = date(year, month + 1, min(there.day, monthrange(year, month + 1)[1]))
        now = _moment(day - timedelta(days), there.time(), zone) + now % SECOND
    return now - round(seconds * SECOND)


def _dated(text: str, now: int, zone: tzinfo | None) -> int | None:
    """`[DAY] [CLOCK [ZONE]]`, a day being a date or a word."""
    today = _local(now, zone).date()
    latest = 0  # days between two times that the text may mean; 0: there is only one
    match = _DATE.match(text)
    if match is not None:
        day, rest = date(*map(int, match.groups())), text[match.end() :]
        if rest[:1] not in ("", " ", "t"):
            return None
        rest = rest[1:]
    else:
        word, _, rest = text.partition(" ")
        if word in WEEKDAYS:
            day, latest = today - timedelta((today.weekday() - WEEKDAYS.index(word)) % 7), 7
        elif word in ("today", "yesterday"):
            day = today - timedelta(int(word == "yesterday"))
        else:
            day, rest, latest = today, text, 1
    if not rest:  # as date(1) has it: a day begins at midnight, and yesterday is a day ago
        return _ago("1 day", now, zone) if text == "yesterday" else _moment(day, time(), zone)
    match = _CLOCK.match(rest)
    if match is None:
        return None
    clock = time(int(match[1]), int(match[2]), int(match[3] or 0))
    if rest[match.end() :]:
        offset = _ZONE.fullmatch(rest, match.end())
        if offset is None or not _DATE.match(text):  # whose yesterday?
            return None
        return _moment(day, clock, _offset(offset)) + _fraction(match[4])
    found = _moment(day, clock, zone)
    if latest and found > now:
        found = _moment(day - timedelta(latest), clock, zone)
    return found + _fraction(match[4])


def _offset(match: re.Match[str]) -> tzinfo:
    sign, hours, minutes = match.groups()
    east = timedelta(hours=int(hours or 0), minutes=int(minutes or 0))
    return timezone(-east if sign == "-" else east)
