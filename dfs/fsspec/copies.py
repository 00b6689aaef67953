"""Copies single entries for fsspec, which expands patterns and walks trees itself."""

import errno
import logging
import os
import stat
from functools import partial
from typing import NamedTuple

from fsspec import AbstractFileSystem

from dfs.client.history.restored_permissions import Gates, like_replaced
from dfs.client.posix.attributes import fs_error
from dfs.client.transfer.attributes import AttributeSync
from dfs.client.transfer.directories import DirectorySync
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import Action, SyncJob, SyncOptions
from dfs.client.transfer.matching import NameMatcher
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.tree import TreeSlot
from dfs.client.volume import Volume
from dfs.errors import FsError
from dfs.system.scratch import Scratch

log = logging.getLogger(__name__)

TEMPORARY = ".dfs-fsspec-"


class StagedCopy(NamedTuple):
    """A copy that waits under a temporary name for the end of a transaction."""

    fs: AbstractFileSystem
    staged: str
    path: str

    def commit(self) -> None:
        """Give the copy its final name."""
        self.fs._publish(self.staged, self.path)

    def discard(self) -> None:
        """Remove the copy."""
        self.fs.rm_file(self.staged)


class RaisingObserver:
    """A `SyncObserver` that ends the copy at its first error."""

    def changed(self, action: Action, path: str) -> None:
        """Log the change."""
        log.debug("%s %s", action, path)

    def failed(self, path: str, error: FsError | OSError) -> None:
        """Raise the error."""
        raise error

    def notice(self, text: str) -> None:
        """Log a warning."""
        log.warning("%s", text)

    def progress(self, expected: int, done: int) -> None:
        """fsspec's `copy` has no callback."""


async def copy_within(
    volume: Volume, source: str, target: str, *, follow: bool, preserve: bool, gates: Gates
) -> None:
    """Copy a file or a link by reference."""
    rule = None if preserve else partial(like_replaced, gates=gates)
    await volume._copy(source, target, rule, replace=True, follow=follow)


async def copy_entry(
    origin: Volume,
    source: str,
    destination: Volume,
    target: str,
    *,
    follow: bool,
    preserve: bool = False,
    gates: Gates = (),
) -> None:
    """Copy a file, a link, or a directory without its entries, as `dfs cp -fp` does.

    A file that is replaced keeps its permissions, unless `preserve` is set.
    """
    one, other = (VolumeTree("", v.fs, v.chunks, TEMPORARY.encode()) for v in (origin, destination))
    slot = await _slot(other, target)
    present = await other.find(slot)
    is_replaced = present is not None and present.kind == stat.S_IFREG
    options = SyncOptions("replace", preserve=preserve or not is_replaced)
    job = SyncJob(one, other, options, RaisingObserver())
    around = (await AttributeSync(job).surroundings(slot.directory))._replace(gates=gates)
    original = await (
        one.resolve(os.fsencode(source)) if follow else one.find(await _slot(one, source))
    )
    if original is None:
        raise fs_error(errno.ENOENT)
    async with destination._committed():
        with job.attempt(slot.path):
            if original.is_dir:
                directories = DirectorySync(job, NameMatcher(job, scratch := Scratch()), scratch)
                await directories.create(original, slot, slot.name, around)
                await directories.finish()
            else:
                await FileSync(job).sync(original, slot, None, around)


async def _slot(tree: VolumeTree, path: str) -> TreeSlot:
    above, name = os.path.split(os.fsencode(path))
    return TreeSlot(await tree.resolve(above), name)
