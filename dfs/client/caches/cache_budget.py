"""Fits the caches of a server that opens many volumes into the memory limit of its cgroup."""

import contextlib
from collections.abc import Callable, Iterator

import trio

from dfs.base.allowance import UNLIMITED
from dfs.client.filesystem import FileSystem
from dfs.system.cgroup import MemoryCgroup, machine_memory

TICK = 1.0  # seconds
FLOOR = 2 << 20  # bytes that each cache gets in any case, so that it makes progress
# Bytes of memory for one byte of each allowance: tree nodes take one, file data with its fetches
# two, and writes with their encoded chunks and sockets three.
WEIGHT = 6


class OpenVolumeBudget:
    """Divides half of the limit equally.  The other half is for the program and its requests."""

    def __init__(
        self,
        limit: Callable[[], int | None] | None = None,
        most: int = UNLIMITED,
        processes: int = 1,
    ) -> None:
        """`limit` returns the current limit in bytes, by default that of the cgroup.

        The caches get no more than `most` bytes, which a number of `processes` share equally.
        """
        self._most = most
        self._processes = processes
        self._limit = limit or MemoryCgroup().limit
        self._open: list[FileSystem] = []

    @contextlib.contextmanager
    def including(self, fs: FileSystem) -> Iterator[None]:
        """Limit the caches of a file system during the block, and then drop its file data."""
        self._open.append(fs)
        try:
            self._divide()
            yield
        finally:
            self._open.remove(fs)
            fs.files.cache.shrink(0)  # a closed session is a reference cycle, which is freed late

    async def run(self) -> None:
        """Follow the limit and evict tree nodes, until cancelled."""
        while True:
            await trio.sleep(TICK)
            if self._open:
                self._divide()

    def _divide(self) -> None:
        budget = min(self._most, (self._limit() or machine_memory()) // 2) // self._processes
        size = max(FLOOR, budget // len(self._open) // WEIGHT)
        for fs in self._open:
            for pool in (fs.files.dirty, fs.files.cache, fs.session.nodes):
                pool.allowance.limit = size
            fs.files.cache.shrink(size)
            fs.session.shrink_nodes(size)
