"""`dfs chmod` and `dfs chown`."""

import grp
import pwd
import re
from typing import TYPE_CHECKING, NamedTuple

import click

from dfs.cli.common.each_operand import on_each
from dfs.cli.common.invocation import cluster_option
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.units import parse_value
from dfs.client.posix.mode_change import ModeChange
from dfs.system.umask import current_umask

if TYPE_CHECKING:
    from dfs.cli.display.problems import ErrorReporter
    from dfs.client.filesystem import FileSystem

MAX_ID = (1 << 32) - 2  # The next number means "no change" to chown(2).

_recursive_option = click.option(
    "-R", "--recursive", is_flag=True, help="Also change everything below a directory."
)


class OwnerChange(NamedTuple):
    """The first operand of `dfs chown`. None leaves an ID unchanged."""

    uid: int | None
    gid: int | None


def _mode(text: str) -> ModeChange:
    return parse_value(lambda typed: ModeChange(typed, current_umask()), text)


def _owner(text: str) -> OwnerChange:
    user, colon, group = text.partition(":")
    if not (user or group) or "/" in text:
        raise click.BadParameter(f"{text!r} is not an owner such as alice, 1000:100 or :staff")
    uid = _find_id("user", user) if user else None
    if group:
        return OwnerChange(uid, _find_id("group", group))
    try:
        return OwnerChange(uid, pwd.getpwnam(user).pw_gid if colon else None)
    except KeyError:
        raise click.BadParameter(f"a number has no login group: write {user}:GROUP") from None


def _find_id(kind: str, name: str) -> int:
    """Return the ID of a user or group. As in chown(1), a name takes precedence over a number."""
    try:
        return pwd.getpwnam(name).pw_uid if kind == "user" else grp.getgrnam(name).gr_gid
    except KeyError:
        if re.fullmatch(r"\+?[0-9]{1,10}", name) and int(name) <= MAX_ID:
            return int(name)
        raise click.BadParameter(
            f"this machine has no {kind} {name!r}: write a name, or a number from 0 to {MAX_ID}"
        ) from None


# A mode such as -w looks like an option.
@click.command(context_settings={"ignore_unknown_options": True})
@cluster_option
@_recursive_option
@click.argument("mode", type=_mode)
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def chmod(
    cluster_path: str | None, recursive: bool, mode: ModeChange, places: tuple[VolumeLocation, ...]
) -> None:
    """Change the permissions of files in a volume.

    MODE is octal or symbolic, as in GNU chmod. Without u, g, o or a, a symbolic mode is limited by
    the umask. A directory keeps its set-ID bits unless MODE names them, as g-s and 00755 do. If a
    file has an ACL, the group's permissions set its mask.

    A symbolic link is followed if it is an operand, and skipped below one. The command needs write
    access to the volume, and does not check who owns a file.

    \b
    Examples:
      dfs chmod 640 photos:/docs/report.pdf
      dfs chmod -R u=rwX,go=rX photos:/docs
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.cli.files.tree_change import change_mode, change_tree

    async def work(fs: "FileSystem", place: VolumeLocation, problems: "ErrorReporter") -> None:
        async def change(ino: int) -> None:
            await change_mode(fs, ino, mode)

        attr = await stat_location(fs, place)
        if recursive and attr.is_dir:
            await change_tree(fs, place, attr, change, problems)
        else:
            await change(attr.ino)

    on_each(cluster_path, places, work, mode="rw").finish()


@click.command()
@cluster_option
@_recursive_option
@click.option(
    "-h", "--no-dereference", is_flag=True, help="Change a symbolic link instead of its target."
)
@click.argument("owner", type=_owner, metavar="[USER][:GROUP]")
@click.argument("places", type=LOCATION, nargs=-1, required=True, metavar="VOLUME:/PATH...")
def chown(
    cluster_path: str | None,
    recursive: bool,
    no_dereference: bool,
    owner: OwnerChange,
    places: tuple[VolumeLocation, ...],
) -> None:
    """Change the owner or the group of files in a volume.

    USER and GROUP are numbers, or names that this machine knows. `USER:` also sets the user's
    login group. A file loses its capabilities, its set-user-ID bit, and its set-group-ID bit if the
    group may execute it. With -R, symbolic links are changed and not followed.

    The command needs write access to the volume, and does not need root.

    \b
    Examples:
      dfs chown -R 1000:1000 photos:/docs
      dfs chown :100 photos:/docs/report.pdf
    """
    from dfs.cli.common.lookup import stat_location
    from dfs.cli.files.tree_change import change_tree

    async def work(fs: "FileSystem", place: VolumeLocation, problems: "ErrorReporter") -> None:
        async def change(ino: int) -> None:
            await fs.setattr(ino, uid=owner.uid, gid=owner.gid)

        attr = await stat_location(fs, place, follow=not (recursive or no_dereference))
        if recursive and attr.is_dir:
            await change_tree(fs, place, attr, change, problems)
        else:
            await change(attr.ino)

    on_each(cluster_path, places, work, mode="rw").finish()
