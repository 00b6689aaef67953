"""Copies single entries for fsspec, which expands patterns and walks trees itself."""

import errno
import logging
import os
import stat
from typing import NamedTuple

from fsspec import AbstractFileSystem

from dfs.client.posix import acl
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.permissions import get_permissions
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import Action, SyncJob, SyncOptions
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import TreeSlot
from dfs.client.volume import Volume
from dfs.errors import FsError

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
