"""Times as people read and write them."""

import click

from dfs.base import durations
from dfs.base.durations import format_duration
from dfs.base.formatting import local_time
from dfs.errors import InvalidArgument

__all__ = ["duration", "format_duration", "local_time"]

LONGEST = 200 * durations.YEAR  # times are stored as 64 bits of nanoseconds


def duration(text: str) -> float:
    """Seconds of a `dfs.base.durations` text; 0 for `never`.  Raises `click.BadParameter`."""
    if text.strip().lower() == "never":
        return 0.0
    try:
        seconds = durations.parse(text).total()
    except InvalidArgument as e:
        raise click.BadParameter(str(e)) from e
    if not 0 < seconds <= LONGEST:
        raise click.BadParameter(f"{text!r} must be more than 0 and at most 200y, or never")
    return float(seconds)
