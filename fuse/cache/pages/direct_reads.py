"""Reads with O_DIRECT, which see all that another client had synced or closed before they began.

O_DIRECT bypasses the kernel's pages, but neither the session's view nor the kernel's size of the
file: a read at that size returns 0 without a READ. Every read does check the file's attributes
first. So while a file has a direct handle and no lease, the kernel may not cache its attributes,
and each GETATTR refreshes the view. That one round trip also serves the READs that follow.

The kernel reports O_DIRECT from fcntl(2) only with the next READ or WRITE, and pyfuse3 not at all.
Such a read costs two round trips, and the first one can still end at the old size.
"""

import os
from dataclasses import dataclass, field

from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import MAX_SIZE
from dfs.client.session.session import Session
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handles import OpenInodes


@dataclass(slots=True)
class DirectFile:
    """A file that is read with O_DIRECT."""

    handles: set[int] = field(default_factory=set)
    delivered: int = 0  # the last change by another client whose size the kernel has received
    size: int = MAX_SIZE  # at the last GETATTR


class DirectReads:
    """The readable handles of a shared mount that have O_DIRECT."""

    __slots__ = ("_inodes", "_invalidator", "_opened_direct", "_session", "files")

    def __init__(self, session: Session, inodes: OpenInodes, invalidator: Invalidator) -> None:
        self._session = session
        self._inodes = inodes
        self._invalidator = invalidator
        self.files: dict[int, DirectFile] = {}  # by inode
        self._opened_direct: set[int] = set()  # the handles whose reads all begin with GETATTR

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
        if ino not in self.files and not self._session.rights(ino).current:
            self._invalidator.expire_attributes(ino)
        self.files.setdefault(ino, DirectFile()).handles.add(handle)
        return True

    def released(self, handle: int) -> None:
        """Unregister a handle; call this while `OpenInodes` still has it."""
        ino = self._inodes.inode(handle)
        if (file := self.files.get(ino)) is not None:
            self._opened_direct.discard(handle)
            file.handles.discard(handle)
            if not file.handles:
                del self.files[ino]

    def needs_refresh(self, handle: int) -> bool:
        """Whether a READ through this handle is direct, and may have come without a GETATTR."""
        file = self.files.get(self._inodes.inode(handle))
        return file is not None and handle in file.handles and handle not in self._opened_direct

    async def before_read(self, handle: int) -> None:
        """Refresh the view if this READ needs that."""
        if self.needs_refresh(handle):
            await self._session.refresh(self._inodes.inode(handle))
