"""The attributes of removed inodes, which are kept until the kernel sends FORGET.

An open regular file stays in the volume as an orphan. But the kernel opens FIFOs, sockets and
devices itself, and does not report working directories or O_PATH descriptors. It can ask for the
attributes of these inodes after the volume has deleted them.

Another client can remove a directory at any time, and its commit has no attributes. A directory
therefore lives on with the attributes that the kernel got last.
"""

import errno
from collections.abc import Callable

from dfs.base.codec import pack, unpack
from dfs.client.filesystem import Attr
from dfs.errors import FsError
from dfs.volume.items import DIR, Inode


class RemovedInodes:
    """The last attributes of the removed inodes that the kernel still has."""

    __slots__ = ("_attributes", "_directories", "_on_change")

    def __init__(self, on_change: Callable[[int, Attr | None], None] | None = None) -> None:
        """`on_change` receives attributes when they are added or changed, and None at FORGET."""
        self._attributes: dict[int, Attr] = {}
        self._directories: dict[int, bytes] = {}  # that may still exist; packed, as they are many
        self._on_change = on_change

    def __len__(self) -> int:
        return len(self._attributes)

    def __contains__(self, ino: object) -> bool:
        """Whether the inode is known to be removed, and is not forgotten."""
        return ino in self._attributes

    def note_directory(self, attr: Attr) -> None:
        """Keep the attributes that the kernel gets for a directory."""
        fields = attr.mode, attr.uid, attr.gid, attr.atime, attr.mtime, attr.ctime, attr.btime
        self._directories[attr.ino] = pack(fields)

    def is_directory(self, ino: int) -> bool:
        """Whether the kernel has an inode as a directory."""
        return ino in self._directories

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
        self._directories.pop(ino, None)
        if self._attributes.pop(ino, None) is not None and self._on_change:
            self._on_change(ino, None)

    def attributes_or_raise(self, error: FsError, ino: int) -> Attr:
        """The attributes, if the error says that the inode is gone; else raises the error."""
        if error.errno != errno.ESTALE:
            raise error
        if ino not in self._attributes:
            if ino not in self._directories:
                raise error
            mode, uid, gid, *times = unpack(self._directories[ino])
            attr = Attr(ino, Inode(DIR, mode, uid, gid))
            attr.atime, attr.mtime, attr.ctime, attr.btime = times
            self.add(attr, 0)
        return self._attributes[ino]

    def change(self, attr: Attr, changes: dict[str, int | None], now: int) -> Attr:
        """Change the attributes, as `FileSystem.setattr` does."""
        attr.ctime = now
        for field, value in changes.items():
            if value is not None:
                setattr(attr, field, value)
        if self._on_change:
            self._on_change(attr.ino, attr)
        return attr
