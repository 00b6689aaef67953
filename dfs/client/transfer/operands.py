"""The rules by which a source and a target name the place of a copy, which are those of cp(1).

- A path is never simplified as text. `link/..` is the parent of the directory that the link leads
  to, and `file/..` and `missing/..` are errors.
- A source goes into a target that is a directory, under its last name. The root, `.` and `..` are
  no names, so the contents of such a source go into the target itself.
- Any other target is the name of the copy. If it ends in a slash, only a directory can get it.

`dfs mv` and `dfs restore` share `entry_name` and `new_entry`.
"""

import errno
import os
import stat
from typing import NamedTuple, Self

from dfs.client.posix.attributes import fs_error
from dfs.client.transfer.job import SyncJob
from dfs.client.transfer.overlap import refuse_overlap
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.resumption import is_unfinished_copy
from dfs.client.transfer.tree import FileTree, TreeEntry, TreeSlot
from dfs.errors import FsError


def entry_name(path: bytes) -> bytes:
    """Return the last name of a path, or b"" if it is the root or ends in `.` or `..`."""
    name = os.path.basename(path.rstrip(b"/"))
    return b"" if name in (b".", b"..") else name


def new_entry(path: bytes, *, is_dir: bool) -> tuple[bytes, bytes]:
    """Split a path that does not exist into its directory and the name to create there."""
    if not (name := entry_name(path)):
        raise fs_error(errno.ENOENT)
    if path.endswith(b"/") and not is_dir:
        raise FsError("Not a directory: create it first, or omit the slash", errno.ENOTDIR)
    return os.path.dirname(path.rstrip(b"/")) or b".", name


class CopyTarget(NamedTuple):
    """The last operand of a copy."""

    job: SyncJob
    path: bytes  # with the ending that the user has written
    present: TreeEntry | None  # what the path leads to
    several: bool  # whether there is more than one source

    @classmethod
    async def find(cls, job: SyncJob, path: bytes, *, several: bool) -> Self:
        """Look up the path, which need not exist."""
        return cls(job, path, await resolve_if_present(job.target, path), several)

    @property
    def is_dir(self) -> bool:
        """Whether the target is a directory, or a symbolic link to one."""
        return self.present is not None and self.present.is_dir

    async def slot_of(
        self, source: bytes, original: TreeEntry | None, *, into: bool = True
    ) -> TreeSlot:
        """Return the place of the copy of a source, whose `original` is None for a stream.

        A slot without a name stands for its directory. Without `into`, the target itself is the
        copy of a directory.
        """
        is_dir = original is not None and original.is_dir
        if self.present is None:
            path = self.path
            gets_contents = is_dir and not (into and entry_name(source))
            if gets_contents and isinstance(self.job.target, VolumeTree):
                path = path.removesuffix(b"/.")  # COMPAT(0.5): it creates `missing/.`.
            above, name = new_entry(path, is_dir=is_dir)
        elif self.is_dir and (into or not is_dir) and not await self._resumes(original):
            return TreeSlot(self.present, entry_name(source))
        else:
            above, name = os.path.split(self.present.path)
        directory = await resolve_if_present(self.job.target, above)
        if directory is None:
            raise FsError("No such file or directory: create its parent first", errno.ENOENT)
        return TreeSlot(directory, name)

    async def _resumes(self, original: TreeEntry | None) -> bool:
        if self.several or self.present is None or original is None:
            return False
        return await is_unfinished_copy(self.job.target, self.present, self.job.source, original)


async def resolve_operands(
    job: SyncJob, source: bytes, target: bytes, *, into: bool, several: bool = False
) -> tuple[TreeEntry, TreeSlot, TreeEntry | None]:
    """Return the original, the place of its copy, and what that place holds now.

    If the target is a directory, a file is copied into it. With `into`, so is a directory.
    """
    with job.reading(source):
        original = await job.source.resolve(source)
    found = await CopyTarget.find(job, target, several=several)
    slot = await found.slot_of(source, original, into=into)
    present = found.present
    if present is None and await job.target.find(slot) is not None:
        raise FsError("it is a symbolic link to nothing: remove it first", errno.EEXIST)
    if slot.name and slot.directory == present:
        present = await job.target.find(slot)
        if present and present.kind == stat.S_IFLNK and job.source is job.target:
            holder = await job.source.resolve(os.path.dirname(source.rstrip(b"/")) or b".")
            if holder.identity == slot.directory.identity:
                raise FsError("a symbolic link cannot be copied onto itself", errno.EINVAL)
    if present is not None and present.is_dir != original.is_dir:
        raise type_conflict(present)
    if present is not None and present.kind not in (original.kind, stat.S_IFREG, stat.S_IFLNK):
        raise FsError("it is a device, pipe or socket: choose another target", errno.EEXIST)
    if not (into and present and await _only_copies_upwards(job, original, present)):
        await refuse_overlap(job, original, slot, present)
    return original, slot, present


async def _only_copies_upwards(job: SyncJob, original: TreeEntry, present: TreeEntry) -> bool:
    """Whether the copy goes to a directory above the original and cannot reach the original.

    `cp -r sub/. .` is such a copy, unless `sub/sub` exists.
    """
    above = os.path.join(present.path, b"")
    if job.source is not job.target or job.options.delete or not original.path.startswith(above):
        return False
    step = original.path.removeprefix(above).partition(b"/")[0]
    return bool(step) and await job.source.find(TreeSlot(original, step)) is None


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
