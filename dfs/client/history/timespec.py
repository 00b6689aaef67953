"""The parser of times that users type: `2 hours ago`, `yesterday 14:00`, `2026-12-23 14:30`.

The functions are pure: the current time and the time zone are arguments.  Only the past can be
meant, so a bare time of day is its most recent occurrence.  Days and larger units follow the
calendar, while hours and smaller units are elapsed time.  If clocks were put back, a repeated hour
means its first occurrence unless a zone is given.  A time without a fraction includes its whole
second, so a printed time selects the restore point that it was printed for.

If the target month of `1 month ago` lacks today's day, its last day is meant.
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
    """Return the last nanosecond of the time in `text`, or None if the text is not a time.

    `now` and the result are nanoseconds since 1970.  `zone` defaults to the local time zone.
    Raises `AmbiguousDuration` for `6M ago`.
    """
    typed = " ".join(text.split())
    text = typed.lower()
    try:
        if not text:
            return None
        if text == "now":
            return now
        if match := _EPOCH.fullmatch(text):
            seconds, decimals = match.groups()
            return int(seconds) * SECOND + _fraction(decimals)
        if text.endswith(" ago"):
            return _ago(typed[: -len("ago")], now, zone)
        return _dated(text, now, zone)
    except ValueError, OverflowError:  # 25:00, February 30, a million years ago
        return None


def utc_name(moment: int) -> str:
    """Format a time as a name that `parse` accepts, such as `2026-12-23T13:30:05Z`."""
    return datetime.fromtimestamp(moment // SECOND, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def exact_name(moment: int) -> str:
    """Format a time so that `parse` returns this very nanosecond."""
    return f"@{moment // SECOND}.{moment % SECOND:09}"


def _fraction(digits: str | None) -> int:
    """Return the nanoseconds for the digits after the point; without any, the second's last."""
    return SECOND - 1 if digits is None else int(digits.ljust(9, "0"))


def _local(moment: int, zone: tzinfo | None) -> datetime:
    """Convert nanoseconds since 1970 to the date and time in a zone."""
    return datetime.fromtimestamp(moment // SECOND, zone)


def _moment(day: date, clock: time, zone: tzinfo | None) -> int:
    """Convert a date and time in a zone to nanoseconds since 1970, to the second."""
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
    days = int(days)
    months = int(months)
    if days or months:
        there = _local(now, zone)
        year, month = divmod(there.year * 12 + there.month - 1 - months, 12)
        _, days_in_month = monthrange(year, month + 1)
        day = date(year, month + 1, min(there.day, days_in_month))
        now = _moment(day - timedelta(days), there.time(), zone) + now % SECOND
    return now - round(seconds * SECOND)


def _dated(text: str, now: int, zone: tzinfo | None) -> int | None:
    """Parse `[DAY] [CLOCK [ZONE]]`, where DAY is a date or a word."""
    today = _local(now, zone).date()
    latest = 0  # days between the occurrences of a recurring time; 0 if it is unique
    match = _DATE.match(text)
    if match is not None:
        day, rest = date(*map(int, match.groups())), text[match.end() :]
        if rest[:1] not in ("", " ", "t"):
            return None
        rest = rest[1:]
    else:
        word, _, rest = text.partition(" ")
        if word in WEEKDAYS:
            day = today - timedelta((today.weekday() - WEEKDAYS.index(word)) % 7)
            latest = 7
        elif word in ("today", "yesterday"):
            day = today - timedelta(int(word == "yesterday"))
        else:
            day = today
            rest = text
            latest = 1
    if not rest:  # as in date(1), a day begins at midnight, and yesterday is a day ago
        return _ago("1 day", now, zone) if text == "yesterday" else _moment(day, time(), zone)
    match = _CLOCK.match(rest)
    if match is None:
        return None
    hour, minute, second, decimals = match.groups()
    clock = time(int(hour), int(minute), int(second or 0))
    if rest[match.end() :]:
        offset = _ZONE.fullmatch(rest, match.end())
        if offset is None or not _DATE.match(text):  # a zone needs a full date
            return None
        return _moment(day, clock, _offset(offset)) + _fraction(decimals)
    found = _moment(day, clock, zone)
    if latest and found > now:
        found = _moment(day - timedelta(latest), clock, zone)
    return found + _fraction(decimals)


def _offset(match: re.Match[str]) -> tzinfo:
    sign, hours, minutes = match.groups()
    east = timedelta(hours=int(hours or 0), minutes=int(minutes or 0))
    return timezone(-east if sign == "-" else east)
