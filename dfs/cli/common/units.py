"""The parsers of sizes and durations as types of click options."""

import math
from collections.abc import Callable
from typing import Any

import click

from dfs.base import durations
from dfs.base.sizes import parse_bytes, parse_number
from dfs.errors import InvalidArgument

MAX_DURATION = 200 * durations.YEAR  # times are stored as 64 bits of nanoseconds


def parse_value[T](parse: Callable[[str], T], text: str) -> T:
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
    if not 0 < seconds <= MAX_DURATION:
        raise click.BadParameter(f"{text!r} must be more than 0 and at most 200y, or never")
    return float(seconds)


class SecondsType(click.types.FloatParamType):
    """A duration in seconds. A bare number may have any form that `float` accepts."""

    name = "duration"

    def __init__(self, allowed: click.FloatRange | None = None) -> None:
        self._allowed = allowed or click.FLOAT

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """See `click.ParamType`."""
        try:
            seconds = float(value)
        except ValueError:
            seconds = parse_value(durations.parse, value).total()
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a duration such as {durations.EXAMPLES}")
        return self._allowed.convert(seconds, param, ctx)


class MebibytesType(click.IntRange):
    """A size that is rounded down to MiB. A bare number means MiB."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """See `click.ParamType`."""
        if str(value)[-1:].isalpha():
            text = value
            value = limit_of_bytes(value) >> 20
            if value < (self.min or 0):
                self.fail(f"{text!r} is too small: write a size of at least {self.min}M")
        return super().convert(value, param, ctx)
