"""A daemon's disk, on which small writes succeed even when the file system has no free byte.

Starting and deleting need small writes: boot numbers, journal entries, tombstones. Such a write
takes its space from the directory's `Reserve`. It takes only what it needs, because the program
that has filled the disk would get the rest. The disk levels keep clients' data away long before.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from dfs.base.buffers import PAGE
from dfs.disk.real import RealDisk, RealFile
from dfs.disk.reserve import Reserve
from dfs.env import Buffer
from dfs.errors import DfsError, DiskFull
from dfs.system.scheduling.beat import round_to_beat

log = logging.getLogger(__name__)

SECTOR = 512  # bytes that a device writes atomically
LARGEST_WRITE = 1 / 8  # of the reserve
KEPT_FOR_STARTS = 1 / 4  # of the reserve
REFILL_INTERVAL = 5.0  # seconds


class ReservingDisk(RealDisk):
    """A data directory with a reserve of `size` bytes."""

    def __init__(self, root: Path, size: int) -> None:
        super().__init__(root)
        self._size = size
        self._reserve = Reserve(RealDisk(root, threads=1), "", size)
        self._drawing = threading.Lock()
        self._is_starting: Callable[[], bool] = lambda: True

    async def keep_reserve(
        self,
        is_starting: Callable[[], bool],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Create the reserve, and refill it whenever the disk has space, until cancelled."""
        self._is_starting = is_starting
        await self._refill()
        task_status.started()
        while True:
            await trio.sleep(round_to_beat(REFILL_INTERVAL))
            await self._refill()

    async def _refill(self) -> None:
        try:
            await self._reserve.restore()
        except DfsError as e:
            log.warning("cannot reserve space for work on a full disk: %s", e)

    def with_reserve[**P, T](
        self, size: int, write: Callable[P, T], *args: P.args, **options: P.kwargs
    ) -> T:
        """Call `write`, which adds `size` bytes, and free reserved space until it succeeds."""
        overhead = PAGE  # File systems differ widely in what they need for their own records.
        while True:
            try:
                return write(*args, **options)
            except DiskFull:
                keep = 0 if self._is_starting() else int(self._size * KEPT_FOR_STARTS)
                step, overhead = size + overhead, 2 * overhead
                with self._drawing:
                    if size > self._size * LARGEST_WRITE or not self._reserve.shrink(step, keep):
                        raise

    def _file(self, fd: int, path: str) -> RealFile:
        return _ReservingFile(fd, path, self)

    def open(
        self, name: str, *, create: bool = False, truncate: bool = False, read_only: bool = False
    ) -> RealFile:
        """See `Disk.open`."""
        return self.with_reserve(
            0, super().open, name, create=create, truncate=truncate, read_only=read_only
        )

    def rename(self, old: str, new: str) -> None:
        """See `Disk.rename`."""
        self.with_reserve(0, super().rename, old, new)

    def write_atomic(self, name: str, data: bytes) -> None:
        """See `Disk.write_atomic`. On a full disk, a counter is overwritten in place.

        Each replacement would lose the block of the old file to the program that fills the disk.
        The stores in the subdirectories rely on the rename, to make a name durable again.
        """
        tiny = len(data) <= SECTOR and "/" not in name
        if tiny and self.usage()[1] < self._size and self.exists(name):
            file = self.open(name)
            try:
                if file.size() == len(data):
                    file.pwrite(data, 0)
                    file.fdatasync()
                    self.sync_dir()
                    return
            finally:
                file.close()
        super().write_atomic(name, data)


class _ReservingFile(RealFile):
    __slots__ = ("_disk",)

    def __init__(self, fd: int, path: str, disk: ReservingDisk) -> None:
        super().__init__(fd, path)
        self._disk = disk

    # The first two are hot paths, so they try the plain write first.
    def append(self, buffers: Sequence[Buffer], *, cached: bool = True) -> int:
        try:
            return RealFile.append(self, buffers, cached=cached)
        except DiskFull:
            size = sum(map(len, buffers))
        return self._disk.with_reserve(size, super().append, buffers, cached=cached)

    def pwrite(self, data: Buffer, offset: int) -> None:
        try:
            RealFile.pwrite(self, data, offset)
        except DiskFull:
            self._disk.with_reserve(len(data), super().pwrite, data, offset)

    def write_again(self, data: Buffer, offset: int) -> None:
        self._disk.with_reserve(0, super().write_again, data, offset)

    def punch(self, offset: int, length: int) -> None:
        self._disk.with_reserve(0, super().punch, offset, length)
