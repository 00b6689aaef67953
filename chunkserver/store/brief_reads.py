"""Small reads for which the event loop waits, because a task would cost more than a fast disk.

The loop cannot make the system call itself. Even with RWF_NOWAIT the kernel submits reads, and may
then wait for the file's extents or for a place in the queue of a hung device. A thread therefore
reads, and the loop waits for it for a moment. If the read is late, the caller repeats it in a task,
and no other brief read begins until it has returned. Brief reads then back off exponentially, so a
slow disk takes almost none of the loop's time.

They also pause while other threads work on the disk, so that concurrent reads run in parallel.
"""

import os
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from typing import Protocol, runtime_checkable

import trio
from outcome import Outcome

from dfs.disk.real import RealDisk
from dfs.env import Buffer, Disk, DiskFile

WAIT = 0.001  # seconds
MAX_SKIPS = 64  # reads that go to a task at once after late ones


class ReadableFile(Protocol):
    """The part of a `DiskFile` that a read needs."""

    def pread(self, length: int, offset: int) -> bytes:
        """See `DiskFile.pread`."""
        ...


FileRead = Callable[[ReadableFile], list[Buffer]]
_Results = SimpleQueue[Outcome[list[Buffer]]]


@runtime_checkable
class BriefReads(Protocol):
    """Reads without a task. A disk without descriptors can offer them itself."""

    def may_read_nowait(self) -> bool:
        """Whether the event loop may call `read_nowait` now."""
        ...

    def read_nowait(self, file: DiskFile, read: FileRead) -> list[Buffer]:
        """Return `read(file)` or raise its error. Raises `OSError` if a task must read instead."""
        ...


def brief_reads_of(disk: Disk) -> BriefReads:
    """Return the disk's own `BriefReads`, or else those of a thread."""
    return disk if isinstance(disk, BriefReads) else ThreadedBriefReads(disk)


class ThreadedBriefReads:
    """The `BriefReads` of a real disk."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk if isinstance(disk, RealDisk) else None
        self._late: _Results | None = None  # gets an unwanted result
        self._skips = 0
        self._next_skips = 0  # after another late read

    def may_read_nowait(self) -> bool:
        """See `BriefReads`."""
        is_stuck = self._late is not None and self._late.empty()
        return self._disk is not None and self._disk.is_idle and not is_stuck

    def read_nowait(self, file: DiskFile, read: FileRead) -> list[Buffer]:
        """See `BriefReads`."""
        if self._skips:
            self._skips -= 1
            raise BlockingIOError
        results: _Results = SimpleQueue()
        trio.lowlevel.start_thread_soon(partial(_DuplicateFile(file).run, read), results.put)
        try:
            result = results.get(timeout=WAIT)
        except Empty:
            self._late = results
            self._skips = self._next_skips
            self._next_skips = min(2 * self._next_skips + 1, MAX_SKIPS)
            raise BlockingIOError from None
        self._next_skips //= 2
        return result.unwrap()


class _DuplicateFile:
    """A descriptor for one read, because the store may close its own while that read is late."""

    __slots__ = ("_fd",)

    def __init__(self, file: DiskFile) -> None:
        self._fd = os.dup(file.fileno())

    def run(self, read: FileRead) -> list[Buffer]:
        try:
            return read(self)
        finally:
            os.close(self._fd)

    def pread(self, length: int, offset: int) -> bytes:
        # This reads exactly the missing pages, whereas a miss of `pread` may read far ahead.
        os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_WILLNEED)
        data = os.pread(self._fd, length, offset)
        if len(data) < length:
            raise BlockingIOError
        return data
