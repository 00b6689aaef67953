"""`dfs mount-point`: protects the directory under a mount, and releases it."""

from pathlib import Path

import click

from dfs.cli.common.invocation import JsonObject, json_result
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.suggestions import directories

# Not click.Path, whose stat call would hang on an unresponsive mount.
_DIRECTORY = click.argument("directory", type=Path, shell_complete=directories)


@click.group("mount-point", cls=CommandGroup)
def mount_point() -> None:
    """Keep programs from writing to an unmounted mount point."""


@mount_point.command()
@json_result
@_DIRECTORY
def protect(directory: Path) -> JsonObject:
    """Refuse writes to DIRECTORY while no volume is mounted on it.

    Run the command as root. It creates the directory if necessary and makes it immutable, which
    lasts across reboots. The unit dfs-mount@, entries in /etc/fstab and the mount service do this
    for you.
    """
    from dfs.admin.mounting import mount_points

    immutable = mount_points.protect(directory)
    if immutable:
        click.echo(f"{click.format_filename(directory)} is protected")
    return {"mountpoint": str(directory.absolute()), "immutable": immutable}


@mount_point.command()
@json_result
@_DIRECTORY
def release(directory: Path) -> JsonObject:
    """Make the protected DIRECTORY a plain directory again.

    Run the command as root. First disable the unit or remove the entry in /etc/fstab, which would
    protect the directory again.
    """
    from dfs.admin.mounting import mount_points

    mount_points.release(directory)
    click.echo(f"{click.format_filename(directory)} is not protected")
    return {"mountpoint": str(directory.absolute())}
