"""Limits the writes that the kernel's writeback cache sends to a mount at once.

The mount process holds each unanswered write in its buffer and twice in the handoff log. Delaying
the replies therefore bounds its memory only if the kernel sends few requests in the meantime.
"""

import logging
import os

from dfs.fuse.protocol import MAX_BACKGROUND, MAX_WRITE
from dfs.system import linux
from dfs.system.vfs.mountinfo import fuse_connection

log = logging.getLogger(__name__)

CONNECTIONS = "/sys/fs/fuse/connections"
MIN_DEPTH = 2
PER_REQUEST = 8 * MAX_WRITE  # bytes of the mount's share for each request


class KernelWriteQueue:
    """The `max_background` setting of one FUSE connection."""

    def __init__(self, device: str) -> None:
        """`device` is the mount's major:minor. Raises `OSError` without the needed privileges."""
        name = f"{fuse_connection(device)}/max_background"
        try:
            self._file = os.open(f"{CONNECTIONS}/{name}", os.O_WRONLY)
        except OSError:  # containers do not mount this file system
            root = linux.mount_detached("fusectl")
            try:
                self._file = os.open(name, os.O_WRONLY, dir_fd=root)
            finally:
                os.close(root)

    def fit(self, share: int) -> None:
        """Allow as many requests as suit a share of so many bytes."""
        depth = min(MAX_BACKGROUND, max(MIN_DEPTH, share // PER_REQUEST))
        try:
            os.write(self._file, b"%d" % depth)
        except OSError as e:
            log.warning("the kernel's write queue cannot be resized: %s", e)

    def close(self) -> None:
        """Leave the setting as it is."""
        os.close(self._file)
