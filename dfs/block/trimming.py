"""Discards the free blocks of a file system, for the deletions whose discards a crash has lost.

An unmount must either store all files or fail. A trim therefore uses a descriptor of the target. A
private copy of the mount would let `umount` succeed while the file system is still dirty.
"""

import fcntl
import os
import time
from struct import Struct

from dfs.block.stack import BlockStack
from dfs.block.upper import LOCK_POLL, opened_upper

STEP = 1 << 30  # bytes of the device
TURN = 0.2  # seconds after which the target is closed, so that an unmount can take place
PAUSE = 5 * LOCK_POLL
_FITRIM = 0xC0185879  # <linux/fs.h>
_RANGE = Struct("=QQQ")  # the start, the length, and the smallest extent to discard


def trim(stack: BlockStack) -> None:
    """Trim the file system, if it is mounted for writing. Raises `OSError`."""
    start: int | None = 0
    while start is not None:
        with opened_upper(stack) as upper:
            if upper is None or not stack.targets():
                return
            start = _trim_for_a_turn(upper.directory, start)
        time.sleep(PAUSE)


def _trim_for_a_turn(directory: int, start: int) -> int | None:
    """Return the offset at which to continue, or None at the end."""
    end_of_turn = time.monotonic() + TURN
    usage = os.statvfs(directory)
    while start + STEP < usage.f_blocks * usage.f_frsize:
        fcntl.ioctl(directory, _FITRIM, _RANGE.pack(start, STEP, 0))
        start += STEP
        if time.monotonic() > end_of_turn:
            return start
    # That size omits the file system's own blocks, so the last step has no limit.
    fcntl.ioctl(directory, _FITRIM, _RANGE.pack(start, 1 << 62, 0))
    return None
