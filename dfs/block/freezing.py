"""Freezes the file system of a block volume, so that its image is complete and clean.

The kernel does not thaw a file system when the process that froze it dies. `dfs.fuse.image.duties`
lists who thaws in that case.
"""

import contextlib
import errno
import fcntl
import logging
import os
from collections.abc import Iterator

from dfs.block.stack import BlockStack
from dfs.block.upper import opened_upper
from dfs.system import linux
from dfs.system.vfs import loop

log = logging.getLogger(__name__)

_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878  # <linux/fs.h>


@contextlib.contextmanager
def frozen(stack: BlockStack) -> Iterator[None]:
    """Write all cached data to the image, and hold back new writes. Raises `OSError`.

    A raw device or a detached file system is only synced. A file system that another program has
    frozen stays frozen.
    """
    with stack.opened() as device, opened_upper(stack) as upper, contextlib.ExitStack() as undo:
        if upper is None:
            loop.write_out(device)
        else:
            linux.syncfs(upper.directory)  # Programs continue while most of the data is written.
            if _change(upper.directory, _FIFREEZE, unchanged=errno.EBUSY):
                undo.callback(_change, upper.directory, _FITHAW, unchanged=errno.EINVAL)
            os.fsync(device)
        yield


def thaw(stack: BlockStack) -> None:
    """Thaw the file system if it is frozen. A failure is logged, because the stack may be dead.

    A frozen file system keeps its loop device even after an unmount.
    """
    try:
        with opened_upper(stack) as upper:
            if upper is not None and _change(upper.directory, _FITHAW, unchanged=errno.EINVAL):
                log.warning("the file system on %s was left frozen, and is thawed", stack.loop.path)
    except OSError as e:
        log.info("the file system on %s was not thawed: %s", stack.loop.path, e)


def _change(directory: int, request: int, *, unchanged: int) -> bool:
    """Freeze or thaw. Returns False for the errno which says that this was the state already."""
    try:
        fcntl.ioctl(directory, request)
    except OSError as e:
        if e.errno != unchanged:
            raise
        return False
    return True
