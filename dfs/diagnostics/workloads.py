"""The workloads of `dfs bench`. Every change is committed before it counts as done."""

import math
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

import trio

from dfs.client.registry import CHUNK_SIZE
from dfs.client.volume import Volume
from dfs.errors import Corrupt, leaves

SMALL = 4096  # bytes in a small file, and in a synced append
_STRIDE = SMALL + 3  # odd, so that the offsets of blocks repeat only after `CHUNK_SIZE` blocks


@dataclass(frozen=True, slots=True)
class BenchSize:
    """How much work a benchmark does."""

    bytes: int  # of the large file
    files: int  # small files; also the number of directories and of synced appends
    jobs: int  # concurrent operations on small files and directories


@dataclass(frozen=True, slots=True)
class Measurement:
    """The amount of work that a workload has done, and the seconds that its operations took."""

    amount: int
    unit: str  # plural
    latencies: Sequence[float] = ()

    def percentiles(self) -> dict[str, float] | None:
        """The nearest-rank percentiles of the latencies, if there are any."""
        if not (ordered := sorted(self.latencies)):
            return None
        ranks = {"p50": 50, "p90": 90, "p99": 99, "max": 100}
        return {name: ordered[math.ceil(len(ordered) * p / 100) - 1] for name, p in ranks.items()}


class BenchWorkloads:
    """The workloads of one run, and the data that they write and expect."""

    def __init__(self, size: BenchSize, progress: Callable[[int, int], None]) -> None:
        """`progress` receives the finished and the total steps of the running workload."""
        self._size = size
        self._progress = progress
        self._noise = os.urandom(2 * CHUNK_SIZE)
        self._blocks = math.ceil(size.bytes / CHUNK_SIZE)

    def by_name(self) -> dict[str, Callable[[Volume], Awaitable[Measurement]]]:
        """The workloads, in the order in which they must run."""
        return {
            "large-write": self._large_write,
            "large-read": self._large_read,
            "small-write": self._small_write,
            "small-read": self._small_read,
            "metadata": self._metadata,
            "fsync": self._fsync,
        }

    def _block(self, number: int, length: int = SMALL) -> memoryview:
        """A window of the noise: it is cheap, and defeats compression and deduplication."""
        start = number * _STRIDE % CHUNK_SIZE
        return memoryview(self._noise)[start : start + length]

    def _large_block(self, number: int) -> memoryview:
        return self._block(number, min(CHUNK_SIZE, self._size.bytes - number * CHUNK_SIZE))

    async def _large_write(self, volume: Volume) -> Measurement:
        async with volume.open("large", "wb") as file:
            await self._repeat(lambda i: file.write(self._large_block(i)), self._blocks)
        return Measurement(self._size.bytes, "bytes")

    async def _large_read(self, volume: Volume) -> Measurement:
        async def read(i: int) -> None:
            _verify(
                await file.read(CHUNK_SIZE), self._large_block(i), f"block {i} of the large file"
            )

        async with volume.open("large") as file:
            await self._repeat(read, self._blocks)
        return Measurement(self._size.bytes, "bytes")

    async def _small_write(self, volume: Volume) -> Measurement:
        times = await self._for_each_file(lambda i: volume.write_bytes(f"f{i}", self._block(i)))
        return Measurement(len(times), "files", times)

    async def _small_read(self, volume: Volume) -> Measurement:
        async def read(i: int) -> None:
            _verify(await volume.read_bytes(f"f{i}"), self._block(i), f"small file {i}")

        times = await self._for_each_file(read)
        return Measurement(len(times), "files", times)

    async def _metadata(self, volume: Volume) -> Measurement:
        times = await self._for_each_file(lambda i: volume.mkdir(f"d{i}"))
        times += await self._for_each_file(lambda i: volume.rename(f"d{i}", f"e{i}"))
        times += await self._for_each_file(lambda i: volume.remove(f"e{i}"))
        return Measurement(len(times), "operations", times)

    async def _fsync(self, volume: Volume) -> Measurement:
        async def append(i: int) -> None:
            await file.write(self._block(i))
            await file.sync()

        async with volume.open("log", "wb") as file:
            times = await self._repeat(append, self._size.files)
        return Measurement(len(times), "syncs", times)

    async def _for_each_file(self, step: Callable[[int], Awaitable[object]]) -> list[float]:
        return await self._repeat(step, self._size.files, self._size.jobs)

    async def _repeat(
        self, step: Callable[[int], Awaitable[object]], total: int, jobs: int = 1
    ) -> list[float]:
        """Run `step` for each number below `total`, and return the seconds that each call took."""
        numbers = iter(range(total))
        times: list[float] = []

        async def job() -> None:
            for number in numbers:
                began = trio.current_time()
                await step(number)
                times.append(trio.current_time() - began)
                self._progress(len(times), total)
                await trio.lowlevel.checkpoint()  # steps that never wait would block Ctrl-C

        try:
            async with trio.open_nursery() as nursery:
                for _ in range(jobs):
                    nursery.start_soon(job)
        except ExceptionGroup as group:
            # `open_volume` can name the unresponsive nodes only for an error outside a group.
            first = next(iter(leaves(group)))
            raise first from first.__cause__
        return times


def _verify(data: bytes, expected: memoryview, what: str) -> None:
    # `==` would compare a memoryview byte by byte, which is slower than the read.
    if len(data) != len(expected) or not data.startswith(expected):
        raise Corrupt(
            f"{what} differs from what the benchmark wrote: test this machine's memory, and report"
            " the error with the file from `dfs doctor --bundle FILE`"
        )
