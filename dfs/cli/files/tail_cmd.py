"""`dfs tail`, which prints the end of files and follows their growth."""

import re
from typing import TYPE_CHECKING

import click

from dfs.base.sizes import parse_bytes
from dfs.cli.common.at import at_option
from dfs.cli.common.invocation import cluster_file, cluster_option, run_async
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.units import SecondsType
from dfs.errors import InvalidArgument

if TYPE_CHECKING:
    from dfs.cli.files.tailing import TailAmount

DEFAULT_LINES = 10


def _amount(text: str) -> "TailAmount":
    from dfs.cli.files.tailing import TailAmount

    wrong = click.BadParameter(f"{text!r} is not an amount such as 20, +20 or 4K")
    match = re.fullmatch(r"(?P<sign>[-+]?)(?P<number>[0-9]{1,19}[A-Za-z]*)", text)
    if match is None:
        raise wrong
    try:
        number = parse_bytes(match["number"]) if match["number"].strip("0") else 0
    except InvalidArgument:
        raise wrong from None
    return TailAmount(number, from_start=match["sign"] == "+")


class _TailCommand(click.Command):
    """Accepts the traditional `tail -20` and `tail +20`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and re.fullmatch(r"[-+][0-9]+", args[0]):
            args = ["-n", *args]
        return super().parse_args(ctx, args)


@click.command(cls=_TailCommand)
@cluster_option
@at_option
@click.option(
    "-n",
    "--lines",
    type=_amount,
    metavar="[+]N",
    help=f"Print the last N lines, or with + start at line N. [default: {DEFAULT_LINES}]",
)
@click.option(
    "-c",
    "--bytes",
    "size",
    type=_amount,
    metavar="[+]SIZE",
    help="Print the last SIZE bytes, or with + start at that byte. The first byte is +1.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing what is appended to the files.")
@click.option(
    "-s",
    "--sleep-interval",
    type=SecondsType(click.FloatRange(0.01)),
    default=1.0,
    help="With -f: the time between checks. [default: 1s]",
)
@click.option("-q", "--quiet", is_flag=True, help="Print no headings for several files.")
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def tail(
    cluster_path: str | None,
    at: str | None,
    lines: "TailAmount | None",
    size: "TailAmount | None",
    follow: bool,
    sleep_interval: float,
    quiet: bool,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Write the end of files of a volume to standard output.

    As in tail(1), -f stays with a file that is renamed, and starts again if the file shrinks. It
    does not switch to a new file of the same name, such as one that `dfs put -f` creates.

    \b
    Examples:
      dfs tail -n 20 photos:/docs/notes.txt
      dfs tail -f 'logs:/*.log'
    """
    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.tailing import TailAmount, TailPrinter

    if lines and size:
        raise click.UsageError("--lines and --bytes exclude each other")
    if follow and at is not None:
        raise click.UsageError("a past state does not grow: omit --follow or --at")
    problems = ErrorReporter()
    printer = TailPrinter(
        size or lines or TailAmount(DEFAULT_LINES),
        problems,
        in_lines=size is None,
        quiet=quiet,
        interval=sleep_interval if follow else None,
    )
    run_async(printer.run, cluster_file(cluster_path), places, at)
    problems.finish()
