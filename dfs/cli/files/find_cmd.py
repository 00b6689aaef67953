"""`dfs find`, which searches a volume by name, type, size and time."""

import contextlib
import os
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING

import click

from dfs.cli.common.at import at_option
from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import cluster_option, json_option, writing_stdout
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.units import limit_of_bytes, parse_value
from dfs.cli.display.json_array import json_array
from dfs.cli.files.file_cmd import attributes_json, print_name

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem
    from dfs.client.posix.attributes import Attr

TYPES = {"f": 8, "d": 4, "l": 10, "p": 1, "s": 12, "b": 6, "c": 2}  # as in `Attr.kind`


def _size_test(text: str) -> Callable[[int], bool]:
    number = text[1:] if text.startswith(("+", "-")) else text
    limit = 0 if number == "0" else limit_of_bytes(number)
    if text.startswith("+"):
        return lambda size: size > limit
    if text.startswith("-"):
        return lambda size: size < limit
    return lambda size: size == limit


def _time(text: str) -> int:
    from dfs.base.clock import SystemClock
    from dfs.client.history import timespec

    parse = partial(timespec.parse, now=SystemClock().time_ns())
    moment = parse_value(parse, text)
    if moment is None:
        moment = parse_value(parse, f"{text} ago")
    if moment is None:
        raise click.BadParameter(f'{text!r} is not a time, such as 30d, "2 days ago" or 2026-12-23')
    return moment


@click.command()
@cluster_option
@json_option
@at_option
@click.option(
    "--name",
    "names",
    multiple=True,
    metavar="PATTERN",
    help="The last part of the path matches this pattern.",
)
@click.option(
    "--type",
    "kinds",
    multiple=True,
    type=click.Choice(list(TYPES)),
    help="File, directory, symbolic link, pipe, socket, block device or character device.",
)
@click.option(
    "--size",
    "sizes",
    type=_size_test,
    multiple=True,
    metavar="SIZE",
    help="A regular file of more than (+10M), less than (-10M) or exactly this size.",
)
@click.option(
    "--newer",
    multiple=True,
    type=_time,
    metavar="TIME",
    help='Modified after TIME, such as 2026-12-23, "2 days ago" or just 2d.',
)
@click.option("--older", multiple=True, type=_time, metavar="TIME", help="Not modified after TIME.")
@click.option("--max-depth", type=click.IntRange(0), metavar="N", help="Descend at most N levels.")
@click.option("-0", "--print0", is_flag=True, help="End each path with a NUL byte, for xargs -0.")
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def find(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    names: tuple[str, ...],
    kinds: tuple[str, ...],
    sizes: tuple[Callable[[int], bool], ...],
    newer: tuple[int, ...],
    older: tuple[int, ...],
    max_depth: int | None,
    print0: bool,
    places: tuple[VolumeLocation, ...],
) -> None:
    """List the paths at and below each path that meet all conditions.

    A condition can be repeated. Symbolic links are not followed.

    \b
    Examples:
      dfs find photos:/ --name '*.jpg' --size +10M
      dfs find photos:/tmp --type f --older 30d --print0 | xargs -0r dfs rm
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.client.paths import walk

    if print0 and as_json:
        raise click.UsageError("--print0 and --json exclude each other")

    def matches(place: VolumeLocation, attr: "Attr") -> bool:
        return (
            all(fnmatchcase(os.fsdecode(place.name), name) for name in names)
            and all(attr.kind == TYPES[kind] for kind in kinds)
            and all(attr.is_file and test(attr.size) for test in sizes)
            and all(attr.mtime > time for time in newer)
            and all(attr.mtime <= time for time in older)
        )

    async def work(fs: "FileSystem", top: VolumeLocation, problems: "ErrorReporter") -> None:
        start = await stat_location(fs, top, follow=False)
        entries = walk(fs, top.path, start, problems.below(top), max_depth=max_depth)
        async with contextlib.aclosing(entries):
            async for path, attr in entries:
                place = top._replace(path=path)
                if not matches(place, attr):
                    continue
                with writing_stdout():
                    if as_json:
                        append({"path": place.text, **attributes_json(attr)})
                    elif print0:
                        click.echo(os.fsencode(place.text) + b"\0", nl=False)
                    else:
                        print_name(os.fsencode(place.text))

    with json_array(enabled=as_json) as append:
        problems = on_each(cluster_path, places, work, at=at)
    problems.finish()
