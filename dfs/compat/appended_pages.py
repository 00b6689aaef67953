"""COMPAT(0.6): how the mount hid the pages of appends, which now bypass the page cache."""

from dfs.client.session.session import Session
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handles import OpenInodes
from dfs.fuse.protocol import PAGE

READ_TIMEOUT = 2.0  # seconds for which a READ could wait behind a split append


class AppendedPages:
    """The handles of a shared mount that read through the page cache."""

    __slots__ = ("_inodes", "_invalidator", "_readers", "_session", "_unread")

    def __init__(self, session: Session, inodes: OpenInodes, invalidator: Invalidator) -> None:
        self._session = session
        self._inodes = inodes
        self._invalidator = invalidator
        self._readers: dict[int, set[int]] = {}  # inode -> handles
        self._unread: set[int] = set()  # inodes whose last page is dropped and not read again

    def add_reader(self, handle: int) -> None:
        """Register a handle that can read cached pages."""
        ino = self._inodes.inode(handle)
        self._readers.setdefault(ino, set()).add(handle)
        self._unread.discard(ino)

    def remove_reader(self, handle: int) -> None:
        """Unregister a handle; call this while `OpenInodes` still has it."""
        ino = self._inodes.inode(handle)
        if (handles := self._readers.get(ino)) is not None:
            handles.discard(handle)
            if not handles:
                del self._readers[ino]
                self._unread.discard(ino)

    def has_readers(self, ino: int) -> bool:
        """Return whether any handle reads this file through the page cache."""
        return ino in self._readers

    def was_read(self, handle: int) -> None:
        """Note that a READ is being answered."""
        if self._unread:
            self._unread.discard(self._inodes.inode(handle))

    async def hide(self, ino: int, start: int, end: int) -> None:
        """Drop the pages of a buffered append whose WRITE is about to be answered."""
        if ino not in self._readers:
            return
        if not self._session.has_peers:
            self._unread.discard(ino)
        elif ino not in self._unread or end - start >= PAGE:
            self._unread.add(ino)
            if not await self._invalidator.drop_written(ino, start, end):
                self._unread.discard(ino)
