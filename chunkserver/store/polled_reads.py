"""Small reads in the event loop, for which a thread would cost more than a fast disk does.

The loop has the kernel start the read, and asks the page cache with RWF_NOWAIT. After a miss it
polls for about as long as the way to a thread and back would take. If the data has not arrived by
then, a thread takes over the read in progress. Polling then backs off exponentially, so a slow disk
wastes almost no CPU time.

Starting a read can itself wait, for the file's extents or for a place in the device's queue. The
loop therefore reads only while no thread works on the disk, and a disk that has become slow keeps
a thread busy. The remaining risk is that of the inline appends in `segments.py`.
"""

import os
from time import perf_counter

from dfs.disk.real import RealDisk
from dfs.env import Disk, DiskFile
from dfs.system import linux

POLL_SECONDS = 200e-6
MAX_SKIPS = 64  # misses that go to a thread at once after polls have failed


class PolledReads:
    """The polling state of one disk."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk if isinstance(disk, RealDisk) else None
        self._skips = 0
        self._next_skips = 0  # after another failure

    @property
    def are_possible(self) -> bool:
        """Whether the event loop may call `pread` now."""
        return self._disk is not None and self._disk.is_idle

    def pread(self, fd: int, length: int, offset: int) -> bytes:
        """Return exactly these bytes. Raises `OSError` if a thread must read them."""
        # This starts a read of exactly the missing pages. A miss of RWF_NOWAIT starts none on some
        # kernels, and on others it may read far ahead.
        os.posix_fadvise(fd, offset, length, os.POSIX_FADV_WILLNEED)
        into = memoryview(bytearray(length))
        if _read_cached(fd, into, offset):
            return bytes(into)
        if self._skips:
            self._skips -= 1
            raise BlockingIOError
        deadline = perf_counter() + POLL_SECONDS
        while not _read_cached(fd, into, offset):
            if perf_counter() > deadline:
                self._skips = self._next_skips
                self._next_skips = min(2 * self._next_skips + 1, MAX_SKIPS)
                raise BlockingIOError
        self._next_skips //= 2
        return bytes(into)


class PolledFile:
    """An open file for the functions of `reading.py`, whose reads do not wait for the disk."""

    __slots__ = ("_fd", "_reads")

    def __init__(self, reads: PolledReads, file: DiskFile) -> None:
        self._reads = reads
        self._fd = file.fileno()

    def pread(self, length: int, offset: int) -> bytes:
        """See `PolledReads.pread`."""
        return self._reads.pread(self._fd, length, offset)


def _read_cached(fd: int, into: memoryview, offset: int) -> bool:
    try:
        return linux.preadv(fd, [into], offset, linux.RWF_NOWAIT) == len(into)
    except BlockingIOError:
        return False
