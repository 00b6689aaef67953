"""Applies `dfs.client.posix.permission_rule` to the copies and uploads of fsspec."""

import errno
import math
import os
import posixpath
import re
from collections.abc import Callable

from dfs.client.history.restored_permissions import Gates
from dfs.client.paths import MAX_LINKS, resolve_parent
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.permission_rule import gate_of
from dfs.client.posix.permissions import FilePermissions, get_permissions
from dfs.client.transfer.single_files import StreamedContent, create_in_volume, settle_permissions
from dfs.client.volume import Volume
from dfs.errors import FsError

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

    def content(
        self,
        source: str,
        target: str,
        original: FilePermissions | None,
        present: FilePermissions | None,
        *,
        is_dir: bool,
    ) -> StreamedContent:
        """Describe an upload or download. `present` belongs to a directory that the target has."""
        limits = self.limits(source, target, is_dir=is_dir)
        if original is not None and present is not None:
            self.enter(target, original, present, limits)
        return StreamedContent(0o777 if is_dir else 0o666, original, limits, is_dir)


async def create_directory(volume: Volume, path: str, content: StreamedContent) -> None:
    """Create the copy of a local directory. Raises EEXIST."""
    place = await resolve_parent(volume.fs, os.fsencode(path))
    async with volume._committed():
        await create_in_volume(volume.fs, *place, content)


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
    fs = volume.fs
    last = await _last_name(volume, final)
    file, replaced = await volume.stat(staged, follow=False), await fs.find(*last)
    if file.is_file and replaced is not None and replaced.is_file:
        content = StreamedContent(original=await permissions_of(volume, staged))
        await settle_permissions(fs, file.ino, *last, content)
    await volume.rename(staged, final)


async def _last_name(volume: Volume, path: str) -> tuple[int, bytes]:
    """Return the directory and the name to which a path leads, also through a dangling link."""
    fs = volume.fs
    place = os.fsencode(path)
    for _ in range(MAX_LINKS + 1):
        parent, name = await resolve_parent(fs, place)
        link = await fs.find(parent, name)
        if link is None or not link.is_symlink:
            return parent, name
        place = posixpath.join(posixpath.dirname(place), await fs.readlink(link.ino))
    raise fs_error(errno.ELOOP, repr(path))
