"""The option `--at`, and other options that select a snapshot or a point in time."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

_HELP = "Read the volume as it was at TIME."
TIME_SYNTAX = (
    'TIME is a snapshot name, a relative time ("2 hours ago", "yesterday 14:00", "monday"), a date'
    ' ("2026-12-23 14:30", 2026-12-23T14:30+01:00) or @UNIXTIME. A time is local unless it has a'
    " zone, and selects the newest restore point or snapshot that is not later. Write snapshot:NAME"
    " or time:TIME if the text could be either."
)


def _complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> "list[CompletionItem]":
    """Complete the restore points of the volume that the command line names."""
    from dfs.cli.common.completion import restore_point_names

    # click leaves the operands in `ctx.args` if the line ends in an option without its value.
    for value in (*ctx.args, ctx.params.get("volume"), ctx.params.get("place")):
        if value:
            return restore_point_names(ctx, str(value).partition(":")[0], incomplete)
    return []


def time_option[F: Callable[..., object]](
    name: str, *, text: str = _HELP, syntax: str = TIME_SYNTAX, required: bool = False
) -> Callable[[F], F]:
    """Return a decorator that adds an option for a time or a snapshot name."""
    return click.option(
        name,
        metavar="TIME",
        shell_complete=_complete,
        required=required,
        help=f"{text} {syntax}",
    )


def at_option[F: Callable[..., object]](command: F) -> F:
    """Add the option `--at` to a command."""
    return time_option("--at")(command)
