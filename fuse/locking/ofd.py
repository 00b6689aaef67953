"""Waiting for open file description locks (F_OFD_SETLKW), which must never fail with EDEADLK.

The lock table rejects a wait that closes a cycle of owners. Linux does that only for process locks:
any thread can unlock a description, so a cycle of descriptions is not a deadlock. A FUSE request
does not say which kind of lock it is for. After a rejection, the mount therefore reads the caller's
system call from /proc, and retries an OFD lock until the cycle is gone.
"""

import errno
import fcntl
from collections.abc import Awaitable, Callable

import trio

from dfs.errors import FsError
from dfs.fuse.system_calls import blocked_call_of

RETRY_DELAY = 0.05  # seconds between attempts


async def wait_for_lock(attempt: Callable[[], Awaitable[None]], thread: int) -> None:
    """Run `attempt` for `thread`, and repeat it after EDEADLK if it is for an OFD lock."""
    while True:
        try:
            await attempt()
        except FsError as e:
            if e.errno != errno.EDEADLK or not await _waits_for_ofd_lock(thread):
                raise
        else:
            return
        await trio.sleep(RETRY_DELAY)


async def _waits_for_ofd_lock(thread: int) -> bool:
    """Whether a thread that waits for a range lock called F_OFD_SETLKW; False if that is hidden."""
    call = await blocked_call_of(thread)
    return call is not None and call.arguments[1] == fcntl.F_OFD_SETLKW  # descriptor, command
