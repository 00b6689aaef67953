"""`dfs.base.sizes` as types of options."""

from collections.abc import Callable

import click

from dfs.base.sizes import parse_bytes, parse_number
from dfs.errors import InvalidArgument


def limit_of_bytes(text: str) -> int:
    """See `parse_bytes`; raises `click.BadParameter`."""
    return _told(parse_bytes, text)


def limit_of_files(text: str) -> int:
    """See `parse_number`; raises `click.BadParameter`."""
    return _told(parse_number, text)


def _told(parse: Callable[[str], int], text: str) -> int:
    try:
        return parse(text)
    except InvalidArgument as e:
        raise click.BadParameter(str(e)) from e
