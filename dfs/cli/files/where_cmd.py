"""`dfs where`, which shows the servers that have the data of a file."""

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from dfs.base.formatting import human_size
from dfs.cli.common.at import at_option
from dfs.cli.common.invocation import cluster_option, echo_json, json_option
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.tables import print_table
from dfs.cli.files.file_cmd import on_each

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem
    from dfs.client.locations import CopyLocation, FileLocation, RangeLocation


@click.command()
@cluster_option
@json_option
@at_option
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def where(
    cluster_path: str | None, as_json: bool, at: str | None, places: tuple[VolumeLocation, ...]
) -> None:
    """Show which servers have the data of files, and which copies are missing.

    The command asks every chunkserver, and prints one line for each byte range. A fragment is
    shown as INDEX:SERVER. No data is read, so use `dfs fsck` to find corruption. The exit status
    does not depend on the state of the data. The command needs access to all volumes.

    \b
    States:
      healthy      every assigned server has its replica or fragment
      degraded     the data can be read, but an assigned server lacks it or is unreachable
      unavailable  the data cannot be read, but an unreachable server may have it
      lost         all servers answered, and too few have the data

    \b
    Examples:
      dfs where photos:/summer/beach.jpg
      dfs where --at year-end --json 'photos:/summer/*.jpg'
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.client.locations import locate_file

    documents: list[dict[str, Any]] = []

    async def work(fs: "FileSystem", place: VolumeLocation, _: "ErrorReporter") -> None:
        found = await locate_file(fs.session, (await stat_location(fs, place)).ino)
        if as_json:
            documents.append({"path": place.text, **asdict(found)})
        else:
            _print_file(place, found)

    problems = on_each(cluster_path, places, work, at=at)
    if as_json:
        echo_json(documents)
    problems.finish()


def _print_file(place: VolumeLocation, found: "FileLocation") -> None:
    click.echo(f"{place}: {human_size(found.size)}, {found.state}")
    if found.ranges:
        head = ("OFFSET", "LENGTH", "STORED", "CHUNK", "STATE", "SERVERS")
        print_table([head, *map(_row, found.ranges)], right=(0, 1))
    if found.unreachable:
        click.echo(f"no answer from {', '.join(found.unreachable)}")


def _row(part: "RangeLocation") -> tuple[str, ...]:
    start = str(part.offset), str(part.length), part.scheme or part.kind
    if part.chunk is None:
        return *start, "-", "-", "in the metadata" if part.kind == "inline" else "-"
    return *start, part.chunk[:16], part.state, ", ".join(map(_server, part.copies))


def _server(copy: "CopyLocation") -> str:
    name = copy.node if copy.fragment is None else f"{copy.fragment}:{copy.node}"
    note = copy.state if copy.role == "assigned" else copy.role
    return name if note == "present" else f"{name} ({note})"
