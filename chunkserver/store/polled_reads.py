"""Small reads in the event loop, for which a thread would cost more than a fast disk does.

The loop has the kernel start the read, and asks the page cache with RWF_NOWAIT. After a miss it
polls for about as long as the way to a thread and back would take. If the data has not arrived by
then, a thread takes over the read in progress. Polling then backs off exponentially, so a slow disk
wastes almost no CPU time.

Starting a read can itself wait, for the file's extents or for a place in the device's queue. The
loop therefore reads only while no thread works on the disk. A read that has stalled the loop leaves
the next ones to threads, and so does a file system without RWF_NOWAIT. A disk that hangs can still
stop the loop, as with the inline appends in `segments.py`; see `dfs.daemon.disk_watchdog`.
"""

import errno
import os
from math import inf
from time import perf_counter
from typing import Protocol, runtime_checkable

from dfs.disk.real import RealDisk
from dfs.env import Disk, DiskFile
from dfs.system import linux

POLL_SECONDS = 200e-6
MAX_SKIPS = 64  # misses that go to a thread at once after polls have failed
STALL_SECONDS = 0.005  # A shorter delay may only mean that another process had the CPU.
PAUSE_FACTOR = 20  # from the length of a stall to that of the pause after it
MAX_PAUSE = 60.0  # seconds


@runtime_checkable
class LoopReads(Protocol):
    """Reads that do not wait for the disk. A disk without descriptors can offer them itself."""

    def may_read_nowait(self) -> bool:
        """Whether the event loop may call `pread_nowait` now."""
        ...

    def pread_nowait(self, file: DiskFile, length: int, offset: int) -> bytes:
        """Return exactly these bytes. Raises `OSError` if a thread must read them."""
        ...


def loop_reads_of(disk: Disk) -> LoopReads:
    """Return the disk's own `LoopReads`, or else those of the kernel."""
    return disk if isinstance(disk, LoopReads) else PolledReads(disk)


class PolledReads:
    """The polling state of one disk."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk if isinstance(disk, RealDisk) else None
        self._skips = 0
        self._next_skips = 0  # after another failure
        self._paused_until = -inf

    def may_read_nowait(self) -> bool:
        """See `LoopReads`."""
        return self._disk is not None and self._disk.is_idle and perf_counter() > self._paused_until

    def pread_nowait(self, file: DiskFile, length: int, offset: int) -> bytes:
        """See `LoopReads`."""
        began = perf_counter()
        try:
            return self._poll(file.fileno(), length, offset)
        except OSError as e:
            if e.errno == errno.EOPNOTSUPP:
                self._disk = None
            raise
        finally:
            if (spent := perf_counter() - began) > STALL_SECONDS:
                self._paused_until = began + spent + min(PAUSE_FACTOR * spent, MAX_PAUSE)

    def _poll(self, fd: int, length: int, offset: int) -> bytes:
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

    __slots__ = ("_file", "_reads")

    def __init__(self, reads: LoopReads, file: DiskFile) -> None:
        self._reads = reads
        self._file = file

    def pread(self, length: int, offset: int) -> bytes:
        """See `LoopReads.pread_nowait`."""
        return self._reads.pread_nowait(self._file, length, offset)


def _read_cached(fd: int, into: memoryview, offset: int) -> bool:
    try:
        return linux.preadv(fd, [into], offset, linux.RWF_NOWAIT) == len(into)
    except BlockingIOError:
        return False
