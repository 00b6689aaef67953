"""`dfs df`, which shows the size and the free space of volumes."""

from typing import TYPE_CHECKING

import click

from dfs.base.formatting import human_size, printable
from dfs.cli.common.completion import volumes_and_locations
from dfs.cli.common.invocation import cluster_file, cluster_option, json_option, run_async
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.json_array import echo_json_items
from dfs.cli.display.tables import print_table

if TYPE_CHECKING:
    from dfs.cli.files.free_space import FreeSpaceJson


def _location(text: str) -> VolumeLocation:
    is_name = ":" not in text and "/" not in text
    return LOCATION.convert(f"{text}:/" if is_name else text, None, None)


@click.command()
@cluster_option
@json_option
@click.option(
    "-h", "--human-readable", is_flag=True, help="Print sizes with units, such as 1.5 MiB."
)
@click.option("-i", "--inodes", is_flag=True, help="Show inodes instead of bytes.")
@click.argument(
    "places",
    type=_location,
    nargs=-1,
    metavar="[VOLUME[:/PATH]]...",
    shell_complete=volumes_and_locations,
)
def df(
    cluster_path: str | None,
    as_json: bool,
    human_readable: bool,
    inodes: bool,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Show the size and the free space of volumes, as df(1) does on a mount.

    The size is the quota that applies to the path. Without a quota, the figures are those of the
    whole cluster, at the volume's redundancy. Whatever is not available counts as used. For a
    block volume, the figures describe its image and not the file system in it.

    Without operands, all volumes are shown. Encrypted volumes need no key.

    \b
    Examples:
      dfs df -h
      dfs df -i photos:/docs
    """
    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.free_space import read_free_space

    def size(number: int | None) -> str:
        if number is None:
            return "?"
        return human_size(number) if human_readable else str(number >> 10)

    def cells(row: "FreeSpaceJson") -> list[str]:
        if inodes:
            counts = row["total_inodes"], row["used_inodes"], row["free_inodes"]
            return [*map(str, counts), _percent(row["used_inodes"], row["total_inodes"])]
        sizes = row["total_bytes"], row["used_bytes"], row["free_bytes"]
        return [*map(size, sizes), _percent(row["used_bytes"], row["total_bytes"])]

    problems = ErrorReporter()
    rows = run_async(read_free_space, cluster_file(cluster_path), places, problems)
    if as_json:
        echo_json_items(rows)
    elif rows:
        head = ["Path", "Size" if human_readable else "1K-blocks", "Used", "Available", "Use%"]
        if inodes:
            head = ["Path", "Inodes", "IUsed", "IFree", "IUse%"]
        body = [[printable(row["path"]), *cells(row)] for row in rows]
        print_table([head, *body], right=range(1, len(head)))
    elif not problems.count:
        click.echo("there are no volumes: create one with `dfs volume create NAME`", err=True)
    problems.finish()


def _percent(used: int, total: int | None) -> str:
    """Round up, as df(1) does."""
    return f"{-(-100 * used // total)}%" if total else "-"
