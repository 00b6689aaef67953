"""Having the kernel hand over what it keeps of open files, before a mount ends while they are open.

An unmount does that by itself, but one in use cannot be unmounted.  What programs have written to a
mapping, or to an exclusive mount at all, is in the kernel's pages then, and would be lost.

syncfs(2) has the kernel write all of them, but not wait for the answers of a FUSE file system.
They are given once no request is there and none is being handled.  Newer kernels do not even wait
for who is writing pages of a file already, which a busy machine may take long to go on with.  So
the kernel is told to forget the pages of each open file, for which it has to write them first.
"""

import logging
from collections.abc import Awaitable, Callable

import trio

from dfs.fuse.processes.visitor import run_visitor
from dfs.system.mountinfo import KIND, mounts_at

log = logging.getLogger(__name__)

IDLE_TIMEOUT = 10.0  # seconds until requests are answered; who goes on writing keeps some under way


async def write_back(
    mountpoint: str,
    wait_idle: Callable[[], Awaitable[None]],
    forget: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """Wait until the kernel has handed over what was written before; the mount must be served.

    `wait_idle` returns when all requests so far are answered, `forget` when the kernel has no page
    of an open file any more.
    """
    there = mounts_at(mountpoint)
    if not there or there[-1].kind != KIND:
        return  # detached: there is no way to its files any more
    if why := await run_visitor("sync", "--file-system", "--", mountpoint):
        log.warning("data written to open files may be lost: %s", why)
    with trio.move_on_after(IDLE_TIMEOUT):
        await wait_idle()
        if forget is not None:
            await forget()
            await wait_idle()
        return
    log.warning("programs are still writing: their last writes may be lost")
