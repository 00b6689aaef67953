"""Fast, small substitutes for the clocks, disks and stores of `scenario_sweep`."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar, cast

from dfs.base.hashing import PARTITIONS, partition_of
from dfs.chunkserver.index import SUMMARY, ChunkEntry, ChunkIndex
from dfs.testing.gc.fast_loop import Loop
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.sync.model_nodes import Op, Rows

T = TypeVar("T")
EPOCH = 1_800_000_000 * 10**9  # ns of wall time when a run begins


class WrongClock:
    """A machine's clock, whose wall time is off by `offset` seconds."""

    def __init__(self, loop: Loop, offset: float) -> None:
        self._loop = loop
        self._offset = offset

    def monotonic(self) -> float:
        return self._loop.now

    def elapsed_ns(self) -> int:
        return int(self._loop.now * 1e9) + 1

    def time_ns(self) -> int:
        return EPOCH + int((self._loop.now + self._offset) * 1e9)


class QuickDisk(SimDisk):
    """A simulated disk that takes no time."""

    async def run(self, fn: Callable[..., T], *args: Any) -> T:
        return fn(*args)

    async def sync(self, fdatasync: Callable[[], None], *, turn: bool = True) -> None:
        del turn
        fdatasync()


class _Parts(defaultdict[int, dict[bytes, ChunkEntry]]):
    """The partitions of an index, most of which are empty."""

    def __init__(self) -> None:
        super().__init__(dict)


class SmallIndex(ChunkIndex):
    """A chunk index that is cheap to create while it has few chunks."""

    def __init__(self) -> None:
        self._parts = cast("Any", _Parts())
        self._summaries = {0: bytearray(SUMMARY.size * PARTITIONS)}
        self._count = self._bytes = 0

    def after(self, chunk_id: bytes, limit: int, last: int = 0) -> list[tuple[bytes, ChunkEntry]]:
        del last
        found = [i for i in self if i > chunk_id][:limit]
        return [(i, self._parts[partition_of(i)][i]) for i in found]

    def __iter__(self) -> Iterator[bytes]:
        parts = cast("Any", self._parts)
        return iter(sorted([i for part in parts.values() for i in part]))


class BlobRows(Rows):
    """The part of a metadata node's store that `BlobService` uses."""

    def scan(
        self, prefix: bytes, after: bytes = b"", limit: int = 1000, *, skip_lost: bool = False
    ) -> list[tuple[bytes, bytes]]:
        del skip_lost
        return super().scan(prefix, after, limit)

    async def batch(self, ops: Sequence[Op], *, sync: bool = True, essential: bool = False) -> None:
        del sync, essential
        self.apply(ops)

    async def sync(self) -> None:
        """Do nothing: the rows are in memory."""
