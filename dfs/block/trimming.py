"""Discards the free blocks of a file system, for the deletions whose discards a crash has lost."""

import contextlib
import fcntl
import os
from struct import Struct

from dfs.block.stack import BlockStack
from dfs.block.upper import opened_upper
from dfs.system import linux

STEP = 1 << 30  # bytes of the device; an unmount takes effect between two steps
_FITRIM = 0xC0185879  # <linux/fs.h>
_RANGE = Struct("=QQQ")  # the start, the length, and the smallest extent to discard


def trim(stack: BlockStack) -> None:
    """Trim the file system, if it is mounted for writing. Raises `OSError`."""
    with contextlib.ExitStack() as held:
        with opened_upper(stack) as upper:
            if upper is None or not stack.targets():
                return
            # A descriptor of the target itself would make `umount` fail.
            mount = linux.clone_mount(upper.directory)
        held.callback(os.close, mount)
        directory = os.open(".", os.O_RDONLY, dir_fd=mount)
        held.callback(os.close, directory)
        usage = os.statvfs(directory)
        starts = range(0, usage.f_blocks * usage.f_frsize, STEP)
        for start in starts:
            if not stack.targets():
                return
            # That size omits the file system's own blocks, so the last step has no limit.
            length = 1 << 62 if start == starts[-1] else STEP
            fcntl.ioctl(directory, _FITRIM, _RANGE.pack(start, length, 0))
