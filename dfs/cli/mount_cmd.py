"""`dfs mount` and `dfs umount`."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dfs.base.formatting import local_time, printable
from dfs.base.idmap import ANONYMOUS, LAST, IdMap, parse_anonymous
from dfs.cli.at import at_option
from dfs.cli.completion import directories, volumes_and_locations
from dfs.cli.context import cluster_file, cluster_option, quorum_timeout
from dfs.cli.context import run as run_async
from dfs.cli.location import LOCATION, is_location
from dfs.cli.mount_config import ConfiguredCommand, implies_encryption
from dfs.errors import ConfigError

if TYPE_CHECKING:
    from dfs.client.states import State


def _checked(parse: Callable[[Any], Any]) -> Callable[..., Any]:
    """A callback that takes what `parse` does."""

    def check(_ctx: click.Context, _parameter: click.Parameter, given: Any) -> Any:
        try:
            if given:
                parse(given)
        except ConfigError as e:
            raise click.BadParameter(str(e)) from None
        return given

    return check


def _listen(text: str) -> None:
    from dfs.daemon.metrics import parse_listen

    parse_listen(text)


def _mapping(what: str, who: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """`--map-uid` or `--map-gid`."""
    return click.option(
        f"--map-{what}",
        multiple=True,
        metavar="FROM:TO[:COUNT]",
        callback=_checked(IdMap.parse),
        help=f"Map {who} ID FROM on this machine to TO in the volume, for COUNT consecutive "
        "IDs. May be repeated.",
    )


def _switch(
    name: str, text: str, *, off: str = "", variable: str | None = None
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """An option that can also be switched off, where `dfs.toml` has it on."""
    return click.option(f"--{name}/--{off or f'no-{name}'}", help=text, envvar=variable)


@click.command(cls=ConfiguredCommand)
@cluster_option
@click.option(
    "--foreground", is_flag=True, help="Serve the mount in the foreground until it is interrupted."
)
@_switch("read-only", "Mount read-only. Every change fails with EROFS.", off="read-write")
@at_option
@_switch(
    "exclusive",
    (
        "Make this mount the only writer of the volume, and turn on the kernel's writeback cache. "
        "Intended for databases."
    ),
)
@_switch("xattrs", "Support extended attributes.")
@_switch("acls", "Store and enforce POSIX ACLs. Implies --xattrs.")
@_switch(
    "relatime",
    (
        "Update access times as the relatime mount option does. By default, reads do not update "
        "them."
    ),
)
@_switch(
    "survive",
    (
        "Run the mount under a supervisor process that restarts the mount process if it dies. "
        "Programs keep their open files. [env: DFS_SURVIVE]"
    ),
    variable="DFS_SURVIVE",
)
@_switch("noexec", "Do not allow programs in the mount to be executed.", off="exec")
@_switch("require-encryption", "Refuse to mount a volume that is not encrypted.")
@click.option(
    "--upgrade",
    is_flag=True,
    help="Replace the process of a running --survive mount with the installed version of dfs, "
    "without unmounting.",
)
@_switch("root-squash", "Treat requests from root as requests from an anonymous user.")
@click.option(
    "--anon",
    metavar="UID:GID",
    callback=_checked(parse_anonymous),
    help=f"UID and GID that root is mapped to with --root-squash.  [default: {ANONYMOUS}]",
)
@_mapping("uid", "user")
@_mapping("gid", "group")
@click.option(
    "--gid",
    type=click.IntRange(0, LAST),
    help="Show this group for all files, and give it the permissions of each file's owner.",
)
@click.option(
    "--transport",
    type=click.Choice(["kernel", "pyfuse3"]),
    help="FUSE implementation: the one built into dfs (kernel), or libfuse (pyfuse3), which "
    "lacks locks across mounts and fallocate.  [default: kernel]",
)
@click.option(
    "--metrics",
    metavar="[HOST:]PORT",
    callback=_checked(_listen),
    help="Serve Prometheus metrics at this address.",
)
@click.option("--source", hidden=True, help="The source name shown in /proc/mounts.")
@click.option(
    "--pid-file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the process ID to this file. [default: run/mount-VOLUME.pid next to the "
    "cluster file]",
)
@click.argument("volume", metavar="VOLUME[:/PATH]", shell_complete=volumes_and_locations)
# click.Path looks at it, which may take long
@click.argument("mountpoint", type=Path, shell_complete=directories)
def mount(
    cluster_path: str | None,
    foreground: bool,
    read_only: bool,
    at: str | None,
    exclusive: bool,
    xattrs: bool,
    acls: bool,
    relatime: bool,
    survive: bool,
    noexec: bool,
    require_encryption: bool,
    upgrade: bool,
    root_squash: bool,
    anon: str | None,
    map_uid: tuple[str, ...],
    map_gid: tuple[str, ...],
    gid: int | None,
    transport: str | None,
    metrics: str | None,
    source: str | None,
    pid_file: Path | None,
    volume: str,
    mountpoint: Path,
) -> None:
    """Mount VOLUME on the empty directory MOUNTPOINT.

    The command returns when the mount is ready. VOLUME:/PATH mounts only that directory of the
    volume. With --at, the mount is read-only and its contents never change.

    An exclusive mount is refused while another mount has the volume open for writing, and it
    keeps other writers out. Read-only mounts are always allowed.

    Defaults for the options can be set in dfs.toml next to the cluster file; see `dfs config`.
    The negative form of an option overrides that file.

    \b
    Examples:
      mkdir -p /mnt/photos && dfs mount photos /mnt/photos
      dfs mount --exclusive pgdata /var/lib/postgresql
      dfs mount --at "yesterday 14:00" photos /mnt/before
    """
    from dfs.admin.local import LAUNCH, environment
    from dfs.admin.mounts import (
        check_mount_point,
        forget_dead,
        runtime_dir_of,
        sessions_dir,
        start_mount,
        upgrade_mount,
    )

    if upgrade:
        upgrade_mount(mountpoint)
        click.echo(f"a new process serves {click.format_filename(mountpoint)}")
        return

    if exclusive and (read_only or at is not None):
        which = "--read-only" if read_only else "--at"
        raise click.UsageError(f"{which} and --exclusive cannot be used together")
    if exclusive and root_squash:
        raise click.UsageError("--root-squash and --exclusive cannot be used together")
    if survive and at is not None:
        raise click.UsageError("--at and --survive cannot be used together")
    if gid is not None and (root_squash or map_gid or acls):
        raise click.UsageError("--gid cannot be used with --root-squash, --map-gid or --acls")
    if anon and not root_squash:
        raise click.UsageError("--anon needs --root-squash")
    file = cluster_file(cluster_path)
    named, folder = volume, b"/"
    if is_location(volume):
        volume, folder, _ = LOCATION.convert(volume, None, None)
    flags = {
        "--read-only": read_only and at is None,
        "--exclusive": exclusive,
        "--xattrs": xattrs,
        "--acls": acls,
        "--relatime": relatime,
        "--survive": survive,
        "--noexec": noexec,
        "--require-encryption": require_encryption or implies_encryption(),
        "--root-squash": root_squash,
    }
    options = [name for name, given in flags.items() if given]
    options += [f"--folder={os.fsdecode(folder)}"] if folder != b"/" else []
    options += [f"--anon={anon}"] if anon else []
    options += [f"--gid={gid}"] if gid is not None else []
    options += [f"--transport={transport}"] if transport else []
    options += [f"--metrics={metrics}"] if metrics else []
    options += [f"--source={source}"] if source else []
    for name, mappings in (("--map-uid", map_uid), ("--map-gid", map_gid)):
        options += [f"{name}={mapping}" for mapping in mappings]
    where = check_mount_point(mountpoint)
    found = run_async(_find, file, volume, at)
    if found is not None:
        from dfs.client.history.restore_points import reference

        options += ["--at", reference(found)]
    if foreground:
        arguments = ["--cluster", str(file), "--volume", volume, "--foreground", *options]
        arguments += ["--sessions", str(sessions_dir())]
        os.execve(  # noqa: S606 - our own interpreter and module
            sys.executable,
            [sys.executable, "-P", *LAUNCH, "-m", "fuse", *arguments, str(where)],
            environment("fuse"),
        )
    forget_dead(runtime_dir_of(file))
    start_mount(file, volume, where, options, pid_file and pid_file.absolute())
    then = f" as of {local_time(found.time)}" if found is not None else ""
    click.echo(f"{printable(named)}{then} is mounted on {click.format_filename(mountpoint)}")


async def _find(file: Path, volume: str, at: str | None) -> "State | None":
    """Raise here what would keep the mount from being made: sooner, and said better.

    Returns the past state that is meant, if one is.
    """
    from dfs.client.diagnosis import reached
    from dfs.client.opening import find_volume

    async with reached(file) as cluster:
        return (await find_volume(cluster, volume, at=at, timeout=quorum_timeout()))[1]


@click.command()
@click.option("--lazy", is_flag=True, help="Detach the mount now, even if files are open.")
@cluster_option
# click.Path looks at it, which may take long
@click.argument("mountpoint", type=Path, shell_complete=directories)
def umount(cluster_path: str | None, lazy: bool, mountpoint: Path) -> None:
    """Unmount MOUNTPOINT and wait until its writes are committed.

    If the mount is busy, the command lists what uses it. If the same mount is also attached
    elsewhere, for example in a container, the mount process keeps running and the command
    reports that. The command also cleans up a mount whose process has died.

    With --lazy, the command does not wait for open files. The mount process keeps committing
    writes to them until the last one is closed.
    """
    from dfs.admin.mounts import forget_dead, runtime_dir_of
    from dfs.admin.unmount import unmount

    unmount(mountpoint, lazy=lazy)
    try:
        file = cluster_file(cluster_path)
    except ConfigError:
        return  # unmounting works without knowing the cluster; only its pid file stays behind
    forget_dead(runtime_dir_of(file))
