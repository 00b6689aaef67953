"""`dfs top`: the arguments. `top_view.py` measures and prints."""

import sys

import click

from dfs.cli.common.invocation import cluster_file, cluster_option, run_async
from dfs.cli.common.units import SecondsType


@click.command()
@click.option(
    "--interval",
    type=SecondsType(click.FloatRange(0.5, 3600)),
    default="2s",
    show_default=True,
    help="The time between two readings, from 0.5s to 1h.",
)
@click.option(
    "-n",
    "--count",
    type=click.IntRange(1),
    metavar="N",
    help="Exit after N reports. [default: no limit on a terminal, and 1 in a pipe or with --json]",
)
@click.option(
    "--rows",
    type=click.IntRange(1),
    default=8,
    show_default=True,
    metavar="N",
    help="Show the N busiest rows of each table. JSON has all rows.",
)
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="Print each report as one line of JSON.")
def top(
    interval: float, count: int | None, rows: int, cluster_path: str | None, as_json: bool
) -> None:
    """Show which volumes and clients cause the load, and how busy each daemon is.

    Rates are measured at the daemons. A client's written bytes count once for each copy that it
    sends. Reads from a client's cache are not counted.
    """
    from dfs.cli.monitoring.top_view import show_load

    if count is None and (as_json or not sys.stdout.isatty()):
        count = 1
    run_async(show_load, cluster_file(cluster_path), interval, count, rows, as_json)
