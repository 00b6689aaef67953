"""Tells whether a GETATTR serves a permission check, and whether a LOOKUP is for a new name.

The request does not say what it serves, but the kernel stack of the waiting caller does. Reading it
needs CAP_SYS_ADMIN, and a caller in the PID namespace of this process or below it.
"""

import os
import re
from functools import cache

from dfs.fuse.callers import read_proc

LOOKS = 20  # at a thread that has sent its request but still runs, and so shows no stack
# Before this release, a read could wait for an `execve` that is itself waiting for the mount.
MIN_KERNEL = (5, 11)
MAX_OPEN = 16  # stack files that stay open, because an open costs more than a read

_stack_files: dict[int, int] = {}  # descriptors by thread, the least recently used first


@cache
def _stacks_are_readable() -> bool:
    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return release >= MIN_KERNEL and bool(read_proc(os.getpid(), "stack"))


def _read_stack(thread: int) -> bytes:
    """Return the current kernel stack of a thread. Raises `OSError`."""
    was_open = thread in _stack_files
    fd = _stack_files.pop(thread) if was_open else os.open(f"/proc/{thread}/stack", os.O_RDONLY)
    try:
        stack = os.pread(fd, 4096, 0)
    except OSError:
        os.close(fd)
        if not was_open:
            raise
        return _read_stack(thread)  # The file's thread has ended, and another may have its ID.
    if len(_stack_files) >= MAX_OPEN:
        os.close(_stack_files.pop(next(iter(_stack_files))))
    _stack_files[thread] = fd
    return stack


def is_permission_check(thread: int) -> bool | None:
    """Whether a thread's GETATTR certainly serves a permission check; None if it is hidden."""
    if not _stacks_are_readable():
        return None
    for _ in range(LOOKS):
        try:
            stack = _read_stack(thread)
        except OSError:
            return None
        if b" fuse_permission+" in stack:
            return True
        if b" fuse_getattr+" in stack:
            break
        os.sched_yield()
    return False


def is_making_name(thread: int) -> bool:
    """Whether a thread's LOOKUP is certainly for the new name of mkdir, mknod, symlink or link.

    The kernel passes an ESTALE from that lookup to the program. It retries these calls only after
    an ESTALE from the walk to the parent, or from the request that makes the name.
    """
    if not _stacks_are_readable():
        return False
    for _ in range(LOOKS):
        try:
            stack = _read_stack(thread)
        except OSError:  # The caller is hidden.
            return False
        if b"filename_create" in stack:
            return b"parentat" not in stack and b"link_path_walk" not in stack
        if b"request_wait_answer" in stack:
            break
        os.sched_yield()
    return False
