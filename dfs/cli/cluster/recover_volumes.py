"""The last step of `dfs cluster recover`, which offers a complete state for each damaged volume."""

import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypedDict

import click
import trio

from dfs.admin.local import ClusterDir
from dfs.admin.membership.complete_states import (
    IncompleteState,
    IncompleteVolume,
    find_incomplete,
    return_to,
)
from dfs.admin.membership.recovery import RecoveryPlan
from dfs.admin.nodes import connect_by_map
from dfs.base.formatting import count, local_time, printable
from dfs.cli.common.invocation import confirm, run_async, warn
from dfs.cli.display.progress_line import ProgressLine
from dfs.client.history.restore_points import reference
from dfs.client.registry import CREATED, Registry, open_registry
from dfs.client.states import State
from dfs.cluster.map import CHUNK
from dfs.daemon.links.new_addresses import read_changes
from dfs.errors import DfsError
from dfs.volume.parameters import KEYSPACE

TIMEOUT = 60.0  # seconds for each request; the daemon has only just restarted
POLL = 0.2  # seconds
SHOWN = 10  # incomplete states of a volume


class IncompleteVolumeJson(TypedDict):
    """A volume whose current state lacked data."""

    name: str
    files: int
    complete_time_ns: int | None
    rolled_back: bool


def offer_complete_states(plan: RecoveryPlan, *, yes: bool) -> list[IncompleteVolumeJson] | None:
    """Check all volumes, and roll back those that the operator chooses.

    A failure causes a warning and the result None, because the cluster itself is recovered.
    """
    try:
        with ProgressLine("checking the data of the volumes"):
            damaged, unchecked = run_async(_with_registry, plan, _find_all)
    except DfsError as e:
        damaged, unchecked = [], [f"the volumes are not checked ({e})"]
    for text in unchecked:
        warn(f"{text}: repeat this command")
    offered: list[IncompleteVolumeJson] = [
        {
            "name": volume.info.name,
            "files": volume.newer[0].files,
            "complete_time_ns": volume.complete.time if volume.complete else None,
            "rolled_back": _offer(plan, volume, yes=yes),
        }
        for volume in damaged
    ]
    return None if unchecked else offered


async def _with_registry[T](plan: RecoveryPlan, work: Callable[[Registry], Awaitable[T]]) -> T:
    directory = ClusterDir(plan.data)
    with trio.move_on_after(TIMEOUT):  # A survivor that has moved first puts that into the map.
        # The daemon is another process, so there is no event to wait for.
        while read_changes(plan.data, directory.load_map()):  # noqa: ASYNC110
            await trio.sleep(POLL)
    async with (
        connect_by_map(directory.load_map(), directory) as cluster,
        open_registry(cluster, deadline=TIMEOUT) as volumes,
    ):
        return await work(volumes)


async def _find_all(volumes: Registry) -> tuple[list[IncompleteVolume], list[str]]:
    """Return the damaged volumes, and a message for each volume that could not be checked."""
    damaged = []
    unchecked = []
    for info in await volumes.list():
        if info.state != CREATED or KEYSPACE in info.params:
            continue
        try:
            if found := await find_incomplete(volumes, info):
                damaged.append(found)
        except DfsError as e:
            unchecked.append(f"volume {info.name} is not checked ({e})")
    return damaged, unchecked


def _offer(plan: RecoveryPlan, volume: IncompleteVolume, *, yes: bool) -> bool:
    """Describe a damaged volume, and return whether it has been rolled back."""
    name = volume.info.name
    _describe(volume)
    if volume.has_peers:
        click.echo("  The volume first fetches the chunks that its peers have.")
    if (complete := volume.complete) is None:
        click.echo(f"  No restore point is complete. `dfs fsck --lost {name}` lists the files.")
        return False
    click.echo(f"  The newest complete state is that of {local_time(complete.time)}.")
    click.echo("  A rollback undoes all later changes, also those of intact files.")
    # Only the run that recovers the cluster has the journals. A later one must not undo new work
    # without a question. Nor does it end sessions, which are no longer those of dead mounts.
    failure = max((end.time_ns for end in plan.journals.values()), default=0)
    if volume.has_peers:
        is_wanted = False
    elif yes:
        is_wanted = failure > 0 and not plan.partitions_lost(CHUNK) and volume.only_lagged(failure)
    else:
        is_wanted = confirm(f"Roll volume {name} back to that state?")
    if is_wanted:
        work = partial(return_to, volume=name, complete=complete, force=failure > 0)
        try:
            saved = run_async(_with_registry, plan, work)
        except DfsError as e:
            warn(f"volume {name} is not rolled back: {e}")
        else:
            click.echo(f"  It is rolled back. The snapshot {saved.name} has the newer files.")
            click.echo("  Copy what you need from it, and delete it: fsck reports its damage.")
            return True
    click.echo(f"  To return to it, run: {_commands(name, complete)}")
    return False


def _describe(volume: IncompleteVolume) -> None:
    current, *points = volume.newer
    examples = f", such as {', '.join(map(printable, volume.examples))}" * bool(volume.examples)
    click.echo(f"volume {volume.info.name} lacks {_lacking(current)}{examples}")
    for point in points[:SHOWN]:
        what = f"Snapshot {point.state.name}" if point.state.name else "The restore point"
        click.echo(f"  {what} of {local_time(point.state.time)} lacks {_lacking(point)}.")
    if len(points) > SHOWN:
        click.echo(f"  So do {count(len(points) - SHOWN, 'older restore point')}.")


def _lacking(point: IncompleteState) -> str:
    parts = [f"data of {count(point.files, 'file')}"] if point.files else []
    return " and ".join([*parts, *["metadata"] * point.lacks_metadata])


def _commands(volume: str, complete: State) -> str:
    snapshot = complete.name or "complete"
    rollback = shlex.join(["dfs", "snapshot", "rollback", volume, snapshot])
    if complete.name:
        return rollback
    create = shlex.join(
        ["dfs", "snapshot", "create", "--at", reference(complete), volume, snapshot]
    )
    return f"{create} && {rollback}"
