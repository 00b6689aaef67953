"""Copies single entries for fsspec, which expands patterns and walks trees itself."""

import errno
import logging
import math
import os
import posixpath
import re
import stat
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from fsspec import AbstractFileSystem

from dfs.client.paths import MAX_LINKS, resolve_parent
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.permission_rule import gate_of
from dfs.client.posix.permissions import FilePermissions, get_permissions
from dfs.client.transfer.attributes import AttributeSync
from dfs.client.transfer.directories import DirectorySync
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import Action, SyncJob, SyncOptions
from dfs.client.transfer.matching import NameMatcher
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.single_files import StreamedContent, create_in_volume, settle_permissions
from dfs.client.transfer.tree import TreeSlot
from dfs.client.volume import Volume, copied_permissions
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


Gates = tuple[FilePermissions, ...]
_OPEN = FilePermissions(0, 0, 0o777, None)


class TreeGates:
    """Remembers, for one recursive copy, whom the directories of its source keep out.

    A directory that the target already has stays as it is, so its entries must keep them out. So
    must the matches of a pattern, for the directories that the pattern has passed through.
    """

    def __init__(
        self, source: object = None, permissions: Callable[[str], FilePermissions] | None = None
    ) -> None:
        """`source` is the operand of the copy. `permissions` reads a directory of the source."""
        self._inside: dict[str, Gates] = {}
        self._passed: dict[str, Gates] = {}  # by directory of the source
        self._permissions = permissions
        wildcard = re.search(r"[*?[]", source) if isinstance(source, str) else None
        self._depth = wildcard.string[: wildcard.start()].count("/") if wildcard else math.inf

    def limits(self, source: str, target: str, *, is_dir: bool) -> Gates:
        """Return all limits for a copy. Call it for a directory before its entries."""
        source = source.rstrip("/")
        if is_dir and self._depth < math.inf:
            self._passed[source] = ()  # Its copy keeps the same users out.
        existing = self._inside.get(posixpath.dirname(target.rstrip("/")), ())
        return *existing, *self._passed_through(posixpath.dirname(source))

    def _passed_through(self, directory: str) -> Gates:
        if self._permissions is None or directory.count("/") < self._depth or "/" not in directory:
            return ()
        if directory not in self._passed:
            gate = gate_of(self._permissions(directory), _OPEN)
            above = self._passed_through(posixpath.dirname(directory)) if directory != "/" else ()
            self._passed[directory] = (*above, gate) if gate else above
        return self._passed[directory]

    def enter(
        self, target: str, original: FilePermissions, present: FilePermissions, limits: Gates
    ) -> None:
        """Note a directory that exists in the target, with its own `limits`."""
        limits = original._replace(gid=present.gid), *limits
        gates = [gate_of(limit, present._replace(uid=0)) for limit in limits]
        if any(gates):
            self._inside[target.rstrip("/")] = tuple(filter(None, gates))


class _RaisingObserver:
    def changed(self, action: Action, path: str) -> None:
        log.debug("%s %s", action, path)

    def failed(self, path: str, error: FsError | OSError) -> None:
        raise error

    def notice(self, text: str) -> None:
        log.warning("%s", text)

    def progress(self, expected: int, done: int) -> None:
        """fsspec's `copy` has no callback."""


async def copy_within(
    volume: Volume, source: str, target: str, *, follow: bool, preserve: bool, gates: Gates
) -> None:
    """Copy a file or a link by reference."""
    rule = partial(copied_permissions, preserve=preserve, gates=gates)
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
    job = SyncJob(one, other, options, _RaisingObserver())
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


async def permissions_of(volume: Volume, path: str) -> FilePermissions:
    """Return the permissions of a file or directory."""
    ino = (await volume.stat(path)).ino
    return await volume.fs.session.read(lambda txn: get_permissions(txn, ino))


async def prepare_file(volume: Volume, path: str, final: str, content: StreamedContent) -> None:
    """Create or narrow the file `path` for content that will be at `final`."""
    fs = volume.fs
    last = await _last_name(volume, final)
    place = last if path == final else await resolve_parent(fs, os.fsencode(path))
    try:
        await create_in_volume(fs, *place, content, None if path == final else last)
    except FsError as e:
        if e.errno != errno.EEXIST:
            raise
        if (present := await fs.lookup(*place)).is_file:
            await settle_permissions(fs, present.ino, *place, content)


async def publish_file(volume: Volume, staged: str, final: str) -> None:
    """Give a staged file its name, and the permissions that the file of this name has by now."""
    fs, last = volume.fs, await _last_name(volume, final)
    file, replaced = await volume.stat(staged, follow=False), await fs.find(*last)
    if file.is_file and replaced is not None and replaced.is_file:
        content = StreamedContent(original=await permissions_of(volume, staged))
        await settle_permissions(fs, file.ino, *last, content)
    await volume.rename(staged, final)


async def _last_name(volume: Volume, path: str) -> tuple[int, bytes]:
    """Return the directory and the name to which a path leads, also through a dangling link."""
    fs, place = volume.fs, os.fsencode(path)
    for _ in range(MAX_LINKS + 1):
        parent, name = await resolve_parent(fs, place)
        link = await fs.find(parent, name)
        if link is None or not link.is_symlink:
            return parent, name
        place = posixpath.join(posixpath.dirname(place), await fs.readlink(link.ino))
    raise fs_error(errno.ELOOP, repr(path))
