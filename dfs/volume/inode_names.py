"""Finds the paths of inodes from a scan of the directory entries, even in a damaged volume."""

from collections.abc import Callable, Container, Iterable

from dfs.base.ids import ROOT_INO
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items

DEEP = 4096  # directories above a file; more of them are a loop

Link = tuple[int, bytes]  # (directory, name)


def path_by_links(ino: int, link_of: Callable[[int], Link | None]) -> str:
    """A path of the inode, or "inode N" if it has none."""
    parts: list[bytes] = []
    at = ino
    while at != ROOT_INO:
        if (link := link_of(at)) is None or len(parts) > DEEP:
            return f"inode {ino}"
        at, name = link
        parts.append(name)
    return "/" + b"/".join(reversed(parts)).decode(errors="surrogateescape")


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
