"""Fast, small substitutes for the clocks, disks and stores of `scenario_sweep`."""

from collections.abc import Callable, Sequence
from typing import Any

from dfs.testing.gc.fast_loop import Loop
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.sync.model_nodes import Op, Rows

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

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts) -> T:
        return fn(*args)

    async def sync(self, fdatasync: Callable[[], None], *, turn: bool = True) -> None:
        del turn
        fdatasync()


class BlobRows(Rows):
    """The part of a metadata node's store that `BlobService` uses."""

    def scan(
        self,
        prefix: bytes,
        after: bytes = b"",
        limit: int = 1000,
        *,
        skip_lost: bool = False,
        **bounds: Any,
    ) -> list[tuple[bytes, bytes]]:
        del skip_lost
        return super().scan(prefix, after, limit, **bounds)

    async def batch(self, ops: Sequence[Op], *, sync: bool = True, essential: bool = False) -> None:
        del sync, essential
        self.apply(ops)

    async def sync(self) -> None:
        """Do nothing: the rows are in memory."""
