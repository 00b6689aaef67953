"""`dfs where`, which shows the servers that have the data of a file."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from dfs.base.formatting import human_size
from dfs.cli.common.at import at_option
from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import cluster_option, json_option
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.tables import print_table

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem
    from dfs.client.locations import CopyLocation, FileLocation, RangeLocation

ROWS = 16384  # ranges that are aligned and printed together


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
    from dfs.cli.display.progress_line import ProgressLine
    from dfs.client.locations import locate_ranges
    from dfs.system.scratch import Scratch, ScratchSorter

    begun = False

    async def work(fs: "FileSystem", place: VolumeLocation, _: "ErrorReporter") -> None:
        nonlocal begun
        attr = await stat_location(fs, place)
        progress = ProgressLine(str(place))
        with Scratch() as scratch:  # The ranges wait here, because their summary comes first.
            waiting = ScratchSorter[tuple[int, Any]](scratch)

            def keep(part: "RangeLocation") -> None:
                waiting.add((part.offset, json.dumps(asdict(part)) if as_json else _row(part)))
                progress.update("MiB", part.offset >> 20, attr.size >> 20)

            with progress:
                found = await locate_ranges(fs.session, attr.ino, keep)
            ranges = (shown for _, shown in waiting)
            if as_json:
                click.echo("," if begun else "[")
                begun = True
                await _print_json(place, found, ranges)
            else:
                await _print_file(place, found, ranges)

    problems = on_each(cluster_path, places, work, at=at)
    if as_json:
        click.echo("\n]" if begun else "[]")
    problems.finish()


async def _print_json(place: VolumeLocation, found: "FileLocation", ranges: Iterator[str]) -> None:
    import trio

    summary = {"path": place.text, **asdict(found)}
    del summary["ranges"]
    click.echo(f' {json.dumps(summary).removesuffix("}")}, "ranges": [', nl=False)
    comma = ""
    while page := [f"\n  {part}" for part in islice(ranges, ROWS)]:
        click.echo(comma + ",".join(page), nl=False)
        comma = ","
        await trio.lowlevel.checkpoint()
    click.echo("]}", nl=False)


async def _print_file(
    place: VolumeLocation, found: "FileLocation", rows: Iterator[tuple[str, ...]]
) -> None:
    import trio

    click.echo(f"{place}: {human_size(found.size)}, {found.state}")
    head = [("OFFSET", "LENGTH", "STORED", "CHUNK", "STATE", "SERVERS")]
    while page := list(islice(rows, ROWS)):
        print_table([*head, *page], right=(0, 1))
        head = []
        await trio.lowlevel.checkpoint()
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
