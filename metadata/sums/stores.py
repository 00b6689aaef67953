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
from dfs.metadata.sums.window_use import WindowTotals
from dfs.rpc.blobs import BlobClient
from dfs.system.vfs import pathcheck
from dfs.volume.dead_space import DataSpace
from dfs.wire.methods.sums_rpc import WASTEFUL, WastefulReply

JOB = "dfs.metadata.sums.stores:advance_in_worker"
PLAN_JOB = "dfs.metadata.sums.stores:plan_in_worker"
AGED_JOB = "dfs.metadata.sums.stores:aged_in_worker"
SUFFIX = ".sums3"  # the number is the format; a table is only a cache, so it is never converted
OLD_SUFFIX = ".sums[12]"  # COMPAT(0.5): a pattern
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

    async def window_totals(self, volume: bytes) -> WindowTotals:
        """See `WindowUse.totals`."""
        ...

    async def cleaning_plan(self, volume: bytes) -> WastefulReply:
        """See `SumsTable.cleaning_plan`. The volume must have a table."""
        ...

    async def aged(self, volume: bytes, limit: int) -> Sequence[tuple[int, int]]:
        """See `WindowUse.aged`."""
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
        """See `SumsStore.volumes`. The tables of earlier formats are deleted."""
        name = "[0-9a-f]" * 32
        old = [*pathcheck.matching(self._directory, name + OLD_SUFFIX)]
        for path in old:
            remove_table(str(path))
        tables = [*pathcheck.matching(self._directory, name + SUFFIX), *old]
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

    async def window_totals(self, volume: bytes) -> WindowTotals:
        """See `SumsStore.window_totals`."""
        return await trio.to_thread.run_sync(_totals, self._path(volume), limiter=self._thread)

    async def cleaning_plan(self, volume: bytes) -> WastefulReply:
        """See `SumsStore.cleaning_plan`. It sorts many rows, so it avoids the thread of reads."""
        return WASTEFUL.reply.decode(await self._processes.run(PLAN_JOB, self._path(volume)))

    async def aged(self, volume: bytes, limit: int) -> Sequence[tuple[int, int]]:
        """See `SumsStore.aged`."""
        return list(await self._processes.run(AGED_JOB, self._path(volume), limit))

    async def remove(self, volume: bytes) -> None:
        """See `SumsStore.remove`."""
        await trio.to_thread.run_sync(remove_table, self._path(volume), limiter=self._thread)


def _read(path: str, inos: Sequence[int]) -> SumsReading:
    if not pathcheck.exists(Path(path)):
        return None, ()
    with opened_table(path) as table:
        return table.read(inos)


def _space(path: str) -> DataSpace:
    if not pathcheck.exists(Path(path)):
        return DataSpace()
    with opened_table(path) as table:
        return table.space()


def _totals(path: str) -> WindowTotals:
    if not pathcheck.exists(Path(path)):
        return WindowTotals()
    with opened_table(path) as table:
        return table.windows().totals()


def plan_in_worker(path: str) -> WastefulReply:
    """The job of `SumsOnDisk.cleaning_plan`."""
    with opened_table(path) as table:
        return table.cleaning_plan()


def aged_in_worker(path: str, limit: int) -> list[tuple[int, int]]:
    """The job of `SumsOnDisk.aged`."""
    with opened_table(path) as table:
        return table.windows().aged(limit)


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

    async def window_totals(self, volume: bytes) -> WindowTotals:
        """See `SumsStore.window_totals`."""
        return self._tables[volume].windows().totals() if volume in self._tables else WindowTotals()

    async def cleaning_plan(self, volume: bytes) -> WastefulReply:
        """See `SumsStore.cleaning_plan`."""
        return self._tables[volume].cleaning_plan()

    async def aged(self, volume: bytes, limit: int) -> Sequence[tuple[int, int]]:
        """See `SumsStore.aged`."""
        return self._tables[volume].windows().aged(limit) if volume in self._tables else []

    async def remove(self, volume: bytes) -> None:
        """See `SumsStore.remove`."""
        if table := self._tables.pop(volume, None):
            table.close()
