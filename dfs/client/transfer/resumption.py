"""Lets a repeated `put`, `get` or `cp` continue in the directory that its first run has created.

`dfs put -r project work:/new` copies *to* `new` if that does not exist, and *into* it otherwise.
The first run therefore marks the directory until it has copied everything, and a later run with the
same source copies to a marked directory again.
"""

from dfs.base.hashing import digest
from dfs.client.transfer.tree import FileTree, TreeEntry

UNFINISHED = b"user.dfs.unfinished"  # the extended attribute, which no copy takes along


def mark_of(source: FileTree, original: TreeEntry) -> bytes:
    """Return the value of the attribute for the copy of a directory."""
    volume = source.volume_of(original) or ""
    return digest(volume.encode() + b":" + original.path)[:16].hex().encode()


async def is_unfinished_copy(
    target: FileTree, directory: TreeEntry, source: FileTree, original: TreeEntry
) -> bool:
    """Whether an earlier copy of `original` has created this directory, and has not finished."""
    if not (original.is_dir and directory.is_dir):
        return False
    return (await target.xattrs(directory)).get(UNFINISHED) == mark_of(source, original)
