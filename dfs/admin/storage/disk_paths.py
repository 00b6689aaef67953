"""The directories that an operator gives as disks: their checks, and the links that lead to them.

A chunkserver always finds its data at MEMBER/chunks, below /var/lib/dfs or a cluster directory. For
a disk, that is a symbolic link to its mount point. The link is the only record of the path. While
the disk is not mounted, the link leads to no marker file, and the chunkserver refuses to start.
"""

import contextlib
import itertools
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import trio

from dfs.cluster.map import CHUNK, ClusterNode
from dfs.daemon.datadir import DIRECTORIES, MARKER, DirectoryMarker, has_data, read_marker
from dfs.errors import ConfigError
from dfs.system.durable import sync_directory
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import KIND, canonical, mounts, mounts_at

log = logging.getLogger(__name__)

CHUNKS = DIRECTORIES[CHUNK]
MARKER_TIMEOUT = 5.0  # seconds; a failed disk may hang


def linked_paths(base: Path) -> dict[str, Path]:
    """Return the chunk directory of each member below `base`, even if its disk has failed."""
    ours = {mount.point for mount in mounts() if mount.kind == KIND}  # these may block
    links = [
        entry / CHUNKS
        for entry in pathcheck.matching(canonical(base), "*")
        if str(entry) not in ours
    ]
    return {link.parent.name: canonical(link) for link in links if os.path.lexists(link)}


def check_distinct(paths: Iterable[Path]) -> None:
    """Raise `ConfigError` if a directory occurs twice, or contains another."""
    for outer, inner in itertools.pairwise(sorted(paths)):
        if outer == inner:
            raise ConfigError(f"{outer} is given twice: each disk needs a directory of its own")
        if inner.is_relative_to(outer):
            raise ConfigError(f"{inner} is inside {outer}: each disk needs a directory of its own")


def check_mounted(paths: Sequence[Path], in_use: Mapping[str, Path]) -> None:
    """Raise `ConfigError` unless each path is the mount point of a file system of its own."""
    devices = {found[-1].device: path for path in in_use.values() if (found := mounts_at(path))}
    for path in paths:
        if not (found := mounts_at(path)):
            raise ConfigError(
                f"no file system is mounted at {path}: mount the disk there, or pass "
                "--allow-directory to use the file system that contains the directory"
            )
        if (other := devices.setdefault(found[-1].device, path)) != path:
            raise ConfigError(
                f"{path} and {other} are the same file system, so they would fill up and fail "
                "together: mount another disk, or pass --allow-directory"
            )


async def member_at(path: Path, members: Iterable[ClusterNode]) -> str:
    """Return the name of the member whose data is at `path`; "" if that cannot be read in time."""
    with trio.move_on_after(MARKER_TIMEOUT), contextlib.suppress(ConfigError):
        marker = await trio.to_thread.run_sync(read_marker, path, CHUNK, abandon_on_cancel=True)
        return _name_in(marker, members)
    return ""


def _name_in(marker: DirectoryMarker, members: Iterable[ClusterNode]) -> str:
    return next((x.name for x in members if x.node_id.hex() == marker.node_id), "")


def check_contents(
    path: Path, member: ClusterNode | None = None, members: Iterable[ClusterNode] = ()
) -> bool:
    """Return whether a directory has `member`'s data.

    Raises `ConfigError` if it has other data, and names the owner if that is one of `members`.
    """
    try:
        if pathcheck.exists(path / MARKER):
            marker = read_marker(path, CHUNK)
            if member is None or marker.node_id != member.node_id.hex():
                if owner := _name_in(marker, members):
                    raise ConfigError(
                        f"{path} holds the data of {owner}, which is a member of this cluster: "
                        f"use another disk, or empty this one only if {owner} has been replaced "
                        "and `dfs fsck --lost` finds nothing"
                    )
                raise ConfigError(
                    f"{path} holds the data of node number {marker.number} of cluster "
                    f"{marker.cluster_id[:8]}: empty it if that data is no longer needed"
                )
            return True
        if pathcheck.exists(path) and has_data(path):
            raise ConfigError(f"{path} is not empty: a new disk needs an empty directory")
        existing = next(around for around in (path, *path.parents) if pathcheck.exists(around))
    except OSError as e:
        raise ConfigError(f"cannot use {path} as a disk: {e.strerror}") from e
    if not pathcheck.is_dir(existing) or not os.access(existing, os.W_OK):
        raise ConfigError(
            f"{existing} is not a writable directory: check its owner and its mount options"
        )
    return False


def link_disk(member_directory: Path, path: Path) -> None:
    """Make `path` the chunk directory of a member. No data is deleted."""
    link = member_directory / CHUNKS
    path.mkdir(parents=True, exist_ok=True)
    member_directory.mkdir(exist_ok=True)
    if canonical(link) == path:
        return
    if not pathcheck.is_symlink(link) and os.path.lexists(link):
        if mounts_at(canonical(link)):
            raise ConfigError(f"the old disk is still mounted at {link}: unmount it")
        names = (link.with_suffix(f".old{i}") for i in itertools.count(1))
        aside = link.rename(next(name for name in names if not pathcheck.exists(name)))
        log.info(f"moved the old data to {aside}")
    temporary = link.with_suffix(".tmp")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(path)
    temporary.replace(link)
    for directory in (member_directory, member_directory.parent):
        sync_directory(directory)


def unlink_disk(member_directory: Path) -> None:
    """Remove a member's directory, except for any data in it. The disk is not accessed."""
    (member_directory / "map").unlink(missing_ok=True)
    if pathcheck.is_symlink(member_directory / CHUNKS):
        (member_directory / CHUNKS).unlink()
    if pathcheck.exists(member_directory) and not any(member_directory.iterdir()):
        member_directory.rmdir()
