"""`dfs fsck`, which checks and repairs a volume."""

from functools import partial
from pathlib import Path

import click

from dfs.base.formatting import printable
from dfs.cli.common.completion import volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    explain,
    json_option,
    run_async,
    warn,
)
from dfs.cli.display.progress_line import ProgressLine
from dfs.errors import DfsError


@click.command()
@cluster_option
@json_option
@click.option(
    "--all-copies",
    is_flag=True,
    help="Require all replicas of every chunk, not only a write quorum.",
)
@click.option(
    "--repair", is_flag=True, help="Repair what can be repaired. Needs exclusive write access."
)
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="With --repair, drop or revert damaged files even if sites or mirrors then do so too.",
)
@click.option("--lost", is_flag=True, help="Only list the files with data that no chunkserver has.")
@click.argument("volume", required=False, shell_complete=volume_names)
@click.pass_context
def fsck(
    ctx: click.Context,
    cluster_path: str | None,
    as_json: bool,
    all_copies: bool,
    repair: bool,
    force: bool,
    lost: bool,
    volume: str | None,
) -> None:
    """Check the consistency of VOLUME, and optionally repair it.

    The command checks the metadata tree, link counts and usage, and that every chunk is present
    and intact. Without --repair it changes no file, and mounts may keep writing.

    Snapshots and the history are checked too, and their files are listed under /.snapshots. Damage
    to the history, or to the metadata of a snapshot, changes the exit status only
    with --all-copies or --lost.

    --repair corrects link counts, parents, directory sizes and usage. It removes dangling
    names, completes interrupted deletions, links orphaned files into /lost+found, and waits for
    missing replicas to be recreated. If parts of the metadata tree are lost, it takes them from
    the newest restore point that has them, and lists the files that went back in time. It
    prints every repair. Lost data is never replaced by a guess: it is listed with its file,
    byte range and the next step. Unreferenced chunks are left to garbage collection.

    --lost is fast, because it only asks the chunkservers which chunks they have. Without VOLUME
    it checks all volumes. Run it after disks or nodes are lost.

    \b
    Exit status, as in fsck(8):
      0  no problems were found
      1  problems were found, and all were corrected
      4  problems remain, or data is lost
      8  the check could not run; standard error gives the cause

    \b
    Examples:
      dfs fsck photos
      dfs fsck --repair photos
      dfs fsck --lost
    """
    from dfs.cli.common.client import registry
    from dfs.client import fsck as checker
    from dfs.client.diagnosis import known_forks, reached

    if force and not repair:
        raise click.UsageError("--force needs --repair")
    if lost:
        if repair or all_copies:
            raise click.UsageError("--lost cannot be used with --repair or --all-copies")
        ctx.exit(_lost(cluster_file(cluster_path), volume, as_json=as_json))
    if volume is None:
        raise click.UsageError("Missing argument 'VOLUME'.")

    async def check() -> checker.Report:
        async with reached(cluster_file(cluster_path)) as cluster:
            try:
                async with registry(cluster, mode="ro") as volumes:
                    await volumes.find(volume)
                with ProgressLine(f"checking {volume}") as line:
                    return await checker.fsck(
                        cluster,
                        volume,
                        all_copies=all_copies,
                        repair=repair,
                        force=force,
                        progress=line.update,
                    )
            except DfsError:  # a fork may be the cause: its sides form no quorum together
                for fork in await known_forks(cluster):
                    click.echo(f"dfs: {fork.describe(cluster.get_map())}", err=True)
                raise

    try:
        report = run_async(check)
    except (DfsError, OSError) as e:
        for line in explain(e) or [str(e)]:
            click.echo(f"dfs: {line}", err=True)
        ctx.exit(8)
    if as_json:
        echo_json(report.as_dict())
    else:
        for line in report.lines():
            click.echo(printable(line))  # file names may have control characters
    ctx.exit(report.status)


def _lost(file: Path, volume: str | None, *, as_json: bool) -> int:
    """Name the files whose data no server has; returns the exit status of fsck(8)."""
    from dfs.cli.common.client import registry
    from dfs.client.check.losses import DamagedFile, lost_files
    from dfs.client.diagnosis import reached
    from dfs.client.registry import CREATED

    failed = 0

    def fail(error: Exception, what: str = "") -> None:
        nonlocal failed
        failed += 1
        for line in explain(error) or [str(error)]:
            warn(f"{what}{line}")

    async def look() -> list[DamagedFile]:
        found: list[DamagedFile] = []
        async with reached(file) as cluster:
            async with registry(cluster, mode="ro") as volumes:
                known = [x.name for x in await volumes.list() if x.state == CREATED]
                names = known if volume is None else [(await volumes.find(volume)).name]
            with ProgressLine("looking for lost data") as line:

                def show(number: int, what: str, done: int, total: int) -> None:
                    line.update(f"{what} of volume {number} of {len(names)}", done, total)

                for done, name in enumerate(names):
                    line.update("volumes", done, len(names))
                    try:
                        found += await lost_files(cluster, name, progress=partial(show, done + 1))
                    except DfsError as e:  # continue with the other volumes
                        fail(e, f"volume {name}: ")
        return found

    found: list[DamagedFile] = []
    try:
        found = run_async(look)
    except (DfsError, OSError) as e:
        fail(e)
    if as_json:
        echo_json([entry.as_dict() for entry in found])
    else:
        for entry in found:
            click.echo(printable(str(entry)))
        if not found and not failed:
            click.echo("nothing is lost")
    return 8 if failed else 4 if found else 0
