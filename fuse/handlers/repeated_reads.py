"""Keeps a read through the page cache from waiting out an outage twice.

The kernel fills pages by read-ahead, and ignores its errors. It then requests the page that the
program waits for again, and reports only that result. The second request therefore gets what is
left of the 30 s in which the program must have its error.
"""

import errno
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError, NoQuorum

LONG_WAIT = 20.0  # seconds; a read that fails sooner has not waited for silent servers
REPEATED_WITHIN = 1.0  # seconds after a failure in which a request counts as its repetition
LAST_CHANCE = 3.0  # seconds after a failure at which its repetitions fail too


class _FailedRead(NamedTuple):
    ino: int
    offsets: range
    at: float
    message: str


class RepeatedReads:
    """Reads for the page cache, and remembers the ranges that have just timed out."""

    def __init__(self, fs: FileSystem, inode_of: Callable[[int], int]) -> None:
        self._fs = fs
        self._inode_of = inode_of
        self._failed: list[_FailedRead] = []

    async def read(self, handle: int, offset: int, size: int) -> Buffer:
        """Like `FileSystem.read`."""
        began = trio.current_time()
        if self._failed and (earlier := self._find(handle, offset, began)):
            with trio.move_on_at(earlier.at + LAST_CHANCE):
                return await self._fs.read(handle, offset, size)
            raise FsError(earlier.message, errno.EIO)
        try:
            return await self._fs.read(handle, offset, size)
        except FsError as e:
            now = trio.current_time()
            timed_out = isinstance(e.__cause__, NoQuorum) and now - began >= LONG_WAIT
            if timed_out and not self._fs.session.hard:
                offsets = range(offset, offset + size)
                self._failed.append(_FailedRead(self._inode_of(handle), offsets, now, str(e)))
            raise

    def _find(self, handle: int, offset: int, now: float) -> _FailedRead | None:
        self._failed = [read for read in self._failed if now < read.at + REPEATED_WITHIN]
        ino = self._inode_of(handle)
        return next((r for r in self._failed if r.ino == ino and offset in r.offsets), None)
