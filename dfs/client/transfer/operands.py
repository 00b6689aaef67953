"""Resolves the source and the target of a copy."""

import errno
import os
import stat

from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.overlap import refuse_overlap
from dfs.client.transfer.resumption import is_unfinished_copy
from dfs.client.transfer.tree import FileTree, TreeEntry, TreeSlot
from dfs.errors import FsError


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
    if into and present and await is_unfinished_copy(job.target, present, job.source, original):
        into = False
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
    await refuse_overlap(job, original, slot, present)
    return original, slot, present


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
