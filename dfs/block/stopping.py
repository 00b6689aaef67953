"""The child process that writes out a stack before its image mount obeys a stop signal.

Its argument is the major:minor of the image mount.
"""

import errno
import fcntl
import sys
from pathlib import Path

from dfs.block.freezing import thaw
from dfs.block.lifetime import release
from dfs.block.stack import BlockStack, stack_at, stack_over
from dfs.block.upper import opened_upper
from dfs.system import linux
from dfs.system.vfs import loop

# FS_IOC_SHUTDOWN, with the flag that makes the kernel freeze the file system first.
_SHUTDOWN, _AFTER_FREEZE = 0x8004587D, bytes(4)


def stop(stack: BlockStack) -> None:
    """Make the cached writes durable, and detach the target. Raises `OSError`.

    If there are bind mounts, all mounts stay, so that no program writes to a directory under one.
    """
    thaw(stack)
    with opened_upper(stack) as upper:
        if upper is not None:
            linux.syncfs(upper.directory)
    targets = stack.targets()
    is_only_mount = len(targets) == 1 and stack_at(targets[0].point) == stack
    with stack.opened() as device:
        is_busy = is_only_mount and not _try_unmount(Path(targets[0].point))
        # The remaining programs would go on writing into a cache that nothing stores any more.
        with opened_upper(stack) as upper:
            if upper is not None:
                fcntl.ioctl(upper.directory, _SHUTDOWN, _AFTER_FREEZE)
        loop.write_out(device)
        if is_busy and stack_at(targets[0].point) == stack:
            linux.detach_mount(Path(targets[0].point))
    release(stack)


def _try_unmount(point: Path) -> bool:
    try:
        linux.unmount(point)
    except OSError as e:
        if e.errno not in (errno.EBUSY, errno.EINVAL):  # Another process may have been faster.
            raise
        return False
    return True


def main(image_device: str) -> str | None:
    """Stop the stack of an image mount, and return the error if that fails."""
    try:
        if stack := stack_over(image_device):
            stop(stack)
    except OSError as e:
        if e.errno != errno.ENXIO:  # The stack has ended meanwhile.
            return str(e)
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
