"""Limits the inode table before Linux 6.18, which cannot be asked to evict particular inodes.

A remount evicts all unused names and inodes of a file system, as memory pressure would. Open files
and working directories stay, but closed files lose their cached pages. Only root may remount.
"""

import logging
import sys

import trio

from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.processes.visitor import run_visitor

log = logging.getLogger(__name__)

INTERVAL = 5.0  # seconds between checks
MIB_PER_MILLION = 270  # what the table takes for inodes that are not evicted
_COMMAND = (sys.executable, "-P", "-m", "dfs.fuse.processes.remount")


async def evict_by_remounting(
    inodes: InodeTable, invalidator: Invalidator, mountpoint: str, device: str
) -> None:
    """Remount whenever the table is over its budget and cannot be pruned, until cancelled."""
    offered = 0  # what `inodes.freed` would be if the last attempt had evicted everything
    while True:
        await trio.sleep(INTERVAL)
        remaining = offered - inodes.freed  # Another attempt would not free these bytes either.
        limit = max(inodes.budget, remaining + inodes.budget // 2)
        if invalidator.can_prune or inodes.used <= limit:
            continue
        offered = inodes.freed + inodes.used
        try:
            problem = await run_visitor(*_COMMAND, mountpoint, device)
        except OSError as e:
            problem = str(e)
        if problem:
            log.warning(
                "cannot evict unused inodes (%s), so this mount uses about %d MiB for each million"
                " files that the kernel caches: mount as root, or use Linux 6.18 or newer",
                problem,
                MIB_PER_MILLION,
            )
