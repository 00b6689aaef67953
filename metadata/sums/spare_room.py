"""How much of a volume can be rewritten without making its history expire early.

Restore points keep the chunks that a rewrite replaces. They expire early beyond the volume's budget
and near a disk's first threshold (`dfs.metadata.gc.early_expiry`), so defragmentation stays well
below both. Nothing depends on it, so it gets no room while either is unknown.
"""

import logging

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.cluster.map import ClusterMap
from dfs.env import Env
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.methods import gc_rpc, node_rpc

log = logging.getLogger(__name__)

HISTORY_SHARE = 0.5  # of the budget
DISK_SHARE = 0.75  # of each chunk disk
TIMEOUT = 2.0  # seconds for a request


async def spare_room(env: Env, current: ClusterMap, volume: bytes) -> int:
    """Return the bytes that defragmentation may write now."""
    in_history: list[float] = []
    on_disks: list[float] = []

    async def ask_collector(address: str) -> None:
        request = gc_rpc.GcHistoryRequest(volume)
        try:
            reply, _ = await calls.call(env.rpc, address, gc_rpc.HISTORY, request, timeout=TIMEOUT)
        except DfsError as e:
            log.debug("%s did not report the history of volume %s: %s", address, volume.hex(), e)
            return
        for usage in reply.usages:
            allowed = HISTORY_SHARE * (usage.budget or usage.auto_budget)
            in_history.append(allowed - usage.chunk_bytes - usage.metadata_bytes)

    async def ask_chunkserver(address: str) -> None:
        try:
            reply, _ = await calls.call(env.rpc, address, node_rpc.SPACE, (), timeout=TIMEOUT)
        except DfsError as e:
            log.debug("%s did not report its free space: %s", address, e)
            return
        space = reply.space
        if space.get("disk_level") != DiskLevel.OK.label:  # Its thresholds may be lower.
            on_disks.append(0)
        on_disks.append(space.get("disk_free", 0) - (1 - DISK_SHARE) * space.get("disk_total", 0))

    async with trio.open_nursery() as nursery:
        for node in current.nodes:
            if node.metadata_addr:
                nursery.start_soon(ask_collector, node.metadata_addr)
            if node.chunk_addr:
                nursery.start_soon(ask_chunkserver, node.chunk_addr)
    if not in_history or not on_disks:
        return 0
    return max(0, int(min(in_history + on_disks)))
