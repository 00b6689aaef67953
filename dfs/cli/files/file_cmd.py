"""The commands that show a volume's files without a mount: ls, cat, stat and du."""

import os
import stat as stat_bits
import sys
from functools import partial
from typing import TYPE_CHECKING, NotRequired, TypedDict

import click

from dfs.base.formatting import count, human_duration, human_size, local_time, printable
from dfs.cli.common.at import at_option
from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.json_array import echo_json_items
from dfs.cli.display.progress_line import ProgressLine

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.listing import ListingSection
    from dfs.client.filesystem import FileSystem
    from dfs.client.posix.attributes import Attr

KINDS = {8: "file", 4: "directory", 10: "symlink"}  # inode types in JSON output


class AttributesJson(TypedDict):
    """The attributes of a file in JSON output."""

    type: str
    mode: int
    uid: int
    gid: int
    nlink: int
    size: int
    ino: int
    atime_ns: int
    mtime_ns: int
    ctime_ns: int
    btime_ns: int


class DirectoryUsageJson(TypedDict):
    """A row of `dfs du --json`."""

    path: str
    bytes: int
    files: int
    directories: int
    age: NotRequired[float]  # seconds; only with --fast


def _on_volume[T](
    cluster_path: str | None,
    name: str,
    fn: "Callable[[FileSystem], Awaitable[T]]",
    *,
    mode: str = "ro",
    adds: bool = False,
    at: str | None = None,
) -> T:
    """Run `fn(file system)` on a volume; see `dfs.cli.common.client.volume`."""
    from dfs.cli.common.client import volume

    file = cluster_file(cluster_path)

    async def work() -> T:
        async with volume(file, name, mode=mode, adds=adds, at=at) as (fs, _):
            return await fn(fs)

    return run_async(work)


@click.command()
@cluster_option
@json_option
@at_option
@click.option(
    "-l",
    "long",
    is_flag=True,
    help="Show mode, link count, owner, group, size and modification time.",
)
@click.option(
    "-d", "--directory", is_flag=True, help="Show a directory itself instead of its contents."
)
@click.option(
    "-h", "--human-readable", is_flag=True, help="With -l: print sizes with units, such as 1.5 MiB."
)
@click.option("-R", "--recursive", is_flag=True, help="List subdirectories too, as relative paths.")
@click.option(
    "-a",
    "--all",
    "dots",
    is_flag=True,
    help="Also list . and .. of each operand. Other names with a leading dot are always listed.",
)
@click.option(
    "-t",
    "by_time",
    is_flag=True,
    help="Sort by modification time, newest first. With -R, the whole tree is sorted as one list.",
)
@click.option("-r", "--reverse", is_flag=True, help="Reverse the order of the entries.")
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
@click.argument("others", type=LOCATION, nargs=-1, metavar="[VOLUME:/PATH]...")
def ls(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    long: bool,
    directory: bool,
    human_readable: bool,
    recursive: bool,
    dots: bool,
    by_time: bool,
    reverse: bool,
    place: VolumeLocation,
    others: tuple[VolumeLocation, ...],
) -> None:
    """List directories of a volume, or show single files.

    For a pattern, the matches themselves are listed, with their paths. With several operands, the
    files come first, and then each directory under a heading, in the order given.

    \b
    Examples:
      dfs ls -ltrh photos:/docs
      dfs ls 'photos:/**/*.jpg'
      dfs ls --at "2 hours ago" photos:/docs
    """
    from dfs.cli.files.listing import ListingOptions, OperandListing

    listing = OperandListing(
        ListingOptions(
            dots=dots, directory=directory, recursive=recursive, by_time=by_time, reverse=reverse
        )
    )

    async def work(fs: "FileSystem", operand: VolumeLocation, _: "ErrorReporter") -> None:
        await listing.add(fs, operand)

    problems = on_each(cluster_path, (place, *others), work, at=at, globs=False)
    if not as_json:
        for number, section in enumerate(listing.sections()):
            if number:
                click.echo()
            _print_section(section, several=bool(others), long=long, with_units=human_readable)
    elif not listing.is_empty:
        echo_json_items(
            {"name": os.fsdecode(name), **attributes_json(attr), "path": path}
            for section in listing.sections()
            for name, path, attr in section.entries
        )
    problems.finish()


def _print_section(
    section: "ListingSection", *, several: bool, long: bool, with_units: bool
) -> None:
    def size(attr: "Attr") -> str:
        return human_size(attr.size) if with_units and not attr.is_dir else str(attr.size)

    if several and section.directory is not None:
        print_name(os.fsencode(f"{section.directory.text}:"))
    width = max((len(size(entry.attr)) for entry in section.entries), default=0) if long else 0
    for name, path, attr in section.entries:
        if long:
            click.echo(
                f"{stat_bits.filemode(attr.st_mode)} {attr.nlink:3} {attr.uid:5} {attr.gid:5} "
                f"{size(attr):>{width}} {local_time(attr.mtime)} ",
                nl=False,
            )
        print_name(os.fsencode(path) if several and section.directory is None else name)


@click.command()
@cluster_option
@at_option
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def cat(cluster_path: str | None, at: str | None, places: tuple[VolumeLocation, ...]) -> None:
    """Write files of a volume to standard output, in the order given.

    \b
    Example:
      dfs cat photos:/docs/notes.txt
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.cli.display.output import standard_output

    out = standard_output()

    async def work(fs: "FileSystem", place: VolumeLocation, _: "ErrorReporter") -> None:
        await out.write_file(fs, (await stat_location(fs, place)).ino)

    on_each(cluster_path, places, work, at=at, exports=True).finish()


@click.command()
@cluster_option
@json_option
@at_option
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
def stat(cluster_path: str | None, as_json: bool, at: str | None, place: VolumeLocation) -> None:
    """Show the mode, owner, size and timestamps of a file in a volume.

    A symbolic link is shown itself, with its target.

    \b
    Example:
      dfs stat photos:/docs/report.pdf
    """
    from dfs.cli.common.lookup import prefix_errors, stat_location

    async def work(fs: "FileSystem") -> "tuple[Attr, bytes]":
        with prefix_errors(place):
            attr = await stat_location(fs, place, follow=False)
            return attr, await fs.readlink(attr.ino) if attr.is_symlink else b""

    attr, target = _on_volume(cluster_path, place.volume, work, at=at)
    if as_json:
        extra = {"target": os.fsdecode(target)} if attr.is_symlink else {}
        echo_json({"path": place.text, **attributes_json(attr), **extra})
        return
    arrow = f" -> {printable(os.fsdecode(target))}" if attr.is_symlink else ""
    click.echo(f"{place}{arrow}")
    click.echo(
        f"  {stat_bits.filemode(attr.st_mode)} ({attr.mode:04o})  "
        f"owner {attr.uid}:{attr.gid}  links {attr.nlink}  inode {attr.ino}"
    )
    click.echo(f"  size     {attr.size} ({human_size(attr.size)})")
    times = {"atime": attr.atime, "mtime": attr.mtime, "ctime": attr.ctime, "btime": attr.btime}
    for name, time_ns in times.items():
        click.echo(f"  {name}    {local_time(time_ns)}")


@click.command()
@cluster_option
@json_option
@at_option
@click.option(
    "-h",
    "--human-readable",
    is_flag=True,
    help="Accepted for compatibility with du(1). Sizes always have units.",
)
@click.option(
    "-s", "--summarize", is_flag=True, help="Show only the total of each path. This is the default."
)
@click.option(
    "-d",
    "--max-depth",
    type=click.IntRange(0),
    default=0,
    metavar="N",
    help="Also show the directories up to N levels below each path.",
)
@click.option(
    "--fast",
    is_flag=True,
    help="Take the totals from a metadata node instead of visiting every file, and show their age."
    " The first use counts the whole volume once.",
)
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def du(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    human_readable: bool,
    summarize: bool,
    max_depth: int,
    fast: bool,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Show the total size of the files under each path.

    The total counts file sizes, before compression and replication.

    \b
    Example:
      dfs du photos:/docs
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.cli.files.fast_du import fast_usages
    from dfs.client.paths import directory_usages
    from dfs.system.scheduling.pacing import Paced
    from dfs.system.scratch_list import ScratchList

    if summarize and max_depth:
        raise click.UsageError("--summarize and --max-depth exclude each other")
    if fast and at is not None:
        raise click.UsageError("--fast knows only the present state of a volume: omit it or --at")
    sums = ScratchList[DirectoryUsageJson]()

    async def work(fs: "FileSystem", place: VolumeLocation, problems: "ErrorReporter") -> None:
        attr = await stat_location(fs, place, follow=False)
        if fast and attr.is_dir:
            async for found in fast_usages(fs, place.volume, place.path, attr.ino, max_depth):
                show(place._replace(path=found[0]), *found[1:])
            return
        with ProgressLine(f"measuring {place}") as line:
            usage = await directory_usages(
                fs,
                place.path,
                attr,
                max_depth,
                problems.below(place),
                partial(line.update, "files"),
            )
        async for path, totals in Paced(usage):
            show(place._replace(path=path), totals, 0.0 if fast else None)

    def show(top: VolumeLocation, totals: tuple[int, int, int], age: float | None) -> None:
        size, files, directories = totals
        if as_json:
            row = DirectoryUsageJson(
                path=top.text, bytes=size, files=files, directories=directories
            )
            if age is not None:
                row["age"] = round(age, 3)
            sums.append(row)
        else:
            counts = f"{count(files, 'file')}, {count(directories, 'directory')}"
            when = "" if age is None else f", as of {human_duration(age)} ago"
            click.echo(f"{human_size(size):>10}  {counts}{when}  {top}")

    problems = on_each(cluster_path, places, work, at=at)
    if as_json:
        echo_json_items(sums)
    problems.finish()


def print_name(name: bytes) -> None:
    """Print a name on its own line. A terminal gets control characters escaped."""
    click.echo(printable(os.fsdecode(name)) if sys.stdout.isatty() else name)


def attributes_json(attr: "Attr") -> AttributesJson:
    """Return the attributes of a file as the JSON output has them."""
    return {
        "type": KINDS.get(attr.kind, "special"),
        "mode": attr.mode,
        "uid": attr.uid,
        "gid": attr.gid,
        "nlink": attr.nlink,
        "size": attr.size,
        "ino": attr.ino,
        "atime_ns": attr.atime,
        "mtime_ns": attr.mtime,
        "ctime_ns": attr.ctime,
        "btime_ns": attr.btime,
    }
