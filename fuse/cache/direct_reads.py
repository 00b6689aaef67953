"""Reads with O_DIRECT, which see all that another client had synced or closed before they began.

O_DIRECT bypasses the kernel's pages, but neither the session's view nor the kernel's size of the
file: a read at that size returns 0 without a READ. Every read does check the file's attributes
first. So while a file has a direct handle and no lease, the kernel may not cache its attributes,
and each GETATTR refreshes the view. That one round trip also serves the READs that follow.

The kernel reports O_DIRECT from fcntl(2) only with the next READ or WRITE, and pyfuse3 not at all.
"""

import os

from dfs.base.ids import HISTORY_INO
from dfs.client.session.session import Session
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handles import OpenInodes


class DirectReads:
    """The readable handles of a shared mount that have O_DIRECT."""

    __slots__ = ("_extended", "_inodes", "_invalidator", "_opened_direct", "_session", "files")

    def __init__(self, session: Session, inodes: OpenInodes, invalidator: Invalidator) -> None:
        self._session = session
        self._inodes = inodes
        self._invalidator = invalidator
        self.files: dict[int, set[int]] = {}  # inode -> its direct handles
        self._opened_direct: set[int] = set()  # the handles whose reads all begin with GETATTR
        self._extended: dict[int, int] = {}  # inode -> the last change whose size the kernel has

    def opened(self, handle: int, flags: int) -> None:
        """Register a handle with the flags of its open(2)."""
        if flags & os.O_DIRECT and self._add(handle, flags):
            self._opened_direct.add(handle)

    def set_flags(self, handle: int, flags: int) -> None:
        """Update a handle from the open flags that come with a READ or WRITE."""
        if flags & os.O_DIRECT:
            self._add(handle, flags)
        elif self.files:
            self.released(handle)

    def _add(self, handle: int, flags: int) -> bool:
        ino = self._inodes.inode(handle)
        if flags & os.O_ACCMODE == os.O_WRONLY or self._session.exclusive or ino >= HISTORY_INO:
            return False
        if ino not in self.files and not self._session.is_current(ino):
            self._invalidator.expire_attributes(ino)
        self.files.setdefault(ino, set()).add(handle)
        return True

    def released(self, handle: int) -> None:
        """Unregister a handle; call this while `OpenInodes` still has it."""
        ino = self._inodes.inode(handle)
        if (handles := self.files.get(ino)) is not None:
            self._opened_direct.discard(handle)
            handles.discard(handle)
            if not handles:
                del self.files[ino]
                self._extended.pop(ino, None)

    def lacks_size(self, ino: int, change: int) -> bool:
        """Return whether the kernel's size may predate another client's change with this number."""
        return change > self._extended.get(ino, 0)

    def size_delivered(self, ino: int, change: int) -> None:
        """Note that the kernel's size is at least that after this change."""
        if ino in self.files:
            self._extended[ino] = change

    async def before_read(self, handle: int) -> None:
        """Refresh the view for a direct READ that may have come without a GETATTR."""
        ino = self._inodes.inode(handle)
        if handle in self.files.get(ino, ()) and handle not in self._opened_direct:
            await self._session.refresh(ino)
