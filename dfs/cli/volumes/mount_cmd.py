"""`dfs mount` and `dfs umount`.  The mount options come from `dfs.mounts.mount_options`."""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypedDict, Unpack

import click

from dfs.base.formatting import local_time, printable
from dfs.cli.common.at import time_option
from dfs.cli.common.completion import volumes_and_locations
from dfs.cli.common.invocation import (
    JsonObject,
    chosen_timeout,
    cluster_file,
    cluster_option,
    json_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.location import LOCATION, is_location
from dfs.cli.common.suggestions import directories
from dfs.cli.common.units import MebibytesType
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.volumes.mount_config import ConfiguredCommand, implies_encryption
from dfs.errors import ConfigError, Forbidden
from dfs.mounts.mount_options import (
    DISK_CACHE_OPTIONS,
    MOUNT_OPTIONS,
    MountOptionSpec,
    find_conflict,
    to_arguments,
)

if TYPE_CHECKING:
    from dfs.block.building import BlockVolumeSpec
    from dfs.client.states import State


class _FoundVolume(NamedTuple):
    volume_id: bytes
    state: "State | None"  # for `--at`
    block: "BlockVolumeSpec | None"


class _MountValues(TypedDict):
    """The mount options that the command reads. It passes on the rest of `MOUNT_OPTIONS` unread."""

    at: str | None
    read_only: bool
    anon: str | None
    root_squash: bool
    cache_dir: str | None
    cache_size: str | None
    require_encryption: bool


def _check(option: MountOptionSpec, _ctx: click.Context, _param: object, value: object) -> object:
    try:
        if value and option.check is not None:
            option.check(value)
    except ConfigError as e:
        raise click.BadParameter(str(e)) from None
    return value


def _click_option[F: Callable[..., object]](option: MountOptionSpec) -> Callable[[F], F]:
    if option.name == "at":
        return time_option("--at", text=option.help)
    text = option.help_with_default + (f" [env: {option.variable}]" if option.variable else "")
    if option.is_switch:  # the negative flag overrides `dfs.toml`
        flags = f"--{option.name}/--{option.off}"
        default = None if option.passes_negative else False
        return click.option(
            flags, default=default, help=text, envvar=option.variable, hidden=option.hidden
        )
    number = click.IntRange
    if option.metavar == "MIB":
        number = MebibytesType
        text = text.replace("in MiB", "in MiB or with a unit")
    kind = click.Choice(option.choices) if option.choices else None
    return click.option(
        f"--{option.name}",
        type=number(*option.bounds) if option.bounds else kind,
        metavar=option.metavar or None,
        multiple=option.multiple,
        callback=partial(_check, option),
        hidden=option.hidden,
        help=text,
    )


def _mount_options[F: Callable[..., object]](command: F) -> F:
    for option in reversed(MOUNT_OPTIONS):
        command = _click_option(option)(command)
    return command


def disk_cache_options[F: Callable[..., object]](command: F) -> F:
    """Add --cache-dir and --cache-size to another command."""
    for option in reversed(DISK_CACHE_OPTIONS):
        command = _click_option(option)(command)
    return command


@click.command(cls=ConfiguredCommand)
@cluster_option
@json_result
@click.option(
    "--foreground", is_flag=True, help="Serve the mount in the foreground until it is interrupted."
)
@_mount_options
@click.option(
    "--device",
    is_flag=True,
    help="Provide a block volume as the device MOUNTPOINT/device instead of mounting its file"
    " system, for example to repair it.",
)
@click.option(
    "--upgrade",
    is_flag=True,
    help="Replace the process of a running mount with this installation of dfs, without "
    "unmounting.",
)
@click.option(
    "--pid-file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the process ID to this file. [default: run/mount-VOLUME.pid next to the "
    "cluster file]",
)
@click.argument("volume", metavar="VOLUME[:/PATH]", shell_complete=volumes_and_locations)
# Not click.Path, whose stat call would hang on an unresponsive mount.
@click.argument("mountpoint", type=Path, shell_complete=directories)
def mount(
    cluster_path: str | None,
    foreground: bool,
    upgrade: bool,
    pid_file: Path | None,
    volume: str,
    mountpoint: Path,
    device: bool = False,
    **values: Unpack[_MountValues],
) -> JsonObject:
    """Mount VOLUME on the empty directory MOUNTPOINT.

    The command returns when the mount is ready. VOLUME:/PATH mounts only that directory of the
    volume. With --at, the mount is read-only and its contents never change.

    If MOUNTPOINT has a fenced mount, the new mount replaces it. Files that are open in the fenced
    mount keep failing with EIO.

    An exclusive mount is refused while another mount has the volume open for writing, and it
    keeps other writers out. Read-only mounts are always allowed.

    A block volume needs root, and its writable mount is always exclusive, hard and surviving.
    With --read-only, it shows the state at the time of mounting.

    Defaults for the options can be set in dfs.toml next to the cluster file; see `dfs config`.
    The negative form of an option overrides that file.

    \b
    Examples:
      mkdir -p /mnt/photos && dfs mount photos /mnt/photos
      dfs mount --exclusive pgdata /var/lib/postgresql
      dfs mount --at "yesterday 14:00" photos /mnt/before
    """
    from dfs.admin.local import LAUNCH, environment
    from dfs.admin.mounting.block_mounts import BlockMountRequest, ForegroundBlockMount, mount_block
    from dfs.admin.mounting.mounts import (
        check_mount_point,
        forget_dead,
        runtime_dir_of,
        sessions_dir,
        start_mount,
        upgrade_mount,
    )
    from dfs.block.memory_checks import flusher_warning
    from dfs.block.options import divide
    from dfs.mounts.mount_users import summarize, users
    from dfs.mounts.serving import fence_at
    from dfs.system.vfs.mountinfo import mounts_at

    if upgrade:
        upgrade_mount(mountpoint)
        click.echo(f"a new process serves {click.format_filename(mountpoint)}")
        return {"mountpoint": str(mountpoint.absolute())}

    if conflict := find_conflict(values):
        raise click.UsageError(conflict)
    if foreground and click.get_current_context().params["as_json"]:
        raise click.UsageError("--json and --foreground cannot be used together")
    if values["anon"] and not values["root_squash"]:
        raise click.UsageError("--anon needs --root-squash")
    if values["cache_size"] and values["cache_dir"] is None:
        raise click.UsageError("--cache-size needs --cache-dir")
    file = cluster_file(cluster_path)
    named = volume
    folder = b"/"
    if is_location(volume):
        place = LOCATION.convert(volume, None, None)
        volume = place.volume
        folder = place.path
    where = check_mount_point(mountpoint)
    if fence := fence_at(where):
        warn(f"replacing the fenced mount on {click.format_filename(mountpoint)}: {fence.reason}")
        if programs := users(mounts_at(where)[-1]):
            warn(f"restart what still uses it, which may rely on lost locks: {summarize(programs)}")
    volume_id, found, block = run_async(_find, file, volume, values["at"])
    if device and block is None:
        raise click.UsageError(f"--device needs a block volume, which {volume} is not")
    if values["cache_dir"]:
        run_async(_check_disk_cache, Path(values["cache_dir"]), where)
    if found is not None:
        from dfs.client.history.restore_points import reference

        values["at"] = reference(found)
        values["read_only"] = False  # the program takes one access mode
    values["require_encryption"] |= implies_encryption()
    options = to_arguments(values)
    options += [f"--folder={os.fsdecode(folder)}"] if folder != b"/" else []
    start: Callable[[Path | None], int] = partial(start_mount, file, volume, where, options)
    if block is not None:
        flags, target = divide(options, may_pin=True)
        request = BlockMountRequest(
            file, block, volume_id, where, flags, target._replace(device=device)
        )
        if foreground:
            click.get_current_context().exit(ForegroundBlockMount(request).run())
        if not target.read_only and (warning := flusher_warning()):
            warn(warning)
        start = partial(mount_block, request)
    if foreground:
        arguments = ["--cluster", str(file), "--volume", volume, "--foreground", *options]
        arguments += ["--sessions", str(sessions_dir())]
        os.execve(  # noqa: S606 - our own interpreter and module
            sys.executable,
            [sys.executable, "-P", *LAUNCH, "-m", "fuse", *arguments, str(where)],
            environment("fuse"),
        )
    forget_dead(runtime_dir_of(file))
    try:
        pid = start(pid_file and pid_file.absolute())
    except Forbidden as e:
        if values["read_only"] or run_async(_may_write, file, volume):
            raise
        raise Forbidden(f"{e}, or use `dfs mount --read-only`") from e
    then = f" as of {local_time(found.time)}" if found is not None else ""
    click.echo(f"{printable(named)}{then} is mounted on {click.format_filename(mountpoint)}")
    return {
        "mountpoint": str(where),
        "volume": volume,
        "path": os.fsdecode(folder),
        "pid": pid,
        "time_ns": None if found is None else found.time,
    }


async def _check_disk_cache(parent: Path, mountpoint: Path) -> None:
    """Warn of an unusable cache. A failed cache disk must not keep a volume from being mounted."""
    import trio

    from dfs.client.diskcache.cache import TIMEOUT, describe_failure
    from dfs.client.diskcache.directory import CacheDirectory

    directory = CacheDirectory(parent, warn=warn)

    def check() -> None:
        if Path(os.path.realpath(parent)).is_relative_to(mountpoint):
            raise ConfigError(f"--cache-dir {parent} is inside the mount: choose a local disk")
        directory.create()

    try:
        with trio.fail_after(TIMEOUT):
            await trio.to_thread.run_sync(check, abandon_on_cancel=True)
    except OSError as e:
        warn(describe_failure(directory, e))
    except trio.TooSlowError:
        warn(describe_failure(directory, "its disk does not respond"))


async def _may_write(file: Path, volume: str) -> bool:
    from dfs.client.diagnosis import reached
    from dfs.client.opening import granted_volumes

    async with reached(file) as cluster:
        granted = await granted_volumes(cluster, timeout=quorum_timeout(), writable=True)
    return granted is None or volume in granted


async def _find(file: Path, volume: str, at: str | None) -> _FoundVolume:
    """Look up the volume, and the restore point for `at`.

    The mount process would find the same errors, but later and with a less helpful message.
    """
    import trio

    from dfs.block.building import BlockVolumeSpec
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume
    from dfs.client.volumes.block_access import read_block_settings
    from dfs.mounts.local_waits import CONTACT_TIMEOUT, repeat_if_starved

    chosen = chosen_timeout()
    began = trio.current_time()

    async def find() -> _FoundVolume:
        timeout = quorum_timeout()
        if chosen:  # all attempts share the user's timeout
            spent = int(trio.current_time() - began)  # whole seconds, because errors show the rest
            timeout = max(chosen - spent, min(chosen, 1.0))
        async with reached(file) as cluster:
            info, state = await find_volume(cluster, volume, at=at, timeout=timeout)
            fs_type, size = await read_block_settings(cluster, info, timeout)
        block = BlockVolumeSpec(volume, fs_type, size) if fs_type else None
        return _FoundVolume(info.volume_id, state, block)

    return await repeat_if_starved(file, find, chosen or CONTACT_TIMEOUT)


@click.command()
@click.option("--lazy", is_flag=True, help="Detach the mount now, even if files are open.")
@click.option(
    "-f", "--force", is_flag=True, help="End the mount even if programs use it or wait on it."
)
@cluster_option
@json_result
# Not click.Path, whose stat call would hang on an unresponsive mount.
@click.argument("mountpoint", type=Path, shell_complete=directories)
def umount(
    cluster_path: str | None, lazy: bool, mountpoint: Path, force: bool = False
) -> JsonObject:
    """Unmount MOUNTPOINT and wait until its writes are committed.

    If the mount is busy, the command lists what uses it. If the same mount is also attached
    elsewhere, for example in a container, the mount process keeps running and the command
    reports that. The command also cleans up a mount whose process has died.

    If the mount is fenced, or has lost acknowledged changes at any time, the command unmounts it,
    gives the reason, names the files and exits with status 1.

    With --lazy, the command does not wait for open files. The mount process keeps committing
    writes to them until the last one is closed.

    With --force, the mount process commits its writes and exits, and programs that still use the
    mount get errors. During an outage, a hard mount gives up after 30 s, and the command names
    the files that were not written.
    """
    from dfs.admin.mounting.mounts import forget_dead, runtime_dir_of
    from dfs.admin.mounting.unmount import unmount

    result = {"mountpoint": str(mountpoint.absolute())}
    with ProgressLine(f"unmounting {mountpoint}"):
        unmount(mountpoint, lazy=lazy, force=force)
    try:
        file = cluster_file(cluster_path)
    except ConfigError:
        return result  # unmounting works without a cluster; only its pid file stays behind
    forget_dead(runtime_dir_of(file))
    return result
