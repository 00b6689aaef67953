"""Where a node keeps its tables of sums, and which process updates them."""

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from dfs.cluster.map import ClusterMap
from dfs.env import Processes
from dfs.metadata.leader.checkpoints.checkpoint import worker_blobs
from dfs.metadata.sums.summary import Sums
from dfs.metadata.sums.table import SummedTree, SumsTable, opened_table, remove_table
from dfs.rpc.blobs import BlobClient
from dfs.volume.dead_space import DataSpace

JOB = "dfs.metadata.sums.stores:advance_in_worker"
WASTEFUL_JOB = "dfs.metadata.sums.stores:wasteful_in_worker"
SUFFIX = ".sums2"  # the number is the format; a table is only a cache, so it is never converted
OLD_SUFFIX = ".sums1"  # COMPAT(0.4)
TURN = 2.0  # seconds of reading one volume's tree, after which other volumes get their turn
TIMEOUT = 30.0  # seconds for a request for tree nodes

SumsReading = tuple[SummedTree | None, tuple[Sums, ...]]


class SumsStore(Protocol):
    """The tables of one node. The methods raise `DfsError`."""

    def volumes(self) -> list[bytes]:
        """The volumes that have a table."""
        ...

    async def advance(self, volume: bytes, to: SummedTree) -> bool:
        """Run `SumsTable.advance` for one turn."""
        ...

    async def read(self, volume: bytes, inos: Sequence[int]) -> SumsReading:
        """See `SumsTable.read`."""
        ...

    async def space(self, volume: bytes) -> DataSpace:
        """See `SumsTable.space`."""
        ...

    async def wasteful(self, volume: bytes) -> list[bytes]:
        """See `SumsTable.wasteful`."""
        ...

    async def remove(self, volume: bytes) -> None:
        """Delete a volume's table."""
        ...


class SumsOnDisk:
    """One file for each volume. A worker process updates it, and a thread reads it."""

    def __init__(
        self, directory: Path, processes: Processes, get_map: Callable[[], ClusterMap]
    ) -> None:
        self._directory = directory
        self._processes = processes
        self._get_map = get_map
        self._thread = trio.CapacityLimiter(1)  # SQLite refuses to open a file while it is created

    def _path(self, volume: bytes) -> str:
        return str(self._directory / f"{volume.hex()}{SUFFIX}")

    def volumes(self) -> list[bytes]:
        """See `SumsStore.volumes`. The tables of the previous format are deleted."""
        name = "[0-9a-f]" * 32
        old = [*self._directory.glob(name + OLD_SUFFIX)]
        for path in old:
            remove_table(str(path))
        tables = [*self._directory.glob(name + SUFFIX), *old]
        return [*{bytes.fromhex(path.stem) for path in tables}]

    async def advance(self, volume: bytes, to: SummedTree) -> bool:
        """See `SumsStore.advance`."""
        path = self._path(volume)
        if await trio.to_thread.run_sync(_confirm, path, to, limiter=self._thread):
            return True
        return bool(await self._processes.run(JOB, self._get_map().encode(), path, *to))

    async def read(self, volume: bytes, inos: Sequence[int]) -> SumsReading:
        """See `SumsStore.read`."""
        return await trio.to_thread.run_sync(_read, self._path(volume), inos, limiter=self._thread)

    async def space(self, volume: bytes) -> DataSpace:
        """See `SumsStore.space`."""
        return await trio.to_thread.run_sync(_space, self._path(volume), limiter=self._thread)

    async def wasteful(self, volume: bytes) -> list[bytes]:
        """See `SumsStore.wasteful`. It sorts many rows, so it does not use the thread of reads."""
        return list(await self._processes.run(WASTEFUL_JOB, self._path(volume)))

    async def remove(self, volume: bytes) -> None:
        """See `SumsStore.remove`."""
        await trio.to_thread.run_sync(remove_table, self._path(volume), limiter=self._thread)


def _read(path: str, inos: Sequence[int]) -> SumsReading:
    if not Path(path).exists():
        return None, ()
    with opened_table(path) as table:
        return table.read(inos)


def _space(path: str) -> DataSpace:
    if not Path(path).exists():
        return DataSpace()
    with opened_table(path) as table:
        return table.space()


def wasteful_in_worker(path: str) -> list[bytes]:
    """The job of `SumsOnDisk.wasteful`."""
    with opened_table(path) as table:
        return table.wasteful()


def _confirm(path: str, tree: SummedTree) -> bool:
    """An unchanged volume needs no worker process."""
    with opened_table(path) as table:
        return table.confirm(tree)


async def advance_in_worker(map_bytes: bytes, path: str, root: bytes, seq: int, when: int) -> bool:
    """The job of `SumsOnDisk.advance`."""
    async with worker_blobs(map_bytes, "directory sums") as blobs:
        fetch = partial(blobs.get_many, timeout=TIMEOUT)
        until = time.monotonic() + TURN
        with opened_table(path) as table:
            to = SummedTree(root, seq, when)
            return await table.advance(to, fetch, lambda: time.monotonic() < until)


class SumsInMemory:
    """The tables of a simulated node, which has neither files nor processes."""

    def __init__(self, blobs: BlobClient) -> None:
        self._fetch = partial(blobs.get_many, timeout=TIMEOUT)
        self._tables: dict[bytes, SumsTable] = {}

    def volumes(self) -> list[bytes]:
        """See `SumsStore.volumes`."""
        return [*self._tables]

    async def advance(self, volume: bytes, to: SummedTree) -> bool:
        """See `SumsStore.advance`. Each turn is as short as possible."""
        if volume not in self._tables:
            self._tables[volume] = SumsTable(":memory:")
        return await self._tables[volume].advance(to, self._fetch, lambda: False)

    async def read(self, volume: bytes, inos: Sequence[int]) -> SumsReading:
        """See `SumsStore.read`."""
        return self._tables[volume].read(inos) if volume in self._tables else (None, ())

    async def space(self, volume: bytes) -> DataSpace:
        """See `SumsStore.space`."""
        return self._tables[volume].space() if volume in self._tables else DataSpace()

    async def wasteful(self, volume: bytes) -> list[bytes]:
        """See `SumsStore.wasteful`."""
        return self._tables[volume].wasteful() if volume in self._tables else []

    async def remove(self, volume: bytes) -> None:
        """See `SumsStore.remove`."""
        if table := self._tables.pop(volume, None):
            table.close()
