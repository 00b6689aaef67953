"""`dfs user`, which manages users, their credentials and their grants."""

import tempfile
import time
from collections.abc import Awaitable, Callable, Container
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypedDict

import click

from dfs.base.formatting import count, local_time
from dfs.cli.access import access_key_cmd
from dfs.cli.access.rotation_options import (
    check_rotation_options,
    force_rotation_option,
    wait_for_clients_option,
)
from dfs.cli.common.completion import user_names, volume_grants, volume_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.units import duration
from dfs.errors import DfsError
from dfs.system.vfs import pathcheck

if TYPE_CHECKING:
    from dfs.admin.access.users import UserAdmin
    from dfs.auth.grants import Grants

HISTORY = "+history"


class UserJson(TypedDict):
    """A user in `dfs user list --json`."""

    name: str
    admin: bool
    until: int  # ns; 0 means never
    volumes: dict[str, str]  # name -> "ro" or "rw"
    history: list[str]
    deleted_volumes: dict[str, str]
    keys: list[str]
    read_keys: list[str]


@click.group(cls=CommandGroup)
def user() -> None:
    """Manage users, their credentials and their access rights.

    Each user gets one credential file. With `dfs --cluster FILE` or DFS_CLUSTER=FILE, that file
    authenticates the user from any machine. Grants authorize the user to access specific
    volumes and key prefixes.
    """


user.add_command(access_key_cmd.key)


class _VolumeRights(NamedTuple):
    writes: dict[str, bool]  # by volume name
    history: frozenset[str]


def _volumes(_ctx: click.Context, _param: click.Parameter, value: tuple[str, ...]) -> _VolumeRights:
    """`VOLUME:ro` or `VOLUME:rw`, optionally followed by `+history`."""
    modes = {}
    for text in value:
        name, _, mode = text.rpartition(":")
        if not name or mode.removesuffix(HISTORY) not in ("ro", "rw"):
            raise click.BadParameter(
                f"{text!r} is not VOLUME:ro or VOLUME:rw, optionally followed by {HISTORY}"
            )
        modes[name] = mode
    return _VolumeRights(
        {name: mode.startswith("rw") for name, mode in modes.items()},
        frozenset(name for name, mode in modes.items() if mode.endswith(HISTORY)),
    )


_KEYS = click.option(
    "--keys",
    multiple=True,
    metavar="PREFIX",
    help="A key prefix in the key-value store (`dfs kv`). May be repeated.",
)
_READ_KEYS = click.option(
    "--read-keys",
    multiple=True,
    metavar="PREFIX",
    help="A key prefix that the user may read but not write. May be repeated.",
)
_FILE = click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the credential file to this path. [default: NAME.dfs]",
)
_NAME = click.argument("name", shell_complete=user_names)


def _expiry(expires: float | None) -> int:
    """Return the expiry time in ns for a lifetime in seconds, or 0 for no expiry."""
    return time.time_ns() + round(expires * 1e9) if expires else 0


def _admin[T](cluster_path: str | None, operation: "Callable[[UserAdmin], Awaitable[T]]") -> T:
    from dfs.admin.access.users import users

    async def work() -> T:
        async with users(cluster_file(cluster_path), quorum_timeout()) as known:
            return await operation(known)

    return run_async(work)


def _check_writable(path: Path) -> None:
    """Raise `OSError` if the file cannot be written, before the cluster is changed."""
    try:
        with tempfile.TemporaryFile(dir=path.parent):
            pass
    except OSError as e:  # which names the temporary file
        raise OSError(e.errno, e.strerror, str(path)) from e


def _write(path: Path, content: bytes) -> None:
    from dfs.disk.sharedfile import replace_file

    replace_file(path, content, secret=True)
    click.echo(
        f"{path}: credential file written; keep it secret, because it gives access to all of the "
        "user's grants"
    )


def _deleted(cluster_path: str | None, *all_grants: "Grants") -> set[bytes]:
    """The ids of granted volumes that have been deleted, as far as the registry answers."""

    granted = {volume for grants in all_grants for volume in grants.volumes}
    try:
        existing: set[bytes] = (
            _admin(cluster_path, lambda users: users.volume_ids()) if granted else set()
        )
    except DfsError as e:
        warn(f"some of these volumes may have been deleted: {e}")
        return set()
    return granted - existing


def _modes(grants: "Grants", ids: Container[bytes]) -> dict[str, str]:
    """Volume name -> "ro" or "rw", of the granted volumes with these ids."""
    found = sorted(given for volume, given in grants.volumes.items() if volume in ids)
    return {name: "rw" if writes else "ro" for name, writes in found}


def _line(name: str, grants: "Grants", deleted: set[bytes]) -> str:
    modes = _modes(grants, grants.volumes.keys() - deleted)
    parts = [f"{v}:{mode}{HISTORY if v in grants.history else ''}" for v, mode in modes.items()]
    parts += [f"keys {key.decode(errors='replace')}*" for key in grants.keys]
    parts += [f"read-keys {key.decode(errors='replace')}*" for key in grants.read_keys]
    parts = ["everything"] if grants.admin else parts or ["nothing"]
    until = ""
    if grants.until:
        ends = "until" if grants.until > time.time_ns() else "expired"
        until = f", {ends} {local_time(grants.until)}"
    gone = ", ".join(_modes(grants, deleted))
    return f"{name}  {' '.join(parts)}{until}" + (
        f" (deleted since granted: {gone})" if gone else ""
    )


@user.command()
@cluster_option
@json_result
@click.option(
    "--grant",
    "volumes",
    multiple=True,
    callback=_volumes,
    metavar="VOLUME:ro|rw[+history]",
    help="Grant read-only or read-write access to a volume, and with +history also to its"
    " snapshots and history. May be repeated.",
    shell_complete=volume_grants,
)
@_KEYS
@_READ_KEYS
@click.option("--admin", is_flag=True, help="Grant full access, like that of the operator.")
@click.option(
    "--expires",
    type=duration,
    metavar="TIME",
    help="End the user's access after this time, such as 30d or 8h. [default: never]",
)
@_FILE
@click.argument("name")
def add(
    cluster_path: str | None,
    volumes: _VolumeRights,
    keys: tuple[str, ...],
    read_keys: tuple[str, ...],
    admin: bool,
    expires: float | None,
    output: Path | None,
    name: str,
) -> JsonObject:
    """Add a user and write the user's credential file.

    Keep the file secret: it is all that a client needs to act as this user.

    \b
    Example:
      dfs user add alice --grant photos:rw --grant music:ro
    """
    from dfs.auth.grants import check_name

    path = output or Path(f"{name}.dfs")
    if pathcheck.exists(path):
        raise click.UsageError(f"{path} exists: name another file with --output")
    check_name(name)
    _check_writable(path)
    until = _expiry(expires)
    made = _admin(
        cluster_path,
        lambda users: users.add(
            name,
            volumes.writes,
            keys=keys,
            read_keys=read_keys,
            admin=admin,
            until=until,
            history=volumes.history,
        ),
    )
    _write(path, made)
    for volume, writes in volumes.writes.items():
        option = "" if writes else "--read-only "
        click.echo(f"on any machine: dfs --cluster {path.name} mount {option}{volume} DIR")
        break
    else:
        if not (keys or read_keys or admin):
            click.echo(
                f"nothing is granted yet: grant a volume with `dfs user grant {name} VOLUME:rw`"
            )
    return {"name": name, "file": str(path)}


@user.command("list")
@cluster_option
@json_option
def list_(cluster_path: str | None, as_json: bool) -> None:
    """List the users and their grants.

    A grant ends when its volume is deleted. A new volume with the same name must be granted
    again.
    """
    found = _admin(cluster_path, lambda users: users.list())
    deleted = _deleted(cluster_path, *found.values())
    if as_json:
        echo_json([_as_json(name, grants, deleted) for name, grants in found.items()])
        return
    if not found:
        click.echo("no users: add one with `dfs user add`", err=True)
    for name, grants in found.items():
        click.echo(_line(name, grants, deleted))


def _as_json(name: str, grants: "Grants", deleted: set[bytes]) -> UserJson:
    return {
        "name": name,
        "admin": grants.admin,
        "until": grants.until,
        "volumes": _modes(grants, grants.volumes.keys() - deleted),
        "history": [
            v for v in _modes(grants, grants.volumes.keys() - deleted) if v in grants.history
        ],
        "deleted_volumes": _modes(grants, deleted),
        "keys": [key.decode(errors="replace") for key in grants.keys],
        "read_keys": [key.decode(errors="replace") for key in grants.read_keys],
    }


@user.command()
@cluster_option
@json_result
@_KEYS
@_READ_KEYS
@click.option(
    "--expires",
    type=duration,
    metavar="TIME|never",
    help="End all of the user's access after this time, counted from now.",
)
@_NAME
@click.argument(
    "volumes",
    nargs=-1,
    callback=_volumes,
    metavar="[VOLUME:ro|rw[+history]]...",
    shell_complete=volume_grants,
)
def grant(
    cluster_path: str | None,
    keys: tuple[str, ...],
    read_keys: tuple[str, ...],
    expires: float | None,
    name: str,
    volumes: _VolumeRights,
) -> JsonObject:
    """Add or change grants of a user, or change their expiry.

    The command prints the resulting grants. They apply at once to new connections, and within
    10 seconds to existing mounts. A grant replaces the earlier one for its volume. With +history,
    the user can also read the volume's snapshots and history, and restore files from them.

    \b
    Examples:
      dfs user grant alice music:rw
      dfs user grant alice photos:rw+history
      dfs user grant alice --expires 30d
    """
    if not (volumes.writes or keys or read_keys) and expires is None:
        raise click.UsageError(
            "nothing to grant: give VOLUME:ro, VOLUME:rw, --keys PREFIX, --read-keys PREFIX or"
            " --expires TIME"
        )
    until = None if expires is None else _expiry(expires)
    grants = _admin(
        cluster_path,
        lambda users: users.grant(name, volumes.writes, keys, until, read_keys, volumes.history),
    )
    deleted = _deleted(cluster_path, grants)
    click.echo(_line(name, grants, deleted))
    return _as_json(name, grants, deleted)


@user.command()
@cluster_option
@json_result
@_KEYS
@_NAME
@click.argument("volumes", nargs=-1, metavar="[VOLUME]...", shell_complete=volume_names)
def revoke(
    cluster_path: str | None, keys: tuple[str, ...], name: str, volumes: tuple[str, ...]
) -> JsonObject:
    """Revoke grants from a user, or delete the user.

    Without VOLUME or --keys, the command revokes everything and deletes the user. A revocation
    takes effect within 10 seconds, also on existing mounts, wherever a majority of the metadata
    nodes is reachable. --keys also revokes a grant of --read-keys.

    \b
    Examples:
      dfs user revoke alice music
      dfs user revoke alice
    """
    return _revoke(cluster_path, name, volumes, keys)


@user.command()
@cluster_option
@json_result
@_NAME
def delete(cluster_path: str | None, name: str) -> JsonObject:
    """Delete a user and revoke all of the user's access.

    This is the same as `dfs user revoke NAME`.
    """
    return _revoke(cluster_path, name, (), ())


def _revoke(
    cluster_path: str | None, name: str, volumes: tuple[str, ...], keys: tuple[str, ...]
) -> JsonObject:
    _admin(cluster_path, lambda users: users.revoke(name, volumes, keys))
    what = count(len(volumes) + len(keys), "grant") if volumes or keys else "everything"
    click.echo(f"revoked {what} from {name}")
    return {"name": name, "volumes": volumes, "keys": keys, "deleted": not (volumes or keys)}


@user.command()
@cluster_option
@json_result
@_FILE
@click.option(
    "--keep-old",
    is_flag=True,
    help="Keep the old credential valid until `dfs user finish`.",
)
@force_rotation_option
@_NAME
def rotate(
    cluster_path: str | None, output: Path | None, keep_old: bool, force: bool, name: str
) -> JsonObject:
    """Issue a new credential file and revoke the old one.

    The user keeps all grants. The access keys of the user (`dfs user key`) are revoked too.
    Without --keep-old or --force, the command refuses while clients are connected as the user, or
    have used one of these keys in the last 5 minutes.
    """
    from dfs.auth.grants import check_name

    async def work(users: "UserAdmin") -> bytes:
        if keep_old:
            return await users.begin_rotation(name)
        return await (users.rotate(name) if force else users.rotate_if_unused(name))

    check_rotation_options(keep_old=keep_old, force=force)
    path = output or Path(f"{name}.dfs")
    check_name(name)
    _check_writable(path)
    _write(path, _admin(cluster_path, work))
    return {"name": name, "file": str(path)}


@user.command()
@cluster_option
@json_result
@wait_for_clients_option
@_NAME
def finish(cluster_path: str | None, wait: float, name: str) -> JsonObject:
    """Revoke a user's old credential once no client uses it.

    First distribute the file from `dfs user rotate --keep-old`. If running clients still have the
    old credential at the end of the wait, the command names them and revokes nothing. Access keys
    (`dfs user key`) from before the rotation are revoked too. Such a key is in use for 5 minutes
    after its last request, unless you remove it.
    """
    _admin(cluster_path, lambda users: users.finish_rotation(name, wait))
    click.echo(f"the old credential of {name} and its access keys are revoked")
    return {"name": name}


@user.command()
@cluster_option
@json_result
@_FILE
@_NAME
def reissue(cluster_path: str | None, output: Path | None, name: str) -> JsonObject:
    """Write another credential file, and revoke nothing.

    Use it after a cluster was restored or its addresses have changed. The user's access keys stay
    valid. If a file has leaked, use `dfs user rotate --force` instead.
    """
    from dfs.auth.grants import check_name

    path = output or Path(f"{name}.dfs")
    check_name(name)
    _check_writable(path)
    _write(path, _admin(cluster_path, lambda users: users.reissue(name)))
    return {"name": name, "file": str(path)}
