"""Waiting for open file description locks (F_OFD_SETLKW), which never fails with EDEADLK.

The table of locks refuses a wait that closes a cycle of owners.  Linux does that for the locks of
processes only: any thread may unlock a description, so a cycle of descriptions is no deadlock.  The
FUSE request does not say which kind a lock is.  So after a refusal the mount reads the caller's
system call from /proc, and for an OFD lock it asks again until the cycle is gone.
"""

import errno
import fcntl
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from dfs.errors import FsError

PAUSE = 0.05  # seconds between attempts
LOOKS = 20  # at a thread that has sent its request and is not asleep yet


async def wait_for_lock(attempt: Callable[[], Awaitable[None]], thread: int) -> None:
    """Run `attempt`, which waits for a lock for `thread`; again after EDEADLK for an OFD lock."""
    while True:
        try:
            await attempt()
        except FsError as e:
            if e.errno != errno.EDEADLK or not await _waits_for_ofd_lock(thread):
                raise
        else:
            return
        await trio.sleep(PAUSE)


async def _waits_for_ofd_lock(thread: int) -> bool:
    """Whether a thread that waits for a range lock called F_OFD_SETLKW; False if that is hidden."""
    for _ in range(LOOKS):
        try:
            call = Path(f"/proc/{thread}/syscall").read_text().split()  # noqa: ASYNC240 - no disk
        except OSError:  # it is in another PID namespace, or this process may not trace it
            return False
        if call != ["running"]:
            return call[2:3] == [hex(fcntl.F_OFD_SETLKW)]  # number, descriptor, command
        await trio.sleep(PAUSE)
    return False
