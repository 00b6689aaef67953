"""Runs a command on each of its `VOLUME:/PATH` operands."""

from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING

from dfs.cli.common.invocation import (
    cluster_file,
    run_async,
)
from dfs.cli.common.location import VolumeLocation

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem


def on_each(
    cluster_path: str | None,
    places: "Iterable[VolumeLocation]",
    fn: "Callable[[FileSystem, VolumeLocation, ErrorReporter], Awaitable[None]]",
    *,
    mode: str = "ro",
    adds: bool = False,
    at: str | None = None,
    globs: bool = True,
    exports: bool = False,
) -> "ErrorReporter":
    """Run `fn` on each location in turn.  An error is reported and does not stop the others."""
    from dfs.cli.common.client import volume
    from dfs.cli.common.lookup import expand_locations, prefix_errors
    from dfs.cli.display.problems import ErrorReporter

    file = cluster_file(cluster_path)
    problems = ErrorReporter()

    async def work(name: str, places: list[VolumeLocation]) -> None:
        async with volume(file, name, mode=mode, adds=adds, at=at, exports=exports) as (fs, _):
            for operand in places:
                with problems.reporting():
                    for place in await expand_locations(fs, operand) if globs else [operand]:
                        with problems.reporting(), prefix_errors(place):
                            await fn(fs, place, problems)

    for name, group in groupby(places, attrgetter("volume")):
        with problems.reporting():
            run_async(work, name, list(group))
    return problems
