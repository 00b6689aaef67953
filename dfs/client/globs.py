"""Expands shell patterns in the paths of a volume."""

import errno
import os
from fnmatch import fnmatchcase

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.paths import list_directory, resolve, split
from dfs.client.posix.attributes import Attr
from dfs.errors import FsError


def has_wildcards(path: bytes) -> bool:
    """Whether a path could be a pattern."""
    return any(character in path for character in b"*?[")


async def expand_glob(fs: FileSystem, pattern: bytes) -> dict[bytes, Attr]:
    """Return the matching paths in sorted order, with their attributes.

    `**` is any number of directories, or everything below a directory if it comes last. Wildcards
    do not match a leading dot, and do not lead through symbolic links.
    """
    parts = split(pattern)
    if parts[-1:] == [b"**"]:
        parts.append(b"*")
    found = {b"": await fs.getattr(ROOT_INO)}
    for index, part in enumerate(parts, 1):
        directories = [(path, attr) for path, attr in found.items() if attr.is_dir]
        found = {}
        while directories:
            path, directory = directories.pop()
            if part != b"**":
                matches = await _matches(fs, directory, part, follow=index < len(parts))
                found.update((path + b"/" + name, attr) for name, attr in matches)
            elif path not in found:
                found[path] = directory
                below = await _matches(fs, directory, b"*", follow=False)
                directories += [(path + b"/" + name, attr) for name, attr in below if attr.is_dir]
    return {path or b"/": found[path] for path in sorted(found, key=split)}


async def _matches(
    fs: FileSystem, directory: Attr, part: bytes, *, follow: bool
) -> list[tuple[bytes, Attr]]:
    try:
        if not has_wildcards(part):
            return [(part, await resolve(fs, part, follow=follow, start=directory.ino))]
        return [
            (name, attr)
            async for name, attr in list_directory(fs, directory.ino)
            if (part.startswith(b".") or not name.startswith(b"."))
            and fnmatchcase(os.fsdecode(name), os.fsdecode(part))
        ]
    except FsError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        return []
