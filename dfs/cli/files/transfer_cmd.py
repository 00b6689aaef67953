"""`dfs put` and `dfs get`, which copy files into and out of a volume."""

import os
import stat
from pathlib import Path

import click

from dfs.base.formatting import count, human_size
from dfs.cli.common.at import at_option
from dfs.cli.common.completion import sources_to_get, sources_to_put
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
)
from dfs.cli.common.location import LOCATION, SourcesCommand, VolumeLocation, is_location
from dfs.cli.common.suggestions import files
from dfs.errors import InvalidArgument
from dfs.system.vfs import pathcheck

recursive_option = click.option(
    "-r", "--recursive", is_flag=True, help="Copy directories recursively."
)
preserve_option = click.option(
    "-p", "--preserve", is_flag=True, help="Preserve owner, group and all mode bits, as cp -p does."
)
quiet_option = click.option("-q", "--quiet", is_flag=True, help="Show no progress and no summary.")
force_option = click.option("-f", "--force", is_flag=True, help="Overwrite existing files.")


@click.command(cls=SourcesCommand)
@cluster_option
@json_option
@recursive_option
@force_option
@preserve_option
@quiet_option
@click.argument(
    "sources", nargs=-1, required=True, metavar="SOURCE...", shell_complete=sources_to_put
)
@click.argument("target", type=LOCATION, metavar="VOLUME:/PATH")
def put(
    cluster_path: str | None,
    as_json: bool,
    recursive: bool,
    force: bool,
    preserve: bool,
    sources: tuple[str, ...],
    target: VolumeLocation,
    quiet: bool = False,
) -> None:
    """Copy local files into a volume.

    The files are copied to VOLUME:/PATH, or into it if it is a directory. The SOURCE `-` is
    standard input. If a SOURCE is a symbolic link, pipe or device, its contents are copied.
    With -r, symbolic links inside a directory are copied as links. Modification times are
    preserved, and you own the new files unless you pass -p.

    Chunks that the cluster already has are not sent again. When the command returns, all data
    is durable. A file that cannot be copied is reported and skipped, and the exit status is 1.

    As with cp(1), DIR/. stands for the contents of DIR. Unlike cp(1), the command replaces files
    only with -f, and follows a source that is a symbolic link even with -r. A file replaces a
    symbolic link in the target directory instead of being written through it. A missing TARGET/.
    is created for the contents of a directory.

    \b
    Examples:
      dfs put report.pdf photos:/docs/
      dfs put -r ~/Pictures photos:/
      dfs put -rf build/. photos:/www
      tar c src | dfs put - photos:/src.tar
      dfs put -- -odd-name photos:/
    """
    from dfs.cli.common.client import volume
    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.put_get import PutTransfer

    for source in sources:
        if is_location(source) and not pathcheck.exists(Path(source)):
            raise click.UsageError(f"{source} is in a volume: dfs put copies local files")
    if "-" in sources and len(sources) > 1:
        raise click.UsageError("standard input can only be copied alone")
    problems = ErrorReporter()
    there = []
    for source in sources:  # report local errors before connecting to the cluster
        with problems.reporting():
            mode = os.stat(source).st_mode if source != "-" else 0  # noqa: PTH116 - minds a slash
            if stat.S_ISDIR(mode) and not recursive:
                raise InvalidArgument(f"{source} is a directory: use -r")
            there.append(os.fsencode(source))
    if not there:
        problems.finish()
    file = cluster_file(cluster_path)

    async def work() -> PutTransfer:
        async with volume(file, target.volume, adds=True) as (fs, chunks):
            upload = PutTransfer(
                fs,
                chunks,
                problems,
                recursive=recursive,
                force=force,
                preserve=preserve,
                quiet=quiet,
            )
            await upload.run(there, target, several=len(sources) > 1)
        return upload

    upload = run_async(work)
    if as_json:
        echo_json({"files": upload.files, "bytes": upload.size, "bytes_known": upload.known_bytes})
    elif not quiet and (upload.files or not problems.count):
        known = f", {human_size(upload.known_bytes)} of it deduplicated"
        click.echo(
            f"put {count(upload.files, 'file')}, {human_size(upload.size)}"
            f"{known if upload.known_bytes else ''}"
        )
    problems.finish()


@click.command(cls=SourcesCommand)
@cluster_option
@json_option
@recursive_option
@force_option
@preserve_option
@quiet_option
@at_option
@click.argument(
    "sources",
    type=LOCATION,
    nargs=-1,
    required=True,
    metavar="VOLUME:/PATH...",
    shell_complete=sources_to_get,
)
@click.argument("target", metavar="TARGET", shell_complete=files)
def get(
    cluster_path: str | None,
    as_json: bool,
    recursive: bool,
    force: bool,
    preserve: bool,
    at: str | None,
    sources: tuple[VolumeLocation, ...],
    target: str,
    quiet: bool = False,
) -> None:
    """Copy files from a volume to the local file system.

    The files are copied to TARGET, or into it if it is a directory. The TARGET `-` is standard
    output; a pipe or device is written to, not replaced. Modification times are preserved, and
    all data is verified against its hash. A file that cannot be copied is reported and skipped,
    and the exit status is 1.

    As with cp(1), DIR/. stands for the contents of DIR. Unlike cp(1), the command replaces files
    only with -f, and follows a source that is a symbolic link even with -r. A file replaces a
    symbolic link in the target directory instead of being written through it.

    If the command is interrupted, repeat it: it continues where it stopped. With -f, it fetches
    only the parts in which an existing file differs.

    \b
    Examples:
      dfs get photos:/docs/report.pdf .
      dfs get -r photos:/Pictures /tmp/
      dfs get 'photos:/docs/*.pdf' .
      dfs get photos:/src.tar - | tar t
      dfs get -r --at yesterday photos:/Pictures /tmp/
    """
    from dfs.cli.common.client import volume
    from dfs.cli.common.lookup import expand_locations
    from dfs.cli.display.output import output_stream
    from dfs.cli.display.problems import ErrorReporter
    from dfs.cli.files.put_get import GetTransfer
    from dfs.cli.files.sync_report import describe_savings

    volumes = {source.volume for source in sources}
    if len(volumes) > 1:
        raise click.UsageError("dfs get copies from one volume at a time")
    if is_location(target) and not pathcheck.exists(Path(target).parent):
        raise click.UsageError(f"{target} is in a volume: dfs get copies to local files")
    into = output_stream(os.fsencode(target))
    if into is not None and (recursive or len(sources) > 1):
        what = "standard output" if into.is_stdout else f"{target}, which is not a directory"
        raise click.UsageError(f"only one file can be written to {what}")
    file = cluster_file(cluster_path)
    problems = ErrorReporter()

    async def work() -> GetTransfer:
        async with volume(file, sources[0].volume, mode="ro", at=at, exports=True) as (fs, _):
            download = GetTransfer(
                fs, problems, recursive=recursive, force=force, preserve=preserve, quiet=quiet
            )
            places = await expand_locations(fs, *sources)
            if into is None:
                await download.run(places, os.fsencode(target))
            elif len(places) > 1:
                raise InvalidArgument(f"{sources[0]} matches several files: use `dfs cat`")
            else:
                await download.run_to_stream(places[0], into)
        return download

    download = run_async(work)
    if into is not None and into.is_stdout:
        return
    totals = download.totals
    if as_json:
        fields = "files", "bytes", "bytes_fetched", "bytes_reused", "unchanged"
        echo_json({name: getattr(totals, name) for name in fields})
    elif not quiet and (download.files or not problems.count):
        size = human_size(download.size) + describe_savings(totals)
        finished = f"; {totals.unchanged} complete already" if totals.unchanged else ""
        click.echo(f"got {count(download.files, 'file')}, {size}{finished}")
    problems.finish()
