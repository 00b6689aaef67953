"""Collecting the kernel's dirty pages while files of the mount are still open.

An unmount writes dirty pages back, but a mount that is in use cannot be unmounted. Data that
programs wrote to a mapping, or into the writeback cache, would then be lost with the mount.

syncfs(2) starts the write-back, but does not wait for the replies of a FUSE file system, so this
module waits until the transport is idle. Newer kernels do not even wait for a write-back that is
already running, which can be slow on a busy machine. The pages of each open file are therefore also
invalidated, which forces the kernel to write them first.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.fuse.processes.visitor import run_visitor
from dfs.system.vfs.mountinfo import KIND, mounts_at

log = logging.getLogger(__name__)

IDLE_TIMEOUT = 10.0  # seconds; a program that keeps writing prevents idleness


async def write_back(
    mountpoint: str,
    wait_idle: Callable[[], Awaitable[None]],
    drop_pages: Callable[[], Awaitable[None]] | None = None,
    *,
    has_pages: bool = True,
) -> bool:
    """Wait until the kernel has sent all earlier writes; the mount must still be serving.

    `wait_idle` returns when all requests so far are answered. `drop_pages` returns when the kernel
    has dropped the pages of all open files. Returns False after `IDLE_TIMEOUT`.

    Only a mount that `has_pages`, which may be dirty, gets a syncfs(2). That call also passes the
    sync barrier, which takes long in an outage.
    """
    there = mounts_at(mountpoint)
    attached = there and there[-1].kind == KIND  # otherwise no path leads to the mount
    if (
        has_pages
        and attached
        and (why := await run_visitor("sync", "--file-system", "--", mountpoint))
    ):
        log.warning("data written to open files may not be stored yet: %s", why)
    with trio.move_on_after(IDLE_TIMEOUT):
        await wait_idle()
        if drop_pages is not None:
            await drop_pages()
            await wait_idle()
        return True
    log.warning("programs or the kernel are still writing: their last writes may be lost")
    return False
