"""`dfs volume`, which creates, clones, configures, lists and deletes volumes."""

import os
import pwd
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, human_size, local_time
from dfs.base.ids import Scheme
from dfs.cli.common.at import time_option
from dfs.cli.common.completion import snapshot_names, volume_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    confirm,
    echo_json,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.volumes.oldcopies import copies_in_state, warn_of_old_copies
from dfs.cli.volumes.volumelist import (
    copies_in_words,
    copies_of,
    entry_as_dict,
    quota_in_words,
    table,
    usage_as_dict,
    with_default_copies,
)
from dfs.cli.volumes.volumeoptions import (
    block_options,
    check_one_redundancy,
    copies_option,
    erasure_option,
    history_budget_option,
    history_minimum_option,
    history_option,
    quota_options,
)
from dfs.errors import DfsError, InUse
from dfs.volume.block import BLOCK, DEFAULT_FS_TYPE, fs_type_of
from dfs.volume.parameters import PARAMETERS
from dfs.volume.redundancy import as_fields

if TYPE_CHECKING:
    from dfs.client.registry import VolumeInfo
    from dfs.client.volumes.usage import VolumeUsage


@click.group(cls=CommandGroup)
def volume() -> None:
    """Create, clone, configure, list and delete volumes.

    A volume is an independent file system with its own quotas, snapshots and history.
    """


def _owner() -> tuple[int, int]:
    """Return the UID and GID that own a new volume, so that its creator can write to it."""
    from dfs.auth.local_trust import ACCOUNT

    try:
        name = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # a UID without a name, as in many containers
        return 0, 0
    return (0, 0) if name == ACCOUNT else (os.geteuid(), os.getegid())


@volume.command()
@cluster_option
@json_option
@click.option("--no-compress", is_flag=True, help="Store file data without compression.")
@click.option("--no-acls", is_flag=True, help="Do not allow setting POSIX ACLs on mounts.")
@block_options
@quota_options
@history_option
@history_minimum_option
@history_budget_option
@copies_option
@erasure_option
@click.option("--encrypt", is_flag=True, help=PARAMETERS["encrypt"].help)
@click.argument("name")
def create(
    cluster_path: str | None,
    as_json: bool,
    no_compress: bool,
    no_acls: bool,
    quota_bytes: int | None,
    quota_files: int | None,
    history: str | None,
    history_minimum: str | None,
    history_budget: str | int | None,
    copies: int | None,
    erasure: Scheme | None,
    encrypt: bool,
    name: str,
    block: int | None = None,
    fs_type: str | None = None,
) -> None:
    """Create the volume NAME.

    NAME has up to 63 letters, digits, dots, dashes and underscores. The root directory of the
    volume belongs to the user who runs the command. It belongs to root if that user is the
    daemons' account, or has no name, as in many containers.

    \b
    Examples:
      dfs volume create photos
      dfs volume create --quota-bytes 10GiB --quota-files 100000 scratch
      dfs volume create --erasure 2+1 archive
      dfs volume create --block 20GiB builds
      head -c 32 /dev/urandom | base64 > vault.key
      DFS_KEY_FILE=vault.key dfs volume create --encrypt vault
    """
    from dfs.cli.common.client import connect_registry
    from dfs.client.registry import check_name

    check_name(name)
    check_one_redundancy(copies, erasure)
    if block is not None:
        if quota_bytes is not None:
            raise click.UsageError("--block and --quota-bytes cannot be used together")
        if no_acls:
            raise click.UsageError("--block and --no-acls cannot be used together")
        quota_bytes = block
        fs_type = fs_type or DEFAULT_FS_TYPE
    elif fs_type:
        raise click.UsageError("--fs-type needs --block")
    given = {
        BLOCK: fs_type,
        "no_compress": no_compress,
        "no_acls": no_acls,
        "owner": owner if any(owner := _owner()) else None,
        "quota_bytes": quota_bytes,
        "quota_files": quota_files,
        "history": history,
        "history_minimum": history_minimum,
        "history_budget": history_budget,
        "copies": copies,
        "erasure": erasure,
        "encrypt": encrypt,
    }
    params = {key: value for key, value in given.items() if value}

    async def work() -> "VolumeInfo":
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            created = await volumes.create(name, params)
            return with_default_copies(created, volumes.cluster.get_map())

    info = run_async(work)
    if as_json:
        echo_json(entry_as_dict(info))
    else:
        number = info.params.get("copies", info.params["n"])
        kind = f"{fs_type} block volume" if fs_type else "volume"
        click.echo(f"created {kind} {name}, {copies_in_words(number)}")


@volume.command()
@cluster_option
@json_option
@click.option(
    "--snapshot",
    metavar="NAME",
    shell_complete=snapshot_names,
    help="Clone this snapshot of VOLUME.",
)
@time_option("--at", text="Clone VOLUME as it was at TIME.")
@click.argument("volume", shell_complete=volume_names)
@click.argument("new")
def clone(
    cluster_path: str | None,
    as_json: bool,
    snapshot: str | None,
    at: str | None,
    volume: str,
    new: str,
) -> None:
    """Create the volume NEW as a writable copy of VOLUME.

    No data is copied: the two volumes share data until one of them changes it. NEW gets the
    current encryption key, quotas and other settings of VOLUME. Either volume can be deleted
    without affecting the other.

    \b
    Examples:
      dfs volume clone photos photos-test
      dfs volume clone --snapshot before-cleanup photos photos-then
      dfs volume clone --at "yesterday 14:00" photos photos-yesterday
    """
    from dfs.cli.common.client import connect_registry
    from dfs.client.cluster.agreed_time import cluster_now
    from dfs.client.history.restore_points import SNAPSHOT, read_restore_points
    from dfs.client.snapshots import clone_volume

    if snapshot and at:
        raise click.UsageError("--snapshot and --at cannot be used together")
    when = SNAPSHOT + snapshot if snapshot else at

    async def work() -> "VolumeInfo":
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            state = None
            if when:
                past = await volumes.read(
                    partial(read_restore_points, info=await volumes.find(volume))
                )
                state = past.find(when, await cluster_now(volumes.cluster))
            then = state and await copies_in_state(volumes, volume, state)
            made = await clone_volume(volumes, volume, new, state)
            if then is not None:
                warn_of_old_copies(volumes.cluster, new, then, made.params.get("copies", 0))
            return made

    info = run_async(work)
    if as_json:
        echo_json(entry_as_dict(info))
    else:
        click.echo(f"created volume {new}, a clone of {volume}")


@volume.command("list")
@cluster_option
@json_option
def list_(cluster_path: str | None, as_json: bool) -> None:
    """List volumes with their usage and quotas.

    A user sees only the granted volumes. Sizes are the sum of the file sizes, before
    compression and replication. Beside a quota, the size leaves out the holes that the last count
    has found, as the quota does. A size that cannot be determined is shown as `?`, and a warning
    gives the cause. For operators, the line of a volume that is not healthy ends with its state.
    """
    from dfs.cli.volumes.held_survey import survey_held_bytes
    from dfs.client.diagnosis import reached
    from dfs.client.opening import list_volumes
    from dfs.client.volumes.usage import survey
    from dfs.monitor.poller import ClusterMonitor

    health: dict[str, str] = {}
    unknown: dict[str, str] = {}  # name -> why its size is not known
    held: dict[str, int] = {}  # name -> what its quota counts

    async def work() -> "list[tuple[VolumeInfo, VolumeUsage | None]]":
        async with reached(cluster_file(cluster_path)) as cluster:
            found = await list_volumes(cluster, timeout=quorum_timeout())
            created = [v.volume_id for v in found if v.state == "created"]
            answers = await survey(cluster, created, timeout=quorum_timeout())
            counted = await survey_held_bytes(cluster, answers)
            if created:
                assessed = await ClusterMonitor(cluster).volume_states()
                health.update((v.name, v.health.state.value) for v in assessed)
        rows: list[tuple[VolumeInfo, VolumeUsage | None]] = []
        for entry in found:
            used = answers.get(entry.volume_id)
            if isinstance(used, DfsError):
                unknown[entry.name], used = str(used), None
            if entry.volume_id in counted:
                held[entry.name] = counted[entry.volume_id]
            rows.append((with_default_copies(entry, cluster.get_map()), used))
        return rows

    found = run_async(work)
    for name, why in unknown.items():
        click.echo(f"dfs: the size of volume {name} is not known: {why}", err=True)
    if as_json:
        echo_json(
            [
                {**entry_as_dict(entry), **usage_as_dict(used), **as_fields(copies_of(entry, used))}
                | {"health": health.get(entry.name), "held_bytes": held.get(entry.name)}
                | ({"usage_error": unknown[entry.name]} if entry.name in unknown else {})
                for entry, used in found
            ]
        )
        return
    if not found:
        click.echo("there are no volumes: create one with `dfs volume create NAME`", err=True)
        return
    click.echo("\n".join(table(found, health, held)))


@volume.command()
@cluster_option
@json_option
@click.argument("name", shell_complete=volume_names)
def info(cluster_path: str | None, as_json: bool, name: str) -> None:
    """Show the settings, usage and metadata replicas of a volume.

    The contents are the sum of the file sizes. Quotas count the held bytes, which leave out holes.
    The space is that of file data before compression and replication. Dead space is the unused
    part of chunks that still have live data.

    The retained bytes are those that only the history holds, and the budget limits their sum. The
    reach says how far back the volume can be restored. All figures about history are as of the
    last GC cycle.
    """
    from dfs.cli.common.client import volume as open_volume
    from dfs.cli.volumes.volume_details import VolumeDetailsJson, read_details
    from dfs.cli.volumes.volume_history import history_lines
    from dfs.cli.volumes.volume_space import space_lines

    async def work() -> VolumeDetailsJson:
        async with open_volume(cluster_file(cluster_path), name, mode="ro") as (fs, _):
            return await read_details(fs, name)

    found = run_async(work)
    if as_json:
        echo_json({**found, **as_fields(found["copies"])})
        return
    click.echo(f"volume {name} ({found['id']}), {found['state']}")
    click.echo(f"  made        {local_time(found['params']['created'])}")
    click.echo(f"  class       {found['params']['class']}, {copies_in_words(found['copies'])}")
    if fs_type := fs_type_of(found["params"]):
        click.echo(f"  block       {fs_type}, {human_size(found['quota_bytes'] or 0)}")
    click.echo(f"  contents    {human_size(found['bytes'])}, {count(found['inodes'], 'inode')}")
    click.echo("\n".join(space_lines(found)))
    click.echo(f"  quota       {quota_in_words(found['quota_bytes'], found['quota_files'])}")
    click.echo("\n".join(history_lines(found)))
    acls = "can be set" if found["params"].get("acls") else "can be set only on mounts with --acls"
    click.echo(f"  ACLs        {acls}")
    click.echo(f"  commits     {found['seq']}, checkpoint at {found['checkpoint']}")
    click.echo(f"  replicas    {', '.join(found['homes'])}")


@volume.command("set")
@cluster_option
@json_option
@quota_options
@history_option
@history_minimum_option
@history_budget_option
@copies_option
@erasure_option
@click.argument("name", shell_complete=volume_names)
def set_(
    cluster_path: str | None,
    as_json: bool,
    quota_bytes: int | None,
    quota_files: int | None,
    history: str | None,
    history_minimum: str | None,
    history_budget: str | int | None,
    copies: int | None,
    erasure: Scheme | None,
    name: str,
) -> None:
    """Change the quotas, retention policy or redundancy.

    Mounts apply a new quota within a second. If a quota is below the current usage, only
    operations that would increase the usage fail. Restore points that a shorter retention
    policy or a smaller history budget no longer covers expire within minutes.

    The byte quota of a block volume is its size, which can only grow.

    A new replication factor or erasure coding scheme applies to new writes at once, and the
    command converts existing data before it returns. If it is interrupted, repeat it. Snapshots
    and restore points keep their data as it was stored. --copies ends erasure coding.

    \b
    Examples:
      dfs volume set --quota-bytes 20GiB --quota-files none scratch
      dfs volume set --history "10m:1d" --copies 2 scratch
    """
    from dfs.cli.common.client import connect_registry
    from dfs.client.chunks.dedup import DedupChunkClient
    from dfs.client.volumes.reconfigure import ChangedVolume, change_volume

    check_one_redundancy(copies, erasure)
    redundancy = erasure.redundancy() if erasure else copies
    set_too = {
        "history": history,
        "history_minimum": history_minimum,
        "history_budget": history_budget,
        "copies": copies,
        "erasure": erasure and str(erasure),
    }
    params = {"quota_bytes": quota_bytes, "quota_files": quota_files, **set_too}
    if all(value is None for value in params.values()):
        *flags, last = (row.flag for row in PARAMETERS.values() if row.mutable)
        raise click.UsageError(f"nothing to set: give {', '.join(flags)} or {last}")
    changed: list[str] = []

    async def work() -> ChangedVolume:
        try:
            async with connect_registry(cluster_file(cluster_path)) as volumes:
                return await change_volume(
                    volumes,
                    name,
                    params,
                    on_change=changed.append,
                    progress=_conversion_progress,
                    chunks=DedupChunkClient,
                )
        except DfsError:
            if changed:
                warn(f"already changed: {', '.join(changed)}; repeat the command for the rest")
            raise

    size, files, lost = run_async(work)
    if lost:
        click.echo(
            f"{count(lost, 'chunk')} cannot be copied, since no server has an intact "
            "replica: `dfs fsck --lost` lists the files",
            err=True,
        )
    if as_json:
        fields = {"name": name, "quota_bytes": size or None, "quota_files": files or None}
        echo_json(fields | {key: value for key, value in set_too.items() if value is not None})
    else:
        kept = "" if history is None else f", history {history}"
        kept += "" if history_minimum is None else f", history minimum {history_minimum}"
        if history_budget is not None:
            budget = (
                human_size(history_budget) if isinstance(history_budget, int) else history_budget
            )
            kept += f", history budget {budget}"
        kept += f", {copies_in_words(redundancy)}" if redundancy else ""
        click.echo(f"volume {name}: quota {quota_in_words(size, files)}{kept}")


@volume.command()
@cluster_option
@json_result
@click.option(
    "--new-key-file",
    required=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="The file that contains the new key.",
)
@click.argument("name", shell_complete=volume_names)
def rekey(cluster_path: str | None, new_key_file: Path, name: str) -> JsonObject:
    """Change the key of an encrypted volume.

    The data is not re-encrypted. DFS_KEY_FILE or DFS_KEY_COMMAND must supply the current key,
    so a lost key cannot be replaced. Afterwards, snapshots and restore points open only with
    the new key. Existing clones and backup streams keep the old key.

    \b
    Example:
      DFS_KEY_FILE=old.key dfs volume rekey --new-key-file new.key vault
    """
    from dfs.cli.common.client import volume as open_volume
    from dfs.client.encryption import change_secret
    from dfs.client.volumes.keysource import canonical, read_file

    new = read_file(new_key_file)
    if not canonical(new):
        raise click.UsageError(f"the key file {new_key_file} is empty")

    async def work() -> None:
        async with open_volume(cluster_file(cluster_path), name, image=True) as (fs, _):
            await change_secret(fs.session, new)

    run_async(work)
    click.echo(f"volume {name} now uses the key in {new_key_file}")
    return {"name": name, "key_file": str(new_key_file)}


@volume.command()
@cluster_option
@json_result
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Delete the volume even if it is in use or has snapshots. Its mounts fail, and its "
    "snapshots are deleted.",
)
@click.argument("name", shell_complete=volume_names)
def delete(cluster_path: str | None, yes: bool, force: bool, name: str) -> JsonObject:
    """Delete the volume NAME with all its files and history.

    Without --force, the command refuses to delete a volume that has snapshots, or that a mount
    or another program has open.
    """
    from dfs.cli.common.client import connect_registry, session_name
    from dfs.client.registry import check_name

    check_name(name)
    file = cluster_file(cluster_path)

    async def find() -> None:
        async with connect_registry(file, mode="ro") as volumes:
            await volumes.find_any_state(name)

    async def work() -> "VolumeInfo":
        async with connect_registry(file) as volumes:
            try:
                return await volumes.delete(name, force=force, by=session_name(volumes.cluster))
            except InUse as e:
                raise InUse(f"{e}, or delete it with --force", *e.details) from e

    if not yes:
        run_async(find)
        if not confirm(f"Delete volume {name} and everything in it?"):
            raise click.ClickException(
                f"volume {name} was not deleted: pass --yes to delete it without confirmation"
            )
    deleted = run_async(work)
    click.echo(f"deleted volume {name}")
    return {"name": name, "id": deleted.volume_id}


@contextmanager
def _conversion_progress(total: int) -> Iterator[Callable[[int], None]]:
    from dfs.cli.common.invocation import interruptible
    from dfs.cli.display.progress import ProgressMeter

    with interruptible(), ProgressMeter("copying") as meter:
        meter.expect(total)
        yield meter.done
