"""Connects the caches and buffers of a mount to its share of the machine's memory budget."""

import contextlib
import gc
import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.volume import Volume
from dfs.errors import ConfigError
from dfs.fuse.cache.coherence import KernelCache
from dfs.fuse.memory.share import PEAK_TICKS, MemoryPool, MemoryShare
from dfs.fuse.memory.write_queue import KernelWriteQueue
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.fuse.survive.recovery import MountRecovery
from dfs.fuse.transport import FuseTransport
from dfs.mounts.memory_ledger import VARIABLE, MemoryLedger
from dfs.system.memory.allocator import make_heap_trimmable, trim_heap

log = logging.getLogger(__name__)

TICK = 1.0  # seconds
IDLE_TICKS = 25  # without a request, after which a mount wants no memory
WRITE_WEIGHT = 5  # the buffer, its encoded chunks, the sockets, and twice for the handoff log
READ_WEIGHT = 2  # the cache, and the fetches that are under way
_NO_WORK = ("statfs", "getattr", "forget", "batch_forget")  # health probes and evictions cause them


def prepare_for_budget() -> None:
    """Set up the allocator of a mount service's mount, before its first thread starts."""
    if os.environ.get(VARIABLE):
        make_heap_trimmable()


def memory_governor(
    volume: Volume, recovery: MountRecovery | None
) -> Callable[[FuseTransport, KernelCache], Awaitable[None]] | None:
    """Return the task that limits a mount's memory, or None outside a mount service."""
    path = os.environ.get(VARIABLE)
    return partial(_govern, Path(path), volume, recovery.log) if path and recovery else None


async def _govern(
    path: Path, volume: Volume, handoff: HandoffLog, transport: FuseTransport, cache: KernelCache
) -> None:
    """Keep a mount within its share of the ledger at `path`, until cancelled."""
    with contextlib.ExitStack() as stack:
        try:
            ledger = stack.enter_context(contextlib.closing(MemoryLedger(path)))
        except ConfigError as e:  # programs may have files open, so the mount must continue
            log.warning("this mount is outside the memory budget: %s", e)
            return
        queue = _write_queue(handoff) if volume.fs.kernel_times else None
        if queue is not None:
            stack.callback(queue.close)
        share = MemoryShare(ledger, queue.fit if queue else lambda _: None)
        _add_pools(share, volume, handoff, cache)
        requests = quiet = 0
        while True:
            before = requests
            requests = sum(n for kind, n in transport.requests().items() if kind not in _NO_WORK)
            quiet = quiet + 1 if requests == before else 0
            idle = quiet >= IDLE_TICKS
            share.tick(idle=idle)
            # A resting session notices a failover later, which could cost open files their locks.
            volume.fs.session.set_resting(idle and not volume.fs.files.table.files)
            if requests and quiet == IDLE_TICKS + PEAK_TICKS:
                gc.collect()  # it also empties the free lists, which pin the interpreter's arenas
                trim_heap()
            await trio.sleep(TICK)


def _write_queue(handoff: HandoffLog) -> KernelWriteQueue | None:
    try:
        return KernelWriteQueue((handoff.first(RecordKind.MOUNT_DEVICE) or b"").decode())
    except OSError as e:
        log.warning("the kernel's write queue is outside the memory budget: fusectl: %s", e)
        return None


def _add_pools(share: MemoryShare, volume: Volume, handoff: HandoffLog, cache: KernelCache) -> None:
    fs = volume.fs
    inodes = cache.inodes
    dirty = fs.files.dirty
    data = fs.files.cache
    nodes = fs.session.nodes

    def written() -> int:  # Both count the same buffers, until those are overwritten.
        return max(dirty.size, volume.chunks.unsynced_bytes) + fs.session.retained_bytes

    def shrink_writes(limit: int) -> None:
        handoff.shrink(limit)
        volume.chunks.shrink(limit)

    writes = share.add(MemoryPool(WRITE_WEIGHT, written, shrink_writes))
    dirty.allowance = volume.chunks.allowance = handoff.allowance = writes
    data.allowance = share.add(MemoryPool(READ_WEIGHT, lambda: data.used, data.shrink))
    nodes.allowance = share.add(MemoryPool(1, lambda: nodes.used, fs.session.shrink_nodes))
    share.add(MemoryPool(1, lambda: inodes.used, inodes.shrink))
    if isinstance(fs, BrowsingFileSystem):
        share.add(MemoryPool(1, fs.restore_points.cached_bytes, fs.restore_points.shrink))
