"""The content that a file had before another client changed it."""

import errno
from typing import TYPE_CHECKING

from dfs.base.codec import Buffer
from dfs.client.data.contents import find_extents
from dfs.client.data.openfile import OpenFile
from dfs.client.data.reader import FileReader
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import extents
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.tree import Missing

if TYPE_CHECKING:
    from dfs.volume.view import View


class EarlierContent:
    """A file as this client sees it now, and the ranges that the caller replaces later.

    Chunks are immutable, so it copies only the file's changes since the last checkpoint.
    """

    def __init__(self, session: Session, reader: FileReader, file: OpenFile) -> None:
        self._session = session
        self._reader = reader
        self._ino = file.ino
        self._view: View | None = session.view.copy_content(file.ino)
        self.replaced = WriteBuffer()
        for segment in file.buffer:
            offset = segment.start
            for piece in segment.read(offset, segment.length):
                self.replaced.write(offset, piece)
                offset += len(piece)

    def lose(self) -> None:
        """Make reads fail, except of the ranges that are replaced from now on."""
        self._view = None
        self.replaced = WriteBuffer()

    async def read(self, offset: int, length: int) -> Buffer:
        """Return a range, with zeros beyond the end of the file. Raises `FsError`."""
        end = offset + length
        replaced = self.replaced.overlapping(offset, end)
        if sum(min(s.end, end) - max(s.start, offset) for s in replaced) == length:
            content = bytearray(length)
        else:
            plan = extents.plan_read(await self._extents(offset, end), offset, length)
            content = bytearray(b"".join(await self._reader.fetch(plan)))
        for segment in self.replaced.overlapping(offset, end):
            first = max(segment.start, offset)
            last = min(segment.end, end)
            content[first - offset : last - offset] = b"".join(segment.read(first, last - first))
        return content

    async def _extents(self, start: int, end: int) -> list[extents.Extent]:
        fetched: tuple[bytes, ...] = ()
        while self._view is not None:
            try:
                return find_extents(LocalTxn(self._view), self._ino, start, end)
            except Missing as e:
                if e.hashes == fetched:
                    break
                fetched = e.hashes
                await self._session.fetch(e.hashes)
        raise FsError(
            f"another client has changed inode {self._ino:x}, and its earlier content is unknown:"
            " the unsynced changes of its mappings are lost",
            errno.EIO,
        )
