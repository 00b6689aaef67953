"""`dfs history`, which lists and purges the automatic restore points of a volume."""

from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, local_time, printable
from dfs.cli.common.completion import volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    warn,
)
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.errors import DfsError

if TYPE_CHECKING:
    from dfs.client.history.purge import PurgeResult
    from dfs.client.states import State


@click.group(cls=CommandGroup)
def history() -> None:
    """List or purge the automatic restore points of a volume.

    dfs records restore points as a volume changes; together they are its history. The retention
    policy (`dfs volume set --history`) determines which are kept. Restore points may expire early
    when disks fill up, so use a snapshot for anything that must be kept.
    """


@history.command("list")
@cluster_option
@json_option
@click.argument("volume", shell_complete=volume_names)
def list_(cluster_path: str | None, as_json: bool, volume: str) -> None:
    """List the restore points of VOLUME, oldest first.

    Each line shows a time that --at accepts, and the clients that wrote to the volume since the
    previous restore point.
    """
    from dfs.cli.volumes.restore_cmd import open_history
    from dfs.client.diagnosis import reached
    from dfs.client.session.naming import summarize_sessions

    async def work() -> "list[State]":
        async with reached(cluster_file(cluster_path)) as cluster:
            past, _ = await open_history(cluster, volume)
            return past.history

    found = run_async(work)
    if as_json:
        echo_json([{"time_ns": s.time, "seq": s.seq, "writers": s.made_by} for s in found])
    elif not found:
        click.echo(f"volume {volume} has no restore points yet", err=True)
    for state in () if as_json else found:
        click.echo(
            f"{local_time(state.time)}  {printable(summarize_sessions(state.made_by))}".rstrip()
        )


@history.command()
@cluster_option
@json_option
@click.argument("place", type=LOCATION, metavar="VOLUME:/PATH")
def purge(cluster_path: str | None, as_json: bool, place: VolumeLocation) -> None:
    """Expire all restore points that contain a deleted file.

    Delete the file or directory first. The next GC cycles delete its data, unless another file
    has the same data. The disks are not erased, so unencrypted data may still be recoverable
    from them.

    Snapshots are not changed. The command lists those that contain the file and exits with
    status 1; delete them yourself. Purge clones of the volume separately. If files were moved
    into a purged directory, also purge their earlier paths.

    \b
    Example:
      dfs rm photos:/secret.pdf
      dfs history purge photos:/secret.pdf
    """
    from dfs.cli.common.client import connect_registry
    from dfs.client.history.purge import purge as purge_path

    if not place.name:
        raise click.UsageError(f"{place} is the root of the volume, which cannot be purged")

    async def work() -> "PurgeResult":
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            info = await volumes.find(place.volume)
            try:
                return await purge_path(volumes, info, place.lookup_path)
            except DfsError as e:
                raise type(e)(f"{place}: {e}", *e.details) from e

    with ProgressLine(f"purging {place}"):
        done = run_async(work)
    if as_json:
        times = [state.time for state in done.given_up]
        echo_json({"given_up": times, "snapshots": done.snapshots})
    else:
        click.echo(
            f"{count(len(done.given_up), 'restore point')} expired; run `dfs gc run` to delete "
            "the data sooner"
        )
    if done.snapshots:
        names = " ".join(done.snapshots)
        warn(
            f"{place} is still in snapshots: delete them with `dfs snapshot delete {place.volume} "
            f"{names}`"
        )
        click.get_current_context().exit(1)
