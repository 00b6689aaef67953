"""`DirtyFiles`: what all files of a client have uncommitted, and how much that is."""

from collections.abc import Callable

import trio

from dfs.base.clock import Clock
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quota import Quota
from dfs.client.data.writebuffer import WriteBuffer
from dfs.client.session.change_recorder import ChangeRecorder

MAX_DIRTY = 96 << 20  # bytes of all files, uncommitted or on their way, beyond which writers wait


class DirtyFiles:
    """The files in order of becoming dirty, by inode, and `size`, the bytes in their buffers.

    `unsaved` is told what is in no commit yet, for who keeps it elsewhere; `dropped` of inodes
    that do not have what was written to them after all.
    """

    __slots__ = ("_clock", "_quota", "_wake", "dropped", "files", "size", "unsaved")

    def __init__(self, clock: Clock, quota: Quota) -> None:
        """Nothing is dirty."""
        self.files: dict[int, OpenFile] = {}
        self.size = 0
        self.unsaved = ChangeRecorder()
        self.dropped: Callable[[int], None] = lambda _ino: None
        self._clock = clock
        self._quota = quota
        self._wake = trio.Event()

    @property
    def crowded(self) -> bool:
        """Whether who writes has to wait for commits."""
        return self.size > MAX_DIRTY or self.unsaved.backlogged

    def add(self, file: OpenFile) -> None:
        """Something is written to a file that was clean."""
        file.dirty_since = self._clock.monotonic()
        self.files[file.ino] = file
        self._wake.set()

    async def wait(self) -> None:
        """Until some file is dirty."""
        if not self.files:
            self._wake = trio.Event()
            await self._wake.wait()

    def resize(self, file: OpenFile, change: Callable[[], None]) -> None:
        """Change what is in a file's buffer by other means than a write or a commit."""
        before = file.buffer.size
        change()
        self.size += file.buffer.size - before
        if not file.buffer:
            self.files.pop(file.ino, None)
        elif file.ino not in self.files:
            self.add(file)

    def drop(self, file: OpenFile) -> None:
        """Give up what is uncommitted of a file."""
        if file.buffer:
            self.dropped(file.ino)
        self.size -= file.buffer.size
        self._quota.release(file)
        file.buffer, file.tail, file.doubt = WriteBuffer(), -1, None
        self.files.pop(file.ino, None)
        self.unsaved.data_committed(file.ino, self.unsaved.position(file.ino))
