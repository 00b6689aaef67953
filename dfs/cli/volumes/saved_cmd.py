"""`dfs saved-changes`: what the mounts of this machine could not commit before they ended."""

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TypedDict

import click
lazy import trio

from dfs.base.formatting import human_size, local_time, printable
from dfs.cli.common.invocation import (
    JsonObject,
    chosen_cluster_file,
    cluster_option,
    confirm,
    echo_json,
    json_option,
    json_result,
    print_result,
    run_async,
    warn,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.tables import print_table
from dfs.cli.volumes.mount_cmd import mount
from dfs.cli.volumes.mount_config import ENVIRONMENT, configured_options, use_configured_key
from dfs.errors import DfsError, NotFound
from dfs.mounts.saved.directory import SavedChanges, find_saved, saved_directory
lazy from dfs.mounts.saved import applier

RESCAN = 1.0  # seconds between the searches of `apply --wait` for further changes


class SavedRow(TypedDict):
    """One line of `dfs saved-changes list`."""

    id: str
    volume: str
    mountpoint: str
    saved_at_ns: int
    bytes: int
    encrypted: bool
    path: str


class ApplyResult(TypedDict):
    """The result of `dfs saved-changes apply`, as lists of IDs."""

    applied: list[str]
    conflicts: list[str]
    failed: list[str]


@click.group("saved-changes", cls=CommandGroup)
def saved_changes() -> None:
    """Manage the changes that mounts have saved on this machine.

    A mount that ends during an outage, or while the cluster's disks are full, saves its uncommitted
    changes on the local disk. They are applied by themselves when the cluster can take them. Run
    these commands as the user who had mounted the volume.
    """


@saved_changes.command("list")
@json_option
def list_(as_json: bool) -> None:
    """List the saved changes. The exit status is 1 if some cannot be read."""
    rows = []
    failed = False
    for saved in find_saved(saved_directory()):
        try:
            rows.append(_row(saved))
        except DfsError as e:
            warn(applier.failure(saved, e))
            failed = True
        except FileNotFoundError:
            continue  # They have just been applied.
    rows.sort(key=lambda row: row["saved_at_ns"])
    if as_json:
        echo_json(rows)
    elif rows:
        head = "ID", "VOLUME", "SAVED", "SIZE", "MOUNT POINT"
        print_table([head, *map(_columns, rows)], right=(3,))
    elif not failed:
        click.echo("no saved changes")
    click.get_current_context().exit(1 if failed else 0)


def _row(saved: SavedChanges) -> SavedRow:
    header = saved.header()
    return SavedRow(
        id=saved.id,
        volume=header.volume,
        mountpoint=os.fsdecode(header.mountpoint),
        saved_at_ns=header.saved_at,
        bytes=header.size,
        encrypted=header.encrypted,
        path=str(saved.path),
    )


def _columns(row: SavedRow) -> tuple[str, ...]:
    saved_at = local_time(row["saved_at_ns"])
    size = human_size(row["bytes"])
    return row["id"], row["volume"], saved_at, size, printable(row["mountpoint"])


def _find(wanted: str) -> SavedChanges:
    for saved in find_saved(saved_directory()):
        if saved.id == wanted:
            return saved
    raise NotFound(f"there are no saved changes {wanted!r}: see `dfs saved-changes list`")


@saved_changes.command()
@click.argument("ids", nargs=-1, metavar="[ID]...")
@click.option("--wait", is_flag=True, help="Keep trying during an outage, or while disks are full.")
@cluster_option
@json_option
def apply(ids: tuple[str, ...], wait: bool, cluster_path: str | None, as_json: bool) -> None:
    """Apply these saved changes now, or all of them.

    If another client has changed the same files, the saved files go to /lost+found in the volume.
    The command uses the mount's cluster file, or the selected one if that no longer exists. The
    exit status is 1 unless all changes are applied without a conflict.

    If the volume has been mounted exclusively since, give the ID and no --wait. Do that only when
    that mount has ended, because it is fenced if it is merely cut off.
    """
    result = ApplyResult(applied=[], conflicts=[], failed=[])
    chosen = [_find(each) for each in ids]

    def work() -> ApplyResult:
        run_async(_apply_all, chosen, chosen_cluster_file(cluster_path), wait, result)
        if not any(result.values()):
            click.echo("no saved changes")
        return result

    print_result(work, as_json=as_json)
    click.get_current_context().exit(1 if result["conflicts"] or result["failed"] else 0)


async def _apply_all(
    chosen: list[SavedChanges], cluster: Path | None, wait: bool, result: ApplyResult
) -> None:
    turn = trio.Lock()  # The environment has the key of one volume at a time.
    is_explicit = bool(chosen) and not wait

    async def attempt(saved: SavedChanges, key: applier.DataKey) -> str:
        async with turn:
            with _configured_key(saved):
                return await applier.apply_once(saved, cluster, key, may_displace=is_explicit)

    async def finish(saved: SavedChanges) -> None:
        what = applier.describe(saved)
        once = partial(attempt, saved, applier.DataKey())
        try:
            conflict = await (applier.keep_trying(saved, once) if wait else once())
        except DfsError as e:
            warn(applier.failure(saved, e))
            result["failed"].append(saved.id)
            return
        click.echo(applier.success(what, conflict))
        result["conflicts" if conflict else "applied"].append(saved.id)

    begun: set[str] = set()
    async with trio.open_nursery() as nursery:
        while True:
            for saved in chosen or find_saved(saved_directory()):
                if saved.id not in begun:
                    begun.add(saved.id)
                    nursery.start_soon(finish, saved)
            if not (wait and nursery.child_tasks):
                return
            await trio.sleep(RESCAN)


@contextlib.contextmanager
def _configured_key(saved: SavedChanges) -> Iterator[None]:
    """Select the key that `dfs.toml` has for the volume, as `dfs mount` does."""
    absent = [name for name in ENVIRONMENT.values() if not os.environ.get(name)]
    with applier.local_errors(saved):
        header = saved.header()
        if header.encrypted:
            file = Path(os.fsdecode(header.cluster_file))
            use_configured_key(configured_options(file, mount, header.volume))
    try:
        yield
    finally:
        for name in absent:
            os.environ.pop(name, None)


@saved_changes.command()
@json_result
@click.argument("saved_id", metavar="ID")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def discard(saved_id: str, yes: bool) -> JsonObject:
    """Delete saved changes without applying them. Their data is lost."""
    saved = _find(saved_id)
    what = applier.describe(saved)
    if not (yes or confirm(f"Delete {what} for good?")):
        raise click.ClickException("nothing was deleted")
    run_async(applier.discard, saved)
    click.echo(f"{what} are deleted")
    return {"id": saved.id}
