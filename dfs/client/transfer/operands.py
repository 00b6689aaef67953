"""Resolves the source and the target of a copy, and refuses those that overlap."""

import errno
import os
import stat
from collections.abc import Iterator
from itertools import product
from pathlib import PurePath
from typing import NamedTuple

from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.tree import FileTree, TreeEntry, TreeSlot
from dfs.errors import FsError
from dfs.system.mountinfo import KIND, mounts


async def resolve_operands(
    job: SyncJob, source: bytes, target: bytes, *, into: bool
) -> tuple[TreeEntry, TreeSlot, TreeEntry | None]:
    """Return the original, the place of its copy, and what that place holds now.

    If the target is a directory, a file is copied into it. With `into`, so is a directory.
    """
    with job.reading(source):
        original = await job.source.resolve(source)
    present = await resolve_if_present(job.target, target)
    name = os.path.basename(source.rstrip(b"/"))
    if present and present.is_dir and (into or not original.is_dir) and name not in (b"", b".."):
        slot = TreeSlot(present, name)
        present = await job.target.find(slot)
    else:
        above, name = os.path.split(present.path if present else target.rstrip(b"/"))
        directory = await resolve_if_present(job.target, above or b".")
        if directory is None or (not name and not present):
            raise FsError("its parent directory does not exist: create it first", errno.ENOENT)
        if target.endswith(b"/") and not original.is_dir:
            raise FsError("the directory does not exist: create it first", errno.ENOENT)
        slot = TreeSlot(directory, name)
        if present is None and await job.target.find(slot) is not None:
            raise FsError("it is a symbolic link to nothing: remove it first", errno.EEXIST)
    if present is not None and present.is_dir != original.is_dir:
        raise type_conflict(present)
    if present is not None and present.kind not in (original.kind, stat.S_IFREG, stat.S_IFLNK):
        raise FsError("it is a device, pipe or socket: choose another target", errno.EEXIST)
    inside = [(original, e) for e in await _lineage(job.target, present or slot.directory)]
    around = [(e, present) for e in await _lineage(job.source, original) if present]
    if any(_same_file(job, *pair) for pair in inside + around):
        raise FsError(
            f"it overlaps the source {job.source.describe(source)}: neither may contain the other",
            errno.EINVAL,
        )
    if original.is_dir:
        _refuse_overlapping_mounts(
            job, original, present or slot.directory._replace(path=slot.path)
        )
    return original, slot, present


class _Region(NamedTuple):
    """A subtree of one file system that an operand covers."""

    system: str  # a device number, or dfs:VOLUME
    top: PurePath  # within that file system; a volume counts as a whole
    mount: str = ""  # the mount point, if it is below the operand


def _regions(job: SyncJob, tree: FileTree, entry: TreeEntry) -> Iterator[_Region]:
    path = PurePath(os.fsdecode(entry.path))
    table = {PurePath(m.point): m for m in mounts()} if isinstance(tree, LocalTree) else {}
    if volume := tree.volume_of(entry):
        yield _Region(f"dfs:{volume}", PurePath("/"))
    elif point := next((p for p in (path, *path.parents) if p in table), None):
        yield _Region(table[point].device, table[point].root / path.relative_to(point))
    for point, mount in table.items():
        if path in point.parents:
            below = point.relative_to(path)
            steps = (below, *below.parents[:-1])
            if not any(job.options.exclude.match(bytes(step), is_dir=True) for step in steps):
                system, top = (
                    (mount.source, "/") if mount.kind == KIND else (mount.device, mount.root)
                )
                yield _Region(system, PurePath(top), mount.point)


def _refuse_overlapping_mounts(job: SyncJob, original: TreeEntry, copy: TreeEntry) -> None:
    """Refuse operands that reach the same files through a mount, which their paths do not show."""
    for one, other in product(_regions(job, job.source, original), _regions(job, job.target, copy)):
        nested = one.top.is_relative_to(other.top) or other.top.is_relative_to(one.top)
        mount = one.mount or other.mount
        if one.system == other.system and nested and (mount or not one.system.startswith("dfs:")):
            how = (
                f"the mount at {mount}: unmount or exclude it"
                if mount
                else "a bind mount: neither may contain the other"
            )
            source = job.source.describe(original.path)
            raise FsError(f"it overlaps the source {source} through {how}", errno.EINVAL)


def type_conflict(present: TreeEntry) -> FsError:
    """Return the error for a directory in the place of a file, or the reverse."""
    if present.is_dir:
        return FsError("a file cannot replace a directory: remove it first", errno.EISDIR)
    return FsError("a directory cannot replace a file: remove it first", errno.ENOTDIR)


async def resolve_if_present(tree: FileTree, path: bytes) -> TreeEntry | None:
    """Look up a path that need not exist."""
    try:
        return await tree.resolve(path)
    except (FsError, OSError) as e:
        if e.errno != errno.ENOENT:
            raise
        return None


async def _lineage(tree: FileTree, entry: TreeEntry) -> list[TreeEntry]:
    """Return an entry and all directories above it."""
    entries = [entry]
    while entries[-1].path != b"/":
        entries.append(await tree.resolve(os.path.dirname(entries[-1].path)))
    return entries


def _same_file(job: SyncJob, original: TreeEntry, copy: TreeEntry) -> bool:
    local = isinstance(job.source, LocalTree), isinstance(job.target, LocalTree)
    if (job.source is job.target or all(local)) and original.identity == copy.identity:
        return True
    # A mount shows the inode numbers of its volume. The ctime tells apart volumes of the same name
    # in different clusters.
    volume = job.source.volume_of(original)
    return (
        any(local)
        and volume is not None
        and (volume, original.ino, original.ctime)
        == (job.target.volume_of(copy), copy.ino, copy.ctime)
    )
