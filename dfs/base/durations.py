"""The parser of durations that users type: `90`, `15m`, `1h30m`, `1 month and 2 days`.

Options, retention policies and relative times (`... ago`) all use `parse`.
"""

import re
from typing import NamedTuple

from dfs.errors import InvalidArgument

MINUTE, HOUR, DAY = 60, 3600, 86400  # seconds
MONTH, YEAR = 30 * DAY, 365 * DAY  # where no calendar applies
MAX_SECONDS = 10**6 * YEAR
EXAMPLES = "90s, 15m, 1h30m, 2d, 2w, 6mo or 1y"


class Duration(NamedTuple):
    """A duration.  Days and months are separate because their length depends on the calendar."""

    seconds: float = 0
    days: float = 0
    months: float = 0

    def total(self) -> float:
        """In seconds, with 30 days for a month and 365 for a year."""
        years, months = divmod(self.months, 12)
        return self.seconds + self.days * DAY + months * MONTH + years * YEAR


_UNITS = {
    name: unit
    for names, unit in (
        ("s sec secs second seconds", Duration(seconds=1)),
        ("m min mins minute minutes", Duration(seconds=MINUTE)),
        ("h hr hrs hour hours", Duration(seconds=HOUR)),
        ("d day days", Duration(days=1)),
        ("w week weeks", Duration(days=7)),
        ("mo month months", Duration(months=1)),
        ("y year years", Duration(months=12)),
    )
    for name in names.split()
}
_SHORT = {"y": YEAR, "w": 7 * DAY, "d": DAY, "h": HOUR, "m": MINUTE, "s": 1}
_NUMBER = r"\d{1,15}(?:\.\d{1,15})?"
_TERM = re.compile(rf"({_NUMBER}|an?\b)\s*([a-z]+)\s*(?:(?:,|and\b)\s*)?", re.IGNORECASE)


class AmbiguousDuration(InvalidArgument):
    """A capital M, which means months in some programs and minutes in others."""


def parse(text: str) -> Duration:
    """Parse a duration; a bare number means seconds.  Raises `InvalidArgument`."""
    rest = text.strip()
    if re.fullmatch(_NUMBER, rest):
        rest += "s"
    found = Duration()
    at = 0
    while match := _TERM.match(rest, at):
        amount, unit_name = match.groups()
        unit = _UNITS.get(unit_name.lower())
        if unit is None:
            break
        if unit_name == "M":
            raise AmbiguousDuration(
                f"{text.strip()!r} could mean minutes or months: write {amount}m or {amount}mo"
            )
        times = float(amount) if amount[0].isdigit() else 1  # "a" or "an"
        found = Duration(*(have + times * each for have, each in zip(found, unit, strict=True)))
        at = match.end()
    if not at or at < len(rest) or found.total() > MAX_SECONDS:
        raise InvalidArgument(f"{text!r} is not a duration such as {EXAMPLES}")
    return found


def format_duration(seconds: float, units: str = "dhms") -> str:
    """Format seconds for `parse`, in the first of `units` that needs no fraction."""
    unit = next((unit for unit in units if not seconds % _SHORT[unit]), "s")
    return f"{seconds / _SHORT[unit]:.15g}{unit}"
