"""Hiding the pages into which the kernel has copied an append, until its offset is known.

The kernel copies appended data into its page cache at the end of file that it knows, sends WRITE,
and raises the size when the mount replies. If another client's append is committed first, a reader
of those pages would skip that client's data, and later read this mount's data a second time.

The mount therefore drops the pages before it replies. The reader then sends READ, which commits
the append first. Only valid pages matter: those that a READ has filled, or the append has covered.
"""

from dfs.client.session.session import Session
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handles import OpenInodes
from dfs.fuse.protocol import PAGE


class AppendedPages:
    """The handles of a shared mount that read through the page cache."""

    __slots__ = ("_inodes", "_invalidator", "_session", "_unread", "readers")

    def __init__(self, session: Session, inodes: OpenInodes, invalidator: Invalidator) -> None:
        self._session = session
        self._inodes = inodes
        self._invalidator = invalidator
        self.readers: dict[int, set[int]] = {}  # inode -> handles
        self._unread: set[int] = set()  # inodes whose last page is dropped and not read again

    def add_reader(self, handle: int) -> None:
        """Register a handle that can read cached pages."""
        ino = self._inodes.inode(handle)
        self.readers.setdefault(ino, set()).add(handle)
        self._unread.discard(ino)

    def remove_reader(self, handle: int) -> None:
        """Unregister a handle; call this while `OpenInodes` still has it."""
        ino = self._inodes.inode(handle)
        if (handles := self.readers.get(ino)) is not None:
            handles.discard(handle)
            if not handles:
                del self.readers[ino]
                self._unread.discard(ino)

    def was_read(self, handle: int) -> None:
        """Note that a READ is being answered."""
        if self._unread:
            self._unread.discard(self._inodes.inode(handle))

    async def hide(self, ino: int, start: int, end: int) -> None:
        """Drop the pages of a buffered append whose WRITE is about to be answered."""
        if ino not in self.readers:
            return
        if not self._session.has_peers:
            self._unread.discard(ino)
        elif ino not in self._unread or end - start >= PAGE:
            self._unread.add(ino)
            if not await self._invalidator.drop_written(ino, start, end):
                self._unread.discard(ino)
