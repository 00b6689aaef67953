"""Expands shell patterns in the paths of a volume."""

import errno
import os
from collections.abc import Iterator
from fnmatch import fnmatchcase

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.paths import resolve, split, visit_directory
from dfs.client.posix.attributes import Attr
from dfs.errors import FsError
from dfs.system.scheduling.pacing import Paced
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.system.scratch_list import ScratchList


def has_wildcards(path: bytes) -> bool:
    """Whether a path could be a pattern."""
    return any(character in path for character in b"*?[")


async def expand_glob(fs: FileSystem, pattern: bytes) -> dict[bytes, Attr]:
    """Return `glob_matches` as a dictionary, which must fit into memory."""
    return dict(await glob_matches(fs, pattern))


async def glob_matches(fs: FileSystem, pattern: bytes) -> Iterator[tuple[bytes, Attr]]:
    """Return the matching paths in sorted order, with their attributes.

    `**` is any number of directories, or everything below a directory if it comes last. Wildcards
    do not match a leading dot, and do not lead through symbolic links.
    """
    parts = split(pattern)
    if parts[-1:] == [b"**"]:
        parts.append(b"*")
    found = ScratchList([(b"", await fs.getattr(ROOT_INO))])
    for index, part in enumerate(parts, 1):
        pending = found
        found = ScratchList()
        entered = ScratchSet[bytes](scratch := Scratch())
        async for path, attr in Paced(pending):  # `**` makes the list grow
            if part != b"**":
                await _add_matches(fs, path, attr, part, found, last=index == len(parts))
            elif (tag := scratch.tag(path)) not in entered:
                entered.add(tag)
                found.append((path, attr))
                await _add_matches(fs, path, attr, b"*", pending, last=False)
    ordered = ScratchSorter[tuple[list[bytes], Attr]](Scratch())
    async for path, attr in Paced(found):
        ordered.add((split(path), attr))
    return ((b"/" + b"/".join(names), attr) for names, attr in ordered)


async def _add_matches(
    fs: FileSystem,
    path: bytes,
    directory: Attr,
    part: bytes,
    found: ScratchList[tuple[bytes, Attr]],
    *,
    last: bool,
) -> None:
    """Add the entries that match a part of a pattern. Only the last part matches files."""

    def visit(entry: tuple[bytes, Attr]) -> None:
        name, attr = entry
        if (
            (last or attr.is_dir)
            and (part.startswith(b".") or not name.startswith(b"."))
            and fnmatchcase(os.fsdecode(name), os.fsdecode(part))
        ):
            found.append((path + b"/" + name, attr))

    try:
        if has_wildcards(part):
            await visit_directory(fs, directory.ino, directory.size, visit)
        else:
            visit((part, await resolve(fs, part, follow=not last, start=directory.ino)))
    except FsError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
            raise
