"""`dfs node disk`, which changes the disks of this machine."""

import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import printable
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    json_result,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine

if TYPE_CHECKING:
    from dfs.admin.storage.disks import AttachedDisk, LocalDisks

DISK_PATH = click.Path(path_type=Path, file_okay=False)
allow_directory_option = click.option(
    "--allow-directory",
    is_flag=True,
    help="Accept a disk that is not the mount point of a file system of its own.",
)


@click.group(cls=CommandGroup)
def disk() -> None:
    """Add, replace or remove the disks of this machine.

    Each disk has a chunkserver of its own, and appears in `dfs cluster status` as NODE-diskN. Run
    the commands on the machine of the disk, as root if systemd runs the node. They take effect
    without `dfs cluster apply`, and are safe to repeat after an interruption.
    """


@disk.command()
@cluster_option
@json_result
@allow_directory_option
@click.option(
    "--weight",
    type=float,
    help="Capacity of each new disk, relative to the weights of the other chunkservers. "
    "[default: in proportion to its size]",
)
@click.argument("node", shell_complete=node_names)
@click.argument("paths", nargs=-1, required=True, metavar="PATH...", type=DISK_PATH)
def add(
    cluster_path: str | None,
    allow_directory: bool,
    weight: float | None,
    node: str,
    paths: tuple[Path, ...],
) -> JsonObject:
    """Add the empty disks that are mounted at PATH to NODE.

    The command starts a chunkserver for each disk, on the next free port. Data then moves to
    the disks in the background.

    \b
    Example:
      dfs node disk add node1 /srv/disk1 /srv/disk2
    """
    _check_weight(weight)
    added = _run(
        cluster_path,
        f"adding disks to {node}",
        lambda disks: disks.add(node, paths, weight=weight, allow_directory=allow_directory),
    )
    return {"disks": [_report(attached) for attached in added]}


@disk.command()
@cluster_option
@json_result
@allow_directory_option
@click.option(
    "--weight",
    type=float,
    help="Capacity of the new disk, relative to the weights of the other chunkservers. "
    "[default: proportional to its size]",
)
@click.argument("name", metavar="DISK", shell_complete=node_names)
@click.argument("path", required=False, type=DISK_PATH)
def replace(
    cluster_path: str | None,
    allow_directory: bool,
    name: str,
    path: Path | None,
    weight: float | None = None,
) -> JsonObject:
    """Replace the failed DISK by the empty disk at PATH.

    PATH defaults to the mount point of the old disk. The new disk keeps the name and
    port, and fetches its data from the other disks in the background.

    \b
    Example:
      dfs node disk replace node1-disk2
    """
    _check_weight(weight)
    attached = _run(
        cluster_path,
        f"replacing {name}",
        lambda disks: disks.replace(name, path, allow_directory=allow_directory, weight=weight),
    )
    return _report(attached)


@disk.command()
@cluster_option
@json_result
@click.option(
    "--lost",
    is_flag=True,
    help="Remove the disk although its chunkserver is down. Data that has no other replica is "
    "lost permanently.",
)
@click.argument("name", metavar="DISK", shell_complete=node_names)
def remove(cluster_path: str | None, lost: bool, name: str) -> JsonObject:
    """Move the data off DISK, and remove it permanently.

    The command waits until the other disks have the data, and then stops the chunkserver. It
    does not erase the disk.

    \b
    Example:
      dfs node disk remove node1-disk2
    """
    from dfs.admin.storage.disks import release_credential

    release_credential(cluster_file(cluster_path), name)
    path = _run(cluster_path, f"removing {name}", lambda disks: disks.remove(name, lost=lost))
    click.echo(printable(f"removed {name}: {path} is no longer used"))
    return {"name": name, "path": str(path)}


def _run[T](
    cluster_path: str | None, title: str, work: "Callable[[LocalDisks], Awaitable[T]]"
) -> T:
    from dfs.admin.storage.disks import local_disks

    async def connected() -> T:
        async with local_disks(cluster_file(cluster_path), quorum_timeout(), line.update) as disks:
            return await work(disks)

    with ProgressLine(title) as line:
        return run_async(connected)


def _report(attached: "AttachedDisk") -> JsonObject:
    name, path, address, weight = attached
    click.echo(printable(f"{name}: {path}, weight {weight:g}, at {address}"))
    return attached._asdict()


def _check_weight(weight: float | None) -> None:
    if weight is not None and not 0 < weight < math.inf:
        raise click.BadParameter("must be a positive number", param_hint="--weight")
