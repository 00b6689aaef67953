"""`dfs sync` and `dfs cp`, which copy trees with their links, attributes and holes."""

import contextlib
import os
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

import click

from dfs.cli.common.at import time_option
from dfs.cli.common.completion import local_or_remote
from dfs.cli.common.invocation import (
    InputFileType,
    cluster_file,
    cluster_option,
    json_option,
    run_async,
    warn,
)
from dfs.cli.common.location import (
    LOCATION,
    SourcesCommand,
    VolumeLocation,
    VolumeLocationType,
    is_location,
)
from dfs.cli.common.units import limit_of_bytes
from dfs.cli.files.transfer_cmd import force_option, preserve_option, quiet_option, recursive_option
from dfs.errors import InvalidArgument, VolumeNotFound
from dfs.system import inputs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from dfs.client.transfer.remote import VolumeTree
    from dfs.client.transfer.tree import FileTree

Operand = VolumeLocation | bytes  # bytes are a local path

_IN_VOLUME = VolumeLocationType("; `dfs put` and `dfs get` copy local files")
_AT = time_option("--at", text="Read the source volume as it was at TIME.")
_VERBOSE = click.option("-v", "--verbose", is_flag=True, help="List each change.")


def _operand(ctx: click.Context, param: click.Parameter, text: str | None) -> Operand | None:
    if text is None:  # during shell completion
        return None
    if not text:
        raise click.BadParameter("the path is empty")
    return LOCATION.convert(text, param, ctx) if is_location(text) else os.fsencode(text)


def _rate(text: str) -> int:
    if text.strip().isdecimal():  # rsync would take it for KiB, and other dfs options for bytes
        raise click.BadParameter(f"{text!r} has no unit: write a rate such as 500K or 10M, or none")
    return limit_of_bytes(text)


@click.command()
@cluster_option
@json_option
@_AT
@_VERBOSE
@quiet_option
@click.option("-n", "--dry-run", is_flag=True, help="List the changes without making them.")
@click.option("--delete", is_flag=True, help="Delete what only TARGET has, unless it is excluded.")
@click.option(
    "--delete-before", is_flag=True, help="Like --delete, but delete first, which makes room."
)
@click.option(
    "--max-delete",
    type=click.IntRange(min=0),
    metavar="COUNT",
    help="Delete nothing, and exit with 1, if more than COUNT files and directories would go.",
)
@click.option("-u", "--update", is_flag=True, help="Skip files that are newer in TARGET.")
@click.option(
    "--exclude",
    multiple=True,
    metavar="PATTERN",
    help="Neither copy nor delete what matches this gitignore pattern. Can be repeated.",
)
@click.option(
    "--exclude-from",
    type=InputFileType(),
    multiple=True,
    metavar="FILE",
    help="Read patterns from a file, one per line.",
)
@click.option(
    "-c", "--checksum", is_flag=True, help="Compare contents instead of modification times."
)
@click.option(
    "--bwlimit",
    type=_rate,
    metavar="RATE",
    help="Read at most this much file data per second, such as 10M.",
)
@click.option("--no-xattrs", is_flag=True, help="Do not copy extended attributes and ACLs.")
@click.argument("source", callback=_operand, shell_complete=local_or_remote)
@click.argument("target", callback=_operand, shell_complete=local_or_remote)
def sync(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    verbose: bool,
    dry_run: bool,
    delete: bool,
    exclude: tuple[str, ...],
    exclude_from: tuple[BinaryIO, ...],
    checksum: bool,
    bwlimit: int | None,
    no_xattrs: bool,
    source: Operand,
    target: Operand,
    delete_before: bool = False,
    max_delete: int | None = None,
    update: bool = False,
    quiet: bool = False,
) -> None:
    """Make TARGET equal to SOURCE, and copy only the files that differ.

    Each is a local path or VOLUME:/PATH. The directory TARGET gets the contents of the directory
    SOURCE, with or without a trailing slash. Modes, modification times, links, extended
    attributes and holes are preserved, and so are owners if you are root. No file that only TARGET
    has gains a reader.

    Each file is replaced atomically. To resume an interrupted run, start it again. A file that
    cannot be copied is reported; --delete is then skipped, and the exit status is 1.

    \b
    Examples:
      dfs sync ~/Pictures photos:/Pictures
      dfs sync --delete --exclude '*.tmp' --dry-run photos:/Pictures /backup/Pictures
      dfs sync --at yesterday photos:/ archive:/photos
    """
    from dfs.base.clock import SystemClock
    from dfs.cli.files.sync_report import SyncPrinter
    from dfs.client.transfer.exclusions import ExcludePatterns, pattern_lines
    from dfs.client.transfer.job import SyncJob, SyncOptions
    from dfs.client.transfer.sync import TreeSync

    if at is not None and isinstance(source, bytes):
        raise click.UsageError("--at needs a SOURCE in a volume")
    if isinstance(source, bytes) and isinstance(target, bytes):
        warn("both SOURCE and TARGET are local; a path in a volume is written VOLUME:/PATH")
    given = ["\\" + text if text.startswith("#") else text for text in exclude]  # no comments
    excluded = ExcludePatterns(operands=_absolute_names(source, target))
    try:
        for file in exclude_from:
            name = inputs.name_of(file)
            content = inputs.read_open(file, name, inputs.PATTERNS)
            excluded.add(pattern_lines(content, name), name)
        excluded.add(given)
    except InvalidArgument as e:
        raise click.UsageError(str(e)) from e
    options = SyncOptions(
        xattrs=not no_xattrs,
        delete=delete or delete_before,
        delete_before=delete_before,
        max_delete=max_delete,
        keep_newer=update,
        checksum=checksum,
        dry_run=dry_run,
        bandwidth=bwlimit or 0,
        exclude=excluded,
    )
    printer = SyncPrinter("sync", verbose=verbose or dry_run, as_json=as_json, quiet=quiet)
    totals = printer.totals

    async def work() -> None:
        async with _trees(cluster_path, source, target, at, writes=not dry_run) as trees:
            with printer.meter:
                job = SyncJob(*trees, options, printer, totals)
                await TreeSync(job, SystemClock()).run([_path(source)], _path(target))

    run_async(work)
    printer.finish(
        f"; {totals.updated} updated, {totals.deleted} deleted, {totals.unchanged} unchanged",
        dry_run=dry_run,
    )


@click.command(cls=SourcesCommand)
@cluster_option
@json_option
@_AT
@_VERBOSE
@quiet_option
@recursive_option
@force_option
@preserve_option
@click.argument("sources", type=_IN_VOLUME, nargs=-1, required=True, metavar="VOLUME:/PATH...")
@click.argument("target", type=_IN_VOLUME, metavar="TARGET")
def cp(
    cluster_path: str | None,
    as_json: bool,
    at: str | None,
    verbose: bool,
    recursive: bool,
    force: bool,
    preserve: bool,
    sources: tuple[VolumeLocation, ...],
    target: VolumeLocation,
    quiet: bool = False,
) -> None:
    """Copy files within a volume or to another volume.

    The files are copied to TARGET, or into it if it is a directory. Within a volume and between
    its clones, the copies share the chunks of the originals, so no file data is transferred.
    Modification times, links, extended attributes and holes are preserved. A source can be a
    pattern. For local files, use `dfs put`, `dfs get` or `dfs sync`.

    As with cp(1), DIR/. stands for the contents of DIR. Unlike cp(1), the command replaces files
    only with -f, and follows a source that is a symbolic link even with -r. A file replaces a
    symbolic link in the target directory instead of being written through it. A missing TARGET/.
    is created for the contents of a directory.

    \b
    Examples:
      dfs cp -r photos:/2026 photos:/2026-edited
      dfs cp 'photos:/2026/*.jpg' archive:/
    """
    from dfs.base.clock import SystemClock
    from dfs.cli.common.lookup import expand_locations, prefix_errors, stat_location
    from dfs.cli.files.sync_report import SyncPrinter
    from dfs.client.transfer.job import SyncJob, SyncOptions
    from dfs.client.transfer.sync import TreeSync
    from dfs.system.scratch_list import ScratchList

    if len({source.volume for source in sources}) > 1:
        raise click.UsageError("dfs cp copies from one volume at a time")
    options = SyncOptions(existing="replace" if force else "refuse", preserve=preserve)
    printer = SyncPrinter("cp", verbose=verbose, as_json=as_json, quiet=quiet)

    async def work() -> None:
        async with _trees(cluster_path, sources[0], target, at, writes=True) as trees:
            origin, destination = (cast("VolumeTree", tree).fs for tree in trees)
            places = await expand_locations(origin, *sources)
            if len(places) > 1:
                with prefix_errors(target):
                    await stat_location(destination, target._replace(directory=True))
            paths = ScratchList[bytes]()
            for place in places:
                with printer.problems.reporting(), prefix_errors(place):
                    if (await stat_location(origin, place)).is_dir and not recursive:
                        raise InvalidArgument(f"{place} is a directory: use -r")
                    paths.append(place.spelling)
            with printer.meter:
                job = SyncJob(*trees, options, printer, printer.totals)
                await TreeSync(job, SystemClock()).run(paths, _path(target), into=True)

    run_async(work)
    printer.finish()


def _absolute_names(*operands: Operand) -> list[str]:
    """Return the operands as the author of a pattern might put them in front of it."""
    local = [Path(os.fsdecode(each)).absolute() for each in operands if isinstance(each, bytes)]
    # The directory /data may well have a subdirectory `data`, which the pattern /data/x means.
    names = [
        str(path) for path in local if not any(os.path.lexists(f"{top}{path}") for top in local)
    ]
    return names + [each.text for each in operands if not isinstance(each, bytes)]


def _path(operand: Operand) -> bytes:
    return operand if isinstance(operand, bytes) else operand.spelling


@contextlib.asynccontextmanager
async def _trees(
    cluster_path: str | None, source: Operand, target: Operand, at: str | None, *, writes: bool
) -> "AsyncIterator[tuple[FileTree, FileTree]]":
    """Open the source and the target. A live volume that is both is opened once."""
    from dfs.cli.common.client import volume
    from dfs.client.transfer.local import LocalTree
    from dfs.client.transfer.remote import VolumeTree

    async def open_tree(operand: Operand, at: str | None, *, writes: bool) -> "FileTree":
        if isinstance(operand, bytes):
            return LocalTree(operand)
        mode = "rw" if writes else "ro"
        file = cluster_file(cluster_path)
        opening = volume(file, operand.volume, mode=mode, adds=writes, at=at, exports=True)
        try:
            return VolumeTree(
                operand.volume, *await stack.enter_async_context(opening), resumable=True
            )
        except VolumeNotFound as e:
            if operand.volume != "dfs":
                raise
            raise InvalidArgument(f"{e}; commands take VOLUME:/PATH, not dfs://VOLUME/PATH") from e

    async with contextlib.AsyncExitStack() as stack:
        destination = await open_tree(target, None, writes=writes)
        match source, target, at:
            case VolumeLocation(one), VolumeLocation(other), None if one == other:
                yield destination, destination
            case _:
                yield await open_tree(source, at, writes=False), destination
