"""`dfs snapshot`, which creates, lists, rolls back to and deletes snapshots."""

from functools import partial
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import local_time
from dfs.cli.common.at import time_option
from dfs.cli.common.completion import snapshot_names, volume_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    print_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.registry import with_registry
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.volumes.oldcopies import copies_in_state, warn_of_old_copies
from dfs.errors import InUse, NotFound

if TYPE_CHECKING:
    from dfs.client.registry import Registry
    from dfs.client.states import State


class SnapshotJson(TypedDict):
    """The JSON form of a snapshot."""

    volume: str
    name: str
    time: int  # ns
    seq: int
    root: str
    made_by: str


@click.group(cls=CommandGroup)
def snapshot() -> None:
    """Create, list, roll back to and delete snapshots.

    A snapshot is a named, read-only version of a volume that is kept until you delete it.
    Creating one copies no data. It uses space only for data that is changed or deleted
    afterwards.
    """


@snapshot.command()
@cluster_option
@json_option
@click.option(
    "--sync",
    is_flag=True,
    help="First make all mounts commit their pending writes. Waits 10 s for a silent mount.",
)
@time_option(
    "--at", text="Create the snapshot from the restore point at TIME, so that it does not expire."
)
@click.argument("volume", shell_complete=volume_names)
@click.argument("name", required=False, default="")
def create(
    cluster_path: str | None, as_json: bool, sync: bool, at: str | None, volume: str, name: str
) -> None:
    """Create the snapshot NAME of VOLUME.

    The snapshot is crash-consistent. It contains everything that was synced, and may lack the
    last second of other writes. With --sync, it contains everything that was written before the
    command. If a mount does not answer, the snapshot is created anyway and the exit status is
    1. A block volume is always synced, and its file system is briefly frozen.

    NAME has up to 127 letters, digits, dots, dashes and underscores. The default name is the
    time in UTC.

    \b
    Examples:
      dfs snapshot create --sync photos before-cleanup
      dfs snapshot create --at "yesterday 14:00" photos good
    """
    from dfs.cli.common.client import session_name
    from dfs.client.cluster.agreed_time import cluster_now
    from dfs.client.history.restore_points import read_restore_points
    from dfs.client.snapshots import create_snapshot, flush_before_capture

    if sync and at is not None:
        raise click.UsageError("--sync and --at cannot be used together")

    unresponsive: list[str] = []

    async def work(volumes: "Registry") -> "State":
        state: State | None = None
        if at is not None:
            past = await volumes.read(partial(read_restore_points, info=await volumes.find(volume)))
            state = past.find(at, await cluster_now(volumes.cluster))
        elif sync:
            unresponsive.extend(await flush_before_capture(volumes, volume))
        by = session_name(volumes.cluster)
        return await create_snapshot(
            volumes, volume, name, by=by, state=state, on_unsynced=unresponsive.append
        )

    made = with_registry(cluster_path, work)
    if as_json:
        outcome = {"not_synced": unresponsive} if sync or unresponsive else {}
        echo_json({**as_dict(volume, made), **outcome})
    else:
        then = "" if at is None else f" as of {local_time(made.time)}"
        click.echo(f"created snapshot {made.name} of volume {volume}{then}")
    for who in unresponsive:
        warn(
            f"a mount did not sync in time, so its last writes may be missing from {made.name}: "
            f"{who}"
        )
    if unresponsive:
        click.get_current_context().exit(1)


@snapshot.command("list")
@cluster_option
@json_option
@click.argument("volume", shell_complete=volume_names)
def list_(cluster_path: str | None, as_json: bool, volume: str) -> None:
    """List the snapshots of VOLUME, oldest first."""
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_history

    async def work() -> "list[State]":
        async with reached(cluster_file(cluster_path)) as cluster:
            _, past = await find_history(cluster, volume, timeout=quorum_timeout())
        return sorted(past.snapshots, key=lambda state: (state.time, state.seq))

    found = run_async(work)
    if as_json:
        echo_json([as_dict(volume, state) for state in found])
    elif found:
        width = max(len("name"), *(len(state.name) for state in found))
        lines = [f"{'name':{width}}  {'made':19}  by"]
        lines += [
            f"{state.name:{width}}  {local_time(state.time)}  {''.join(state.made_by)}".rstrip()
            for state in found
        ]
        click.echo("\n".join(lines))
    else:
        click.echo(
            f"volume {volume} has no snapshots: create one with `dfs snapshot create {volume}`",
            err=True,
        )


@snapshot.command()
@cluster_option
@json_option
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Roll back even if the volume is in use. Its mounts switch to the contents of the "
    "snapshot. Those with unsynced changes or locks lose them, and are fenced. Restart the "
    "programs and pods that use the volume, because their open files may be gone.",
)
@click.argument("volume", shell_complete=volume_names)
@click.argument("name", shell_complete=snapshot_names)
def rollback(cluster_path: str | None, as_json: bool, force: bool, volume: str, name: str) -> None:
    """Roll VOLUME back to its snapshot NAME.

    The command first saves the current contents as a new snapshot and prints its name. Roll
    back to that snapshot to undo the rollback. All snapshots are kept, and the volume keeps its
    current encryption key, quotas and other settings. To roll back to a point in time, first
    create a snapshot of it with --at.

    \b
    Examples:
      dfs snapshot rollback photos before-cleanup
      dfs snapshot create --at "2 hours ago" photos good && dfs snapshot rollback photos good
    """
    from dfs.cli.common.client import session_name
    from dfs.client.rollback import roll_back
    from dfs.client.snapshots import find_snapshot

    async def work(volumes: "Registry") -> "State":
        by = session_name(volumes.cluster)
        then = await copies_in_state(volumes, volume, await find_snapshot(volumes, volume, name))
        try:
            before = await roll_back(volumes, volume, name, by=by, force=force)
        except InUse as e:
            raise InUse(f"{e}, or roll back with --force", *e.details) from e
        now = (await volumes.find(volume)).params.get("copies", 0)
        warn_of_old_copies(volumes.cluster, volume, then, now)
        return before

    with ProgressLine(f"rolling back {volume}"):
        before = with_registry(cluster_path, work)
    if as_json:
        echo_json({"volume": volume, "name": name, "before": before.name})
    else:
        click.echo(
            f"volume {volume} was rolled back to {name}; its previous contents are saved as "
            f"{before.name}"
        )


@snapshot.command()
@cluster_option
@json_option
@click.argument("volume", shell_complete=volume_names)
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=snapshot_names)
def delete(cluster_path: str | None, as_json: bool, volume: str, names: tuple[str, ...]) -> None:
    """Delete snapshots of VOLUME.

    The volume and its clones are not affected.
    """
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.snapshots import delete_snapshot

    async def work(volumes: "Registry") -> JsonObject:
        await volumes.find(volume)
        deleted = []
        for name in names:
            try:
                await delete_snapshot(volumes, volume, name)
            except NotFound as e:
                problems.report(e)
            else:
                click.echo(f"deleted snapshot {name} of volume {volume}")
                deleted.append(name)
        return {"volume": volume, "deleted": deleted}

    problems = ErrorReporter()
    print_result(partial(with_registry, cluster_path, work), as_json=as_json)
    problems.finish()


def as_dict(volume: str, state: "State") -> SnapshotJson:
    """Return the JSON form of a snapshot."""
    return {
        "volume": volume,
        "name": state.name,
        "time": state.time,
        "seq": state.seq,
        "root": state.root.hex(),
        "made_by": "".join(state.made_by),
    }
