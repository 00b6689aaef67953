"""The parsers of sizes and durations as types of click options."""

from collections.abc import Callable
from typing import TypeVar

import click

from dfs.base import durations
from dfs.base.sizes import parse_bytes, parse_number
from dfs.errors import InvalidArgument

T = TypeVar("T")
LONGEST = 200 * durations.YEAR  # times are stored as 64 bits of nanoseconds


def parse_value(parse: Callable[[str], T], text: str) -> T:
    """Call a parser, and turn its `InvalidArgument` into a usage error."""
    try:
        return parse(text)
    except InvalidArgument as e:
        raise click.BadParameter(str(e)) from e


def limit_of_bytes(text: str) -> int:
    """Parse a size in bytes; `none` is 0."""
    return parse_value(parse_bytes, text)


def limit_of_files(text: str) -> int:
    """Parse a count; `none` is 0."""
    return parse_value(parse_number, text)


def duration(text: str) -> float:
    """Parse a duration into seconds; `never` is 0."""
    if text.strip().lower() == "never":
        return 0.0
    seconds = parse_value(durations.parse, text).total()
    if not 0 < seconds <= LONGEST:
        raise click.BadParameter(f"{text!r} must be more than 0 and at most 200y, or never")
    return float(seconds)
