"""Finds the paths of inodes from a scan of the directory entries, even in a damaged volume."""

from collections.abc import Callable, Container, Iterable
from math import inf

from dfs.base.ids import ROOT_INO
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items

DEEP = 4096  # directories above a file; a report shows no longer path

Link = tuple[int, bytes]  # (directory, name)


def climb(ino: int, link_of: Callable[[int], Link | None], depth: float = inf) -> tuple[int, bytes]:
    """Follow links upwards. Return the inode at which they end, and the path below that inode.

    They end at the root, at an inode without a link, in a loop, or beyond `depth` directories.
    Each name in the path follows a slash, so the path is empty if no link was followed.
    """
    names: dict[int, bytes] = {}
    while ino != ROOT_INO and ino not in names and len(names) <= depth:
        link = link_of(ino)
        if link is None:
            break
        parent, name = link
        names[ino] = name
        ino = parent
    return ino, b"".join(b"/" + name for name in reversed(names.values()))


def path_by_links(ino: int, link_of: Callable[[int], Link | None]) -> str:
    """A path of the inode, or "inode N" if it has none."""
    top, path = climb(ino, link_of, DEEP)
    if top != ROOT_INO:
        return f"inode {ino}"
    return path.decode(errors="surrogateescape") or "/"


class InodeNames(ScratchMap[int, Link]):
    """One name for each directory, and for each inode of interest."""

    def __init__(self, scratch: Scratch | None = None) -> None:
        super().__init__(scratch or Scratch())

    def read(self, page: Iterable[tuple[bytes, bytes]], inodes: Container[int]) -> None:
        """Note the names of these inodes, and of all directories, among some items."""
        for key, value in page:
            parent, kind, _ = items.split_key(key)
            if parent != items.ADMIN_INO and kind == items.ENTRY:
                for name, ino, what in items.decode_entries(value):
                    if what == items.DIR or ino in inodes:
                        self[ino] = min((parent, name), self.get(ino) or (parent, name))

    def path(self, ino: int) -> str:
        """A path of the inode, or "inode N" if it has none."""
        return path_by_links(ino, self.get)
