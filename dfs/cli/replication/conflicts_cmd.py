"""`dfs conflicts`, which lists and resolves the conflicts of an active-active volume."""

import os
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import human_size, local_time, printable
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    json_option,
    quorum_timeout,
    run_async,
)
from dfs.cli.display.json_array import echo_json_items
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.display.tables import table_lines
from dfs.cli.replication import geo
from dfs.errors import Busy, InvalidArgument, NotFound

if TYPE_CHECKING:
    from dfs.geo.conflicts import FileConflict


class ConflictVersionJson(TypedDict):
    """One site's version of a path."""

    path: str
    site: str
    mtime: int
    size: int
    is_dir: bool


class ConflictJson(TypedDict):
    """A path that has several versions."""

    path: str
    versions: list[ConflictVersionJson]


@click.command()
@cluster_option
@json_option
@click.option(
    "--keep",
    metavar="SITE|newest|both",
    help="Resolve the conflicts: keep that site's version or the newest one, and delete the "
    "others. `both` gives each copy an ordinary name, such as report.busan.txt.",
)
@geo.volume_argument
@click.argument("path", default="/")
def conflicts(
    cluster_path: str | None, as_json: bool, keep: str | None, volume: str, path: str
) -> None:
    """List or resolve the conflicts at or below PATH in VOLUME.

    When two sites change a file concurrently, one version keeps the name, and the other becomes
    NAME.conflict-SITE-ID. Resolving a conflict at one site resolves it everywhere. Removing or
    renaming the copy with `rm` or `mv` resolves it too.

    \b
    Examples:
      dfs conflicts photos
      dfs conflicts photos /report.txt --keep busan
    """
    from dfs.cli.common.client import session_name
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.session.session import open_session
    from dfs.geo.conflicts import find_conflicts, resolve_conflict
    from dfs.geo.control import require_site
    from dfs.system.scheduling.pacing import Paced
    from dfs.system.scratch import Scratch, ScratchSorter

    problems = ErrorReporter()
    timeout = quorum_timeout()
    if ":" in volume and path == "/":
        volume, _, path = volume.partition(":")

    async def work() -> "ScratchSorter[FileConflict]":
        async with reached(cluster_file(cluster_path)) as cluster:
            info, _ = await find_volume(cluster, volume, timeout=timeout)
            if info.params:  # A user cannot read the registry.
                require_site(info)
            found = await find_conflicts(cluster, info.volume_id, timeout, path, line.update)
            if keep is None or not found:
                return found
            resolved: ScratchSorter[FileConflict] = ScratchSorter(Scratch())
            by = session_name(cluster)
            async with open_session(cluster, info.volume_id, name=by, deadline=timeout) as session:
                async for conflict in Paced(found):
                    line.update("resolved", len(resolved), len(found))
                    try:
                        kept = await resolve_conflict(session, conflict, keep)
                    except (Busy, InvalidArgument, NotFound) as e:
                        problems.report(e)
                    else:
                        resolved.add(conflict._replace(versions=kept))
            return resolved

    with ProgressLine(f"conflicts of {volume}") as line:
        shown = run_async(work)
    if as_json:
        echo_json_items(map(_as_dict, shown))
    elif not shown and not problems.count:
        click.echo(printable(f"{volume}:{path} has no conflicts"), err=True)
    else:
        for conflict in shown:
            click.echo(printable(conflict.path()) + ("" if keep is None else " is resolved; kept:"))
            click.echo("\n".join(_lines(conflict)))
    problems.finish()


def _lines(conflict: "FileConflict") -> list[str]:
    rows = []
    for version in conflict.versions:
        size = "directory" if version.is_dir else human_size(version.size)
        name = printable(os.fsdecode(version.name))
        rows.append(["", version.site, local_time(version.mtime), size, name])
    return table_lines(rows)


def _as_dict(conflict: "FileConflict") -> ConflictJson:
    versions: list[ConflictVersionJson] = [
        {
            "path": conflict.path(v.name),
            "site": v.site,
            "mtime": v.mtime,
            "size": v.size,
            "is_dir": v.is_dir,
        }
        for v in conflict.versions
    ]
    return {"path": conflict.path(), "versions": versions}
