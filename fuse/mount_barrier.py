"""The barrier's device during the life of a mount, and what a mount does without one."""

import contextlib
import logging
import os
import re
from collections.abc import AsyncIterator
from functools import partial

import trio

from dfs.fuse.barrier.device import BarrierDevice
from dfs.fuse.barrier.waiting import SyncBarrier, nothing
from dfs.fuse.processes.visitor import run_visitor
from dfs.fuse.survive.recovery import MountRecovery

log = logging.getLogger(__name__)

_FORGETS_ERRORS = (6, 6)  # Older kernels also record a failed write-back in the file system.


async def open_device(recovery: MountRecovery | None, size_limit: int = 0) -> BarrierDevice | None:
    """Attach the device of a new mount. Return None if this process may not do that."""
    if os.geteuid():
        return None
    try:
        device = BarrierDevice.create(size_limit)
    except OSError as e:
        log.warning(
            "sync and umount cannot wait for this mount, because it has no loop device (%s): run"
            " `modprobe loop`, or let the container use loop devices",
            e,
        )
        return None
    if recovery is not None:
        await recovery.keep_barrier(device.descriptors)
    return device


def inherited_device(recovery: MountRecovery) -> BarrierDevice | None:
    """Return the device of an adopted mount, if that has one."""
    descriptors = recovery.inherited_barrier()
    return BarrierDevice(descriptors) if descriptors else None


@contextlib.asynccontextmanager
async def serving_barrier(
    barrier: SyncBarrier,
    device: BarrierDevice | None,
    recovery: MountRecovery | None,
    mountpoint: str,
) -> AsyncIterator[trio.Nursery]:
    """Serve the device during the block, and then end it, so that no unmount can wait for it.

    The block runs in the nursery that it gets, and must cancel that.
    """
    try:
        async with trio.open_nursery() as nursery:
            release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
            has_old_errors = device is not None and release < _FORGETS_ERRORS
            on_recovery = partial(_take_error, mountpoint) if has_old_errors else nothing
            nursery.start_soon(barrier.run, on_recovery)
            if device is not None:
                nursery.start_soon(device.serve, barrier.wait)
            yield nursery
        # Otherwise the page stays dirty, and its failed write-back makes a syncfs(2) fail.
        if device is not None and not barrier.has_changes():
            await device.disarm()
    finally:
        if device is not None:
            if recovery is not None:
                recovery.drop_barrier()
            device.close()


async def _take_error(mountpoint: str) -> None:
    """Keep the error of a periodic write-back in an outage from failing the next syncfs(2)."""
    await run_visitor("sync", "--file-system", "--", mountpoint)
