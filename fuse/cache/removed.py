"""The attributes of removed inodes, which are kept until the kernel sends FORGET.

An open regular file stays in the volume as an orphan. But the kernel opens FIFOs, sockets and
devices itself, and does not report working directories or O_PATH descriptors. It can ask for the
attributes of these inodes after the volume has deleted them.
"""

import errno
from collections.abc import Callable

from dfs.client.filesystem import Attr
from dfs.errors import FsError


class RemovedInodes:
    """The last attributes of the inodes that this mount has removed."""

    __slots__ = ("_attributes", "_on_change")

    def __init__(self, on_change: Callable[[int, Attr | None], None] | None = None) -> None:
        """`on_change` receives attributes when they are added or changed, and None at FORGET."""
        self._attributes: dict[int, Attr] = {}
        self._on_change = on_change

    def __len__(self) -> int:
        return len(self._attributes)

    def __contains__(self, ino: object) -> bool:
        """Whether the inode was removed here and not forgotten."""
        return ino in self._attributes

    def add(self, attr: Attr, now: int) -> None:
        """Keep an inode's attributes if the name that was removed at `now` was its last."""
        if attr.is_dir or attr.nlink <= 1:
            attr.nlink = 0
            attr.ctime = max(now, attr.ctime)
            self._attributes[attr.ino] = attr
            if self._on_change:
                self._on_change(attr.ino, attr)

    def forget(self, ino: int) -> None:
        """The kernel holds the inode no more."""
        if self._attributes.pop(ino, None) is not None and self._on_change:
            self._on_change(ino, None)

    def attributes_or_raise(self, error: FsError, ino: int) -> Attr:
        """The attributes, if the error says that the inode is gone; else raises the error."""
        attr = self._attributes.get(ino)
        if attr is None or error.errno != errno.ESTALE:
            raise error
        return attr

    def change(self, attr: Attr, changes: dict[str, int | None], now: int) -> Attr:
        """Change the attributes, as `FileSystem.setattr` does."""
        attr.ctime = now
        for field, value in changes.items():
            if value is not None:
                setattr(attr, field, value)
        if self._on_change:
            self._on_change(attr.ino, attr)
        return attr
