"""The commands that create, rename and remove directory entries: mkdir, mv and rm."""

from typing import TYPE_CHECKING

import click

from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    run_async,
)
from dfs.cli.common.location import LOCATION, SourcesCommand, VolumeLocation
from dfs.cli.files.file_cmd import print_name

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem


@click.command()
@cluster_option
@click.option(
    "-p",
    "--parents",
    is_flag=True,
    help="Create missing parent directories, and accept a directory that exists.",
)
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def mkdir(cluster_path: str | None, parents: bool, places: tuple[VolumeLocation, ...]) -> None:
    """Create directories in a volume.

    \b
    Example:
      dfs mkdir -p photos:/2026/summer
    """
    from dfs.cli.files.entry_changes import make_directory

    async def work(fs: "FileSystem", place: VolumeLocation, _: "ErrorReporter") -> None:
        await make_directory(fs, place, parents=parents)

    on_each(cluster_path, places, work, mode="rw", adds=True, globs=False).finish()


@click.command(cls=SourcesCommand)
@cluster_option
@click.option("-f", "--force", is_flag=True, help="Replace existing files without a warning.")
@click.option(
    "-n", "--no-clobber", is_flag=True, help="Replace nothing: an existing name is an error."
)
@click.option("-g", "--glob", is_flag=True, help="Expand patterns such as *.jpg in the sources.")
@click.argument("sources", type=LOCATION, nargs=-1, required=True, metavar="SOURCE...")
@click.argument("target", type=LOCATION)
def mv(
    cluster_path: str | None,
    sources: tuple[VolumeLocation, ...],
    target: VolumeLocation,
    force: bool,
    no_clobber: bool,
    glob: bool,
) -> None:
    """Rename SOURCE to TARGET, or move each SOURCE into the directory TARGET.

    All paths must be in the same volume. Like mv(1), and unlike `dfs put`, the command replaces an
    existing file unless you pass -n. A SOURCE that cannot be moved is reported and skipped, and
    the exit status is 1. Unlike in mv(1), moving a path onto itself is no error.

    \b
    Examples:
      dfs mv photos:/report.pdf photos:/docs/
      dfs mv -n --glob 'photos:/inbox/*.jpg' photos:/2026/
    """
    from dfs.cli.common.client import volume
    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.entry_changes import OperandMover

    if any(source.volume != target.volume for source in sources):
        raise click.UsageError(
            "mv works within one volume: to move files between volumes, use dfs cp and dfs rm"
        )
    if force and no_clobber:
        raise click.UsageError("-f and -n contradict each other: omit one")
    file = cluster_file(cluster_path)
    problems = ErrorReporter()

    async def work() -> None:
        async with volume(file, target.volume) as (fs, _):
            mover = OperandMover(fs, force=force, no_clobber=no_clobber, glob=glob)
            await mover.run(sources, target, problems)

    run_async(work)
    problems.finish()


@click.command()
@cluster_option
@click.option("-r", "--recursive", is_flag=True, help="Remove directories and their contents.")
@click.option("-f", "--force", is_flag=True, help="Ignore paths that do not exist.")
@click.option("-g", "--glob", is_flag=True, help="Expand patterns such as *.tmp in the paths.")
@click.option("-n", "--dry-run", is_flag=True, help="List the paths instead of removing them.")
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def rm(
    cluster_path: str | None,
    recursive: bool,
    force: bool,
    glob: bool,
    dry_run: bool,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Remove files or directories from a volume.

    Snapshots and restore points keep the removed files. `dfs restore` brings them back, and
    `dfs history purge` removes them from the history.

    A pattern is taken literally unless you pass --glob. A path that ends in `.` or `..` is refused.
    Unlike in rm(1), so is LINK/, a symbolic link to a directory with a trailing slash.

    \b
    Examples:
      dfs rm -r photos:/docs photos:/old.txt
      dfs rm --glob --dry-run 'photos:/**/*.tmp'
    """
    from dfs.cli.files.entry_changes import OperandRemover

    preview = print_name if dry_run else None
    remover = OperandRemover(recursive=recursive, force=force, glob=glob, preview=preview)
    mode = "ro" if dry_run else "rw"
    on_each(cluster_path, places, remover.remove, mode=mode, globs=glob).finish()
