"""Tells the kernel's permission checks from calls of `stat`, which both arrive as GETATTR.

The request does not say which it is, but the kernel stack of the waiting caller does. Reading it
needs CAP_SYS_ADMIN, and a caller in the PID namespace of this process or below it.
"""

import os
import re
from functools import cache

from dfs.fuse.callers import read_proc

LOOKS = 20  # at a thread that has sent its request but still runs, and so shows no stack
# Before this release, a read could wait for an `execve` that is itself waiting for the mount.
MIN_KERNEL = (5, 11)


@cache
def _stacks_are_readable() -> bool:
    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return release >= MIN_KERNEL and bool(read_proc(os.getpid(), "stack"))


def is_permission_check(thread: int) -> bool | None:
    """Whether a thread's GETATTR certainly serves a permission check; None if it is hidden."""
    if not _stacks_are_readable():
        return None
    for _ in range(LOOKS):
        try:
            fd = os.open(f"/proc/{thread}/stack", os.O_RDONLY)
            try:
                stack = os.read(fd, 4096)
            finally:
                os.close(fd)
        except OSError:
            return None
        if b" fuse_permission+" in stack:
            return True
        if b" fuse_getattr+" in stack:
            break
        os.sched_yield()
    return False
