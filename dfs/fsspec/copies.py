"""Copies single entries for fsspec, which expands patterns and walks trees itself."""

import errno
import logging
import os
import stat
from pathlib import Path
from typing import NamedTuple

from fsspec import AbstractFileSystem

from dfs.client.paths import resolve_parent
from dfs.client.posix import acl
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.permissions import get_permissions, set_permissions
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import Action, SyncJob, SyncOptions
from dfs.client.transfer.preserve import caller, inherited, local_acl, local_mode
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import TreeSlot
from dfs.client.volume import Volume
from dfs.errors import FsError
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

TEMPORARY = ".dfs-fsspec-"


class StagedCopy(NamedTuple):
    """A copy that waits under a temporary name for the end of a transaction."""

    fs: AbstractFileSystem
    staged: str
    path: str

    def commit(self) -> None:
        """Give the copy its final name."""
        self.fs.replace(self.staged, self.path)

    def discard(self) -> None:
        """Remove the copy."""
        self.fs.rm_file(self.staged)


class _RaisingObserver:
    def changed(self, action: Action, path: str) -> None:
        log.debug("%s %s", action, path)

    def failed(self, path: str, error: FsError | OSError) -> None:
        raise error

    def notice(self, text: str) -> None:
        log.warning("%s", text)

    def progress(self, expected: int, done: int) -> None:
        """fsspec's `copy` has no callback."""


async def copy_entry(
    origin: Volume, source: str, destination: Volume, target: str, *, follow: bool
) -> None:
    """Copy a file, a link, or a directory without its entries, as `dfs cp -fp` does."""
    one, other = (VolumeTree("", v.fs, v.chunks, TEMPORARY.encode()) for v in (origin, destination))
    job = SyncJob(one, other, SyncOptions("replace"), _RaisingObserver())
    files, slot = FileSync(job), await _slot(other, target)
    original = await (
        one.resolve(os.fsencode(source)) if follow else one.find(await _slot(one, source))
    )
    if original is None:
        raise fs_error(errno.ENOENT)
    async with destination._committed():
        with job.attempt(slot.path):
            if original.is_dir:
                await files.copy_attributes(original, await files.make_directory(original, slot))
            else:
                await files.sync(original, slot, None)


async def _slot(tree: VolumeTree, path: str) -> TreeSlot:
    above, name = os.path.split(os.fsencode(path))
    return TreeSlot(await tree.resolve(above), name)


async def mode_for_download(volume: Volume, path: str) -> int:
    """Return the widest mode that a copy without an ACL may have."""
    ino = (await volume.stat(path)).ino
    found = await volume.fs.session.read(lambda txn: get_permissions(txn, ino))
    return acl.mode_without(found.mode, found.acl) | stat.S_IRWXU


def create_download(path: Path, mode: int, *, is_dir: bool) -> None:
    """Create an empty file or directory, to whose readers a default ACL adds nobody."""
    create = path.mkdir if is_dir else path.touch
    default = local_acl(path.resolve().parent, acl.DEFAULT) if mode & 0o044 != 0o044 else None
    create(mode & stat.S_IRWXU if default else mode, exist_ok=True)
    if default:
        if os.fsdecode(acl.ACCESS) in os.listxattr(path):
            os.removexattr(path, acl.ACCESS)
        path.chmod(inherited(mode, default)[0] | path.stat().st_mode & stat.S_ISGID)


def restrict_download(path: Path, limit: int) -> None:
    """Take from an existing file the readers that the mode `limit` does not have."""
    listed = limit & 0o044 != 0o044 and local_acl(path)
    if listed or path.stat().st_mode & ~limit & 0o044:
        path.chmod(local_mode(str(path)) & limit)
    if listed:
        os.removexattr(path, acl.ACCESS)


async def create_upload(volume: Volume, path: str, mode: int, *, is_dir: bool) -> int:
    """Like `create_download`, in a volume. Returns the inode number, or raises EEXIST."""
    fs, default = volume.fs, None
    parent, name = await resolve_parent(fs, os.fsencode(path))
    if mode & 0o044 != 0o044 and acl.DEFAULT in await fs.listxattr(parent):
        default = await fs.getxattr(parent, acl.DEFAULT)
    create = fs.mkdir if is_dir else fs.mknod
    attr = await create(parent, name, mode & stat.S_IRWXU if default else mode, caller=caller())
    if default:
        if acl.ACCESS in await fs.listxattr(attr.ino):
            await fs.removexattr(attr.ino, acl.ACCESS)
        await fs.setattr(attr.ino, mode=inherited(mode, default)[0] | attr.mode & stat.S_ISGID)
    return attr.ino


async def restrict_upload(volume: Volume, path: str, limit: int) -> None:
    """Like `restrict_download`, in a volume."""
    attr, session = await volume.stat(path), volume.fs.session

    def op(txn: Txn) -> None:
        wanted = get_permissions(txn, attr.ino).limited(limit)
        set_permissions(txn, attr.ino, wanted, session.cluster.clock.time_ns())

    if attr.is_file:
        await session.transact(op)
