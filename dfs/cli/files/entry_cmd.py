"""The commands that create, rename and remove directory entries: mkdir, mv and rm."""

import errno
import os
from functools import partial
from typing import TYPE_CHECKING

import click

from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    run_async,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.files.file_cmd import print_name
from dfs.errors import AlreadyExists, FsError, InvalidArgument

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
    from dfs.client.paths import make_directories, resolve_parent
    from dfs.client.transfer.preserve import caller
    from dfs.system.umask import current_umask

    async def work(fs: "FileSystem", place: VolumeLocation, _: "ErrorReporter") -> None:
        if parents:
            await make_directories(fs, place.path, caller=caller())
            return
        if place.path == b"/":
            raise AlreadyExists(f"{place} is the root of the volume, which always exists")
        parent, name = await resolve_parent(fs, place.path)
        await fs.mkdir(parent, name, 0o777, caller(), umask=current_umask())

    on_each(cluster_path, places, work, mode="rw", adds=True, globs=False).finish()


@click.command()
@cluster_option
@click.argument("source", type=LOCATION)
@click.argument("target", type=LOCATION)
def mv(cluster_path: str | None, source: VolumeLocation, target: VolumeLocation) -> None:
    """Rename SOURCE to TARGET, or move it into the directory TARGET.

    Both paths must be in the same volume.

    \b
    Example:
      dfs mv photos:/report.pdf photos:/docs/
    """
    from dfs.cli.common.client import volume
    from dfs.cli.common.lookup import final_target, lstat_location, prefix_errors
    from dfs.client.paths import resolve_parent

    if source.volume != target.volume:
        raise click.UsageError(
            "mv works within one volume: to move files between volumes, use dfs cp and dfs rm"
        )

    if source.path == b"/":
        raise InvalidArgument(f"{source} is the root of the volume, which cannot be moved")

    file = cluster_file(cluster_path)

    async def work() -> None:
        async with volume(file, source.volume) as (fs, _):
            await move(fs)

    async def move(fs: "FileSystem") -> None:
        with prefix_errors(source):
            moved = await lstat_location(fs, source)
            parent, name = await resolve_parent(fs, source.path)
        with prefix_errors(target):
            into = await final_target(fs, moved, name, target)
            new_parent, new_name = await resolve_parent(fs, into.path)
            await fs.rename(parent, name, new_parent, new_name)

    run_async(work)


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

    \b
    Examples:
      dfs rm -r photos:/docs photos:/old.txt
      dfs rm --glob --dry-run 'photos:/**/*.tmp'
    """

    from dfs.cli.common.lookup import lstat_location
    from dfs.client.paths import resolve_parent
    from dfs.client.transfer.globs import has_wildcards
    from dfs.client.treeremoval import remove_tree

    last_tree: str | None = None

    async def work(fs: "FileSystem", place: VolumeLocation, problems: "ErrorReporter") -> None:
        nonlocal last_tree
        if glob and last_tree is not None and place.text.startswith(last_tree):
            return  # it went with the previous match
        if place.path == b"/":
            raise InvalidArgument(
                f"{place} is the root of the volume: name the entries in it, or use `dfs volume "
                f"delete {place.volume}`"
            )
        try:
            attr = await lstat_location(fs, place)
            if attr.is_dir:
                if not recursive:
                    raise InvalidArgument(f"{place} is a directory: use -r")
                last_tree = f"{place.text}/"
            if dry_run:
                print_name(os.fsencode(place.text))
            elif recursive:
                with ProgressLine(f"removing {place}") as line:
                    await remove_tree(
                        fs, place.path, problems.below(place), partial(line.update, "files")
                    )
            else:
                await fs.unlink(*await resolve_parent(fs, place.path))
        except FsError as e:
            if force and e.errno == errno.ENOENT:
                return
            if e.errno == errno.ENOENT and not glob and has_wildcards(place.path):
                raise FsError(f"{os.strerror(e.errno)}; --glob expands patterns", e.errno) from e
            raise

    on_each(cluster_path, places, work, mode="ro" if dry_run else "rw", globs=glob).finish()
