"""A cluster of one machine with a small disk, in which idle time can be skipped.

Sizes are about a thousandth of the real ones. Metadata, chunks and the files of other programs
share the disk. The product's `Collector` schedules the GC cycles while time is not skipped.
"""

import contextlib
from collections.abc import AsyncIterator
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.base.disk_limits import DiskWatch
from dfs.client.chunks.client import ChunkClient
from dfs.client.opening import open_volume
from dfs.client.volume import Volume
from dfs.cluster.map import CHUNK, METADATA
from dfs.metadata import node as metadata_node
from dfs.metadata.collector import Collector
from dfs.metadata.gc import cycle
from dfs.metadata.gc.job import run_cycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.system import kubelet
from dfs.testing.clusters.chunk_cluster import SimClock, inline
from dfs.testing.clusters.whole_cluster import WholeCluster, whole_map
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.limits import shrunk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.wire.reports.gc_status import GcCycleResult

KIB = 1 << 10
MIB = 1 << 20
CAPACITY = 128 * MIB
FOREIGN = 70 * MIB  # of other programs
ASSUMED_QUOTA = MIB
LATENCY = 0.001  # seconds; messages that arrive together cost less CPU time
CYCLE_TIMEOUT = 300.0  # seconds
LIMITS = {
    "base.disk_limits:DiskLimits.floor": 256 * KIB,
    "chunkserver.store.segments:ChunkStoreOptions.least_dead": 64 * KIB,
    "client.capacity:MIN_FREE_BYTES": 256 * KIB,
    "cluster.retention_clock:STEP": 1 << 60,  # Skipped time is no fault of the clocks.
    "metadata.journal.host:JournalHost.segment_bytes": 128 * KIB,
    "metadata.store.options:LsmOptions.memtable_bytes": 256 * KIB,
    "volume.history_budget:ASSUMED_QUOTA": ASSUMED_QUOTA,
}


class SkippingClock(SimClock):
    """A virtual clock whose wall clock can move ahead."""

    skipped = 0  # ns

    def time_ns(self) -> int:
        return super().time_ns() + self.skipped


class SmallNode:
    """The machine, its collector and its clock. `small_node` creates it."""

    def __init__(self, world: WholeCluster) -> None:
        self.clock = world.clock = SkippingClock()
        self.cluster = world.connect("user")
        self._counts = RefCounts(":memory:")
        self.between_cycles = trio.Lock()  # No GC cycle runs while another task holds it.
        self._cycle_ended = trio.Event()
        self._world = world
        self._collector_client = world.connect("collector")
        self._collecting = trio.CancelScope()
        (self._machine,) = world.machines
        for disk in self._machine.disks.values():
            disk.quick = True
            disk.sync_delay = 0
        self._own_usages = [partial(SimDisk.usage, x) for x in self._machine.disks.values()]

    @property
    def collector(self) -> Collector:
        collector: Collector = self._machine.services[METADATA].collector
        return collector

    @property
    def chunk_disk(self) -> DiskWatch:
        watch: DiskWatch = self._machine.services[CHUNK].store.disk_watch
        return watch

    def usage(self) -> tuple[int, int]:
        """The total and the free bytes of the disk."""
        used = sum(total - free for total, free in (usage() for usage in self._own_usages))
        return CAPACITY, max(0, CAPACITY - FOREIGN - used)

    def open(self, volume: str, **options: Any) -> contextlib.AbstractAsyncContextManager[Volume]:
        chunks: Any = partial(ChunkClient, offload=inline, machine=b"")
        return open_volume(self.cluster, volume, chunks=chunks, **options)

    async def skip(self, duration: int) -> None:
        """Let `duration` ns pass in which nothing is written, and run the last GC cycle of them."""
        with trio.fail_after(CYCLE_TIMEOUT):
            while self.collector.report.get("pressing"):  # The collector is not idle yet.
                await self._cycle_ended.wait()
        async with self.between_cycles:
            self.clock.skipped += duration
        self.collector.wake()
        with trio.fail_after(CYCLE_TIMEOUT):
            await self._cycle_ended.wait()

    async def replace_collector(self) -> None:
        """Cut the power, and start without the collector's database, as another node would."""
        async with self.between_cycles:
            self._collecting.cancel()
            self._machine.crash()
        self._counts.close()
        self._counts = RefCounts(":memory:")
        await self._machine.start()
        self._world.nursery.start_soon(self.run_collector)

    async def run_collector(self) -> None:
        async with trio.open_nursery() as nursery:
            self._collecting = nursery.cancel_scope
            nursery.start_soon(self.collector.run)
            nursery.start_soon(self.collector.watch_disks)

    async def collect(self, urgent: bool, dry: bool) -> GcCycleResult:
        async with self.between_cycles:
            report = await run_cycle(self._collector_client, self._counts, urgent=urgent, dry=dry)
        self._cycle_ended.set()
        self._cycle_ended = trio.Event()
        return report.as_dict()

    def close(self) -> None:
        self._counts.close()


async def _no_grants(*_: object) -> set[bytes]:
    """Save each GC cycle its costliest step, a scan that finds no users here."""
    return set()


@contextlib.asynccontextmanager
async def small_node(random: Random, *, has_kubelet: bool = True) -> AsyncIterator[SmallNode]:
    """Start a machine that runs until the block ends. `has_kubelet` lets kubelet watch its disk."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(shrunk(LIMITS))
        network = SimNetwork(random, SimClock(), delay=(LATENCY, LATENCY))
        async with network, trio.open_nursery() as nursery:
            world = WholeCluster(random, network, nursery, 1, whole_map(1, n=1, w=1))
            node = SmallNode(world)
            stack.callback(node.close)
            wrappers: list[Wrapper] = [
                (SimDisk, "usage", lambda *_: node.usage()),
                (metadata_node, "in_process", lambda *_: node.collect),
                (cycle, "writable", _no_grants),
                (kubelet, "watches_disk", lambda *_: has_kubelet),
            ]
            stack.enter_context(wrapped(wrappers))
            await world.start()
            nursery.start_soon(node.run_collector)
            yield node
            nursery.cancel_scope.cancel()
