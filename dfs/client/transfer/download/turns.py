"""Shares the link and the local disk among the files of one download.

A file that finds the disk full is tried again alone if it fits, so one that is too large does not
make the others fail.
"""

import contextlib
import resource
from collections.abc import AsyncIterator

import trio

from dfs.client.transfer.download.partial_files import make_durable
from dfs.client.transfer.download.sync_batches import DESCRIPTORS_PER_FILE, MAX_FILES, SyncBatches
from dfs.client.transfer.workers import LOCAL_WORKERS

OTHER_DESCRIPTORS = 100  # that the process keeps for connections and running transfers


def download_workers() -> int:
    """Return how many files may be incomplete at once. Most of them only wait for a batch."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    waiting = (limit - OTHER_DESCRIPTORS) // DESCRIPTORS_PER_FILE
    return LOCAL_WORKERS + max(0, min(MAX_FILES, waiting))


class DownloadTurns:
    """Lets `LOCAL_WORKERS` files transfer data at once, or one file have the disk to itself."""

    def __init__(self) -> None:
        self._batches = SyncBatches()
        self._entry = trio.Lock()
        self._transfers = trio.Semaphore(LOCAL_WORKERS)
        self._transferring: set[trio.lowlevel.Task] = set()
        self._unfinished = 0  # files, including those that wait for a batch
        self._finished = trio.lowlevel.ParkingLot()

    @contextlib.asynccontextmanager
    async def shared(self) -> AsyncIterator[None]:
        """Surround the work on a file."""
        async with self._entry:
            await self._transfers.acquire()
        self._transferring.add(trio.lowlevel.current_task())
        self._unfinished += 1
        try:
            yield
        finally:
            self._end_transfer()
            self._unfinished -= 1
            self._finished.unpark_all()

    @contextlib.asynccontextmanager
    async def alone(self) -> AsyncIterator[None]:
        """Like `shared`, while no other file is incomplete."""
        async with self._entry:
            while self._unfinished:
                await self._finished.park()
            yield

    async def make_durable(self, descriptor: int) -> None:
        """Sync a complete file. The next one may begin while a small one waits."""
        if self._batches.takes(descriptor) and self._end_transfer():
            await self._batches.make_durable(descriptor)
        else:
            await make_durable(descriptor)

    def _end_transfer(self) -> bool:
        """Return whether the running task had a shared turn."""
        task = trio.lowlevel.current_task()
        if task not in self._transferring:
            return False
        self._transferring.remove(task)
        self._transfers.release()
        return True
