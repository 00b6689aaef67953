"""Bounds the data that an image has accepted but not sent, because each flush has to wait for it.

A flush covers all writes that were answered before it, and the mount cannot tell whose they are.
It therefore answers a write only when the link can carry the *unsent* data in a short time. That
time is short after a flush, because flushes come in series, and grows while none follows. After
`BACKLOG_TIME`, only the limits of any other mount apply.

A small write may exceed the bound, and so overtakes the large ones of a copy. The kernel allows
that, because it never has two requests in flight whose order matters.

The bound is at least 1 MiB, however slow the link is.
"""

import contextlib
from collections.abc import Iterator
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
        self._large = trio.Lock()
        self._small = trio.Lock()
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
        if self._is_quiet():
            return True
        return not self._queue_for(length).locked() and self._has_room(length)

    async def wait_for_turn(self, length: int) -> None:
        """Wait until a write may be buffered. The caller then does so before the next one runs."""
        if not self.admits_nowait(length):
            async with self._queue_for(length):
                await self._make_room(length)

    def _is_quiet(self) -> bool:
        return not self._flushes and trio.current_time() >= self._flushed_at + BACKLOG_TIME

    def _queue_for(self, length: int) -> trio.Lock:
        return self._small if length <= SMALL_WRITE else self._large

    def _has_room(self, length: int) -> bool:
        if self._flushes:
            return False
        if self._is_quiet():
            return True
        quiet = trio.current_time() - self._flushed_at
        uploads = self._files.uploads
        dirty = self._files.dirty
        bound = max(MAX_WRITE, uploads.rate * max(FLUSH_TIME, quiet))
        room = bound - uploads.bytes - length
        if length <= SMALL_WRITE:
            room += RESERVE
        if dirty.size <= room:  # This spares most writes the sums below.
            return True
        return sum(sum(file.buffer.loose.values()) for file in dirty.files.values()) <= room

    async def _make_room(self, length: int) -> None:
        """Wait for room, but only for earlier data, so that other requests starve no write.

        The commit runs in the background, and a later write meets its error.
        """
        await self._wait_for_uploads(length)
        if not (self._flushes or self._has_room(length)):  # Only a commit sends incomplete windows.
            for file in [*self._files.dirty.files.values()]:
                await self._files.writeback.start_commit(file)
            await self._wait_for_uploads(length)
        if self._flushes:
            await self._flushes[0].wait()

    async def _wait_for_uploads(self, length: int) -> None:
        for ended in self._files.uploads.ends():
            if self._flushes or self._has_room(length):
                return
            await ended.wait()
