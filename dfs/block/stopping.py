"""The child process that writes out a stack before its image mount obeys a stop signal.

Its argument is the major:minor of the image mount.
"""

import errno
import os
import sys
from pathlib import Path

from dfs.block.lifetime import release
from dfs.block.stack import BlockStack, is_raw, stack_at, stack_over
from dfs.system import linux


def stop(stack: BlockStack) -> None:
    """Make the cached writes durable, and detach the target. Raises `OSError`.

    If there are bind mounts, all mounts stay, so that no program writes to a directory under one.
    """
    targets = [target for target in stack.targets() if stack_at(target.point) == stack]
    if targets and not is_raw(targets[0]):
        root = os.open(targets[0].point, os.O_RDONLY)
        try:
            linux.syncfs(root)
        finally:
            os.close(root)
    with stack.opened() as device:
        os.fsync(device)
    if len(targets) == 1:
        linux.detach_mount(Path(targets[0].point))
    release(stack)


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
