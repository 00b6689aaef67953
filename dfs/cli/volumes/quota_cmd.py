"""`dfs quota`, which sets, lists and removes the quotas of directories."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import count, human_duration, human_size, printable
from dfs.cli.common.completion import volume_names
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
from dfs.cli.common.location import LOCATION, VolumeLocation
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.units import limit_of_bytes, limit_of_files
from dfs.cli.display.tables import print_table
from dfs.errors import Forbidden, InvalidArgument, NotFound

if TYPE_CHECKING:
    from dfs.client.filesystem import FileSystem
    from dfs.client.volumes.directory_sums import SumsAnswer
    from dfs.volume.directory_quotas import DirectoryQuota


class DirectoryQuotaJson(TypedDict):
    """A directory's usage and limits. None means unlimited."""

    path: str | None  # None for a deleted directory
    bytes: int
    held_bytes: int
    files: int
    quota_bytes: int | None
    quota_files: int | None
    age: float  # of the usage, in seconds


@click.group(cls=CommandGroup)
def quota() -> None:
    """Limit the size and the number of files of directories.

    Only clients enforce these quotas, so they guard against accidents and are no security
    boundary. `dfs volume set` sets the quota of a whole volume.
    """


@asynccontextmanager
async def _changing(cluster_path: str | None, name: str) -> "AsyncIterator[FileSystem]":
    """Open a volume in order to change its directory quotas."""
    from dfs.cli.common.client import volume
    from dfs.client.opening import find_volume, granted_volumes
    from dfs.client.volumes.links import check_mode

    async with volume(cluster_file(cluster_path), name, mode="ro") as (fs, _):
        cluster = fs.session.cluster
        timeout = quorum_timeout()
        if await granted_volumes(cluster, timeout=timeout) is not None:
            raise Forbidden("only operators can change the quotas of directories: ask an operator")
        info, _ = await find_volume(cluster, name, timeout=timeout)
        check_mode(name, info.volume_id, info.params, "rw")
        yield fs


@quota.command("set")
@cluster_option
@json_result
@click.option(
    "--bytes",
    "size",
    type=limit_of_bytes,
    metavar="SIZE",
    help="Limit on the bytes that the files hold, such as 500M or 10GiB, or `none`.",
)
@click.option(
    "--files",
    type=limit_of_files,
    metavar="N",
    help="Limit on the number of files, directories and symbolic links, or `none`.",
)
@click.argument("place", type=LOCATION, metavar="VOLUME:/DIR")
def set_(
    cluster_path: str | None, size: int | None, files: int | None, place: VolumeLocation
) -> DirectoryQuotaJson:
    """Limit everything below a directory. A limit that is not given stays as it is.

    The quota follows the directory when it is renamed. The first quota of a volume waits until the
    volume has been counted.

    \b
    Example:
      dfs quota set photos:/docs --bytes 10GiB --files 50000
    """
    from dfs.cli.common.lookup import prefix_errors, stat_location
    from dfs.cli.files.fast_du import read_answer
    from dfs.client.volumes.quota_settings import set_quota

    if size is None and files is None:
        raise click.UsageError("give --bytes, --files or both")

    async def work() -> DirectoryQuotaJson:
        async with _changing(cluster_path, place.volume) as fs:
            with prefix_errors(place):
                attr = await stat_location(fs, place)
            if not attr.is_dir:
                raise InvalidArgument(f"{place} is not a directory, so it cannot have a quota")
            answer = await read_answer(fs, place.volume, [attr.ino])
            limits = await set_quota(fs.session, attr.ino, size, files)
        row = _row(place.text, limits, answer)
        click.echo(f"{place}: {_bytes(row)}, {_files(row)} files")
        if 0 < limits.bytes < row["held_bytes"] or 0 < limits.files < row["files"]:
            warn(f"{place} is over its quota already, so it cannot grow until files are deleted")
        return row

    return run_async(work)


@quota.command()
@cluster_option
@json_result
@click.argument("place", type=LOCATION, metavar="VOLUME:/DIR")
def remove(cluster_path: str | None, place: VolumeLocation) -> JsonObject:
    """Remove the quota of a directory."""
    from dfs.cli.common.lookup import prefix_errors, stat_location
    from dfs.client.volumes.quota_settings import read_quotas, set_quota

    async def work() -> None:
        async with _changing(cluster_path, place.volume) as fs:
            with prefix_errors(place):
                attr = await stat_location(fs, place)
            if attr.ino not in await fs.session.read(read_quotas):
                raise NotFound(f"{place} has no quota; `dfs quota list {place.volume}` shows all")
            await set_quota(fs.session, attr.ino, 0, 0)

    run_async(work)
    click.echo(f"removed the quota of {place}")
    return {"path": place.text}


@quota.command()
@cluster_option
@json_result
@click.argument("volume", shell_complete=volume_names)
def prune(cluster_path: str | None, volume: str) -> JsonObject:
    """Remove the quotas of the deleted directories of VOLUME.

    Otherwise such a quota stays, and applies again if a rollback brings its directory back.
    """
    from dfs.client.volumes.quota_settings import prune_quotas

    async def work() -> int:
        async with _changing(cluster_path, volume) as fs:
            return await prune_quotas(fs.session)

    removed = run_async(work)
    click.echo(f"removed {count(removed, 'quota')} from volume {volume}")
    return {"volume": volume, "removed": removed}


@quota.command("list")
@cluster_option
@json_option
@click.argument("volume", shell_complete=volume_names)
def list_(cluster_path: str | None, as_json: bool, volume: str) -> None:
    """List the directories of VOLUME that have a quota, with their usage."""
    from dfs.cli.common import client
    from dfs.cli.files.fast_du import read_answer
    from dfs.client.volumes.quota_settings import locate_quotas, read_quotas

    async def work() -> list[DirectoryQuotaJson]:
        async with client.volume(cluster_file(cluster_path), volume, mode="ro") as (fs, _):
            if not (quotas := await fs.session.read(read_quotas)):
                return []
            answer = await read_answer(fs, volume, [*quotas])
            await fs.session.refresh()
            located = await locate_quotas(fs.session, quotas.values())
        rows = []
        for limits, path in located:
            text = None if path is None else VolumeLocation(volume, path, directory=True).text
            rows.append(_row(text, limits, answer))
        return rows

    rows = run_async(work)
    if as_json:
        echo_json(rows)
    elif not rows:
        click.echo(f"no directory of volume {volume} has a quota", err=True)
    else:
        lines = [
            (_bytes(r), _files(r), printable(r["path"] or "(deleted directory)")) for r in rows
        ]
        print_table([("SIZE", "FILES", "DIRECTORY"), *lines])
        click.echo(f"usage as of {human_duration(rows[0]['age'])} ago")


def _row(path: str | None, limits: "DirectoryQuota", answer: "SumsAnswer") -> DirectoryQuotaJson:
    """`path` is None for a deleted directory, whose number another inode may have by now."""
    used = None if path is None else (answer.sums or {})[limits.ino]
    return {
        "path": path,
        "bytes": used.bytes if used else 0,
        "held_bytes": answer.held_in(limits.ino) if used else 0,
        "files": used.inodes if used else 0,
        "quota_bytes": limits.bytes or None,
        "quota_files": limits.files or None,
        "age": round(answer.age, 3),
    }


def _bytes(row: DirectoryQuotaJson) -> str:
    limit = row["quota_bytes"]
    return human_size(row["held_bytes"]) + (f" of {human_size(limit)}" if limit else "")


def _files(row: DirectoryQuotaJson) -> str:
    limit = row["quota_files"]
    return str(row["files"]) + (f" of {limit}" if limit else "")
