"""Bounds the data that an image has accepted but not sent, because each flush has to wait for it.

A flush covers all writes that were answered before it, and the mount cannot tell whose they are.
It therefore answers a write only when the link can carry the *unsent* data in a short time. That
time is short after a flush, because flushes come in series, and grows back to the limit of any
other mount while none follows.

A small write may exceed the bound, and so overtakes the large ones of a copy. The kernel allows
that, because it never has two requests in flight whose order matters.
"""

import contextlib
from collections.abc import AsyncIterator, Iterator
from math import inf

import trio

from dfs.client.data.files import Files
from dfs.client.data.writing.uploads import BACKLOG_TIME
from dfs.fuse.protocol import MAX_WRITE

FLUSH_TIME = 0.1  # seconds of the link; one commit of a database can need six flushes
SMALL_WRITE = 128 << 10  # bytes
RESERVE = 1 << 20  # bytes by which small writes may exceed the bound


class ImagePace:
    """Admits the large and the small writes to an image, each kind in the order of arrival."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._large, self._small = trio.Lock(), trio.Lock()
        self._flushed_at = -inf
        self._flushes: list[trio.Event] = []  # the ends of those that are running

    def note_flush(self) -> None:
        """Shorten the bound, because more flushes are likely."""
        self._flushed_at = trio.current_time()

    @contextlib.contextmanager
    def flushing(self) -> Iterator[None]:
        """Hold writes back during a request that commits the image, which would include them."""
        self._flushes.append(ended := trio.Event())
        try:
            yield
        finally:
            self._flushes.remove(ended)
            self.note_flush()
            ended.set()

    def admits_nowait(self, length: int) -> bool:
        """Whether a write may be buffered now."""
        return not self._queue_for(length).locked() and self._has_room(length)

    @contextlib.asynccontextmanager
    async def admitted(self, length: int) -> AsyncIterator[None]:
        """Wait until a write may be buffered, which the block must do."""
        queue = self._queue_for(length)
        if queue.locked():
            await queue.acquire()
        else:
            queue.acquire_nowait()
        try:
            await self._make_room(length)
            yield
        finally:
            queue.release()

    def _queue_for(self, length: int) -> trio.Lock:
        return self._small if length <= SMALL_WRITE else self._large

    def _bound(self) -> float:
        """The bytes that may be unsent."""
        uploads = self._files.uploads
        quiet = trio.current_time() - self._flushed_at
        if quiet < BACKLOG_TIME:
            return max(MAX_WRITE, uploads.rate * max(FLUSH_TIME, quiet))
        return max(uploads.backlog_limit, uploads.rate * BACKLOG_TIME)

    def _has_room(self, length: int) -> bool:
        if self._flushes:
            return False
        uploads, dirty = self._files.uploads, self._files.dirty
        room = self._bound() - uploads.bytes - length
        if length <= SMALL_WRITE:
            room += RESERVE
        if dirty.size <= room:  # This spares most writes the sums below.
            return True
        return sum(sum(file.buffer.loose.values()) for file in dirty.files.values()) <= room

    async def _make_room(self, length: int) -> None:
        """Wait for room. One flush or commit is enough, so that other requests starve no write.

        The commit runs in the background, and a later write meets its error.
        """
        uploads = self._files.uploads
        has_committed = False
        while not self._has_room(length):
            if self._flushes:
                await self._flushes[0].wait()
                return
            if uploads.bytes:
                await uploads.wait_below(uploads.bytes - 1)
            elif has_committed:
                return
            else:  # Only a commit sends incomplete windows.
                has_committed = True
                for file in [*self._files.dirty.files.values()]:
                    await self._files.writeback.start_commit(file)
