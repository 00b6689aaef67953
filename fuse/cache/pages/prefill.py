"""Prefilling of the kernel's page cache when a small file is opened, which saves the READ request.

FUSE_NOTIFY_STORE copies the content and marks the pages valid. That saves a fifth of the cost of a
small file's first read. The notification is safe in the OPEN handler for two reasons:

- The new handle is the file's only one (`FileSystem.read_whole_nowait`), so no read, write or
  mapping is in progress. No page is locked, which would deadlock, and none is newer than the stored
  content. Mounts with the writeback cache do not prefill.
- The open has refreshed the view, and older changes have been invalidated. Later changes invalidate
  these pages like any others.

A file is prefilled only once, until the kernel forgets the inode or another client changes it. If
only the pages are evicted, the kernel reads them in the ordinary way.
"""

import errno
import logging
from collections.abc import Callable

from dfs.client.filesystem import FileSystem

log = logging.getLogger(__name__)

LIMIT = 16 << 10  # bytes; the largest file whose content can be inline in the tree
Store = Callable[..., None]  # (inode, offset, bytes)
MAX_FILES = 100_000  # the set of prefilled files is cleared at this size


class PagePrefill:
    """The set of files that have been prefilled; use it only from the event loop."""

    def __init__(self, fs: FileSystem, store: Store | None) -> None:
        """Prefill with the transport's `store`; None disables it."""
        self._fs = fs
        self._store = store
        self._known: set[int] = set()

    def opened(self, ino: int, handle: int, pins: int) -> None:
        """Prefill a file that was opened for reading; the caller must reply without awaiting.

        `pins` is the number of pins on the file, which do not count as other handles.
        """
        store = self._store
        if store is None or ino in self._known:
            return
        data = self._fs.read_whole_nowait(handle, LIMIT, pins)
        if data is None:
            return
        if len(self._known) >= MAX_FILES:
            self._known.clear()
        self._known.add(ino)
        try:
            store(ino, 0, data)
        except OSError as e:
            if e.errno == errno.ENOSYS:
                self._store = None
            elif e.errno != errno.ENOENT:  # the kernel has just forgotten the inode
                log.debug("inode %x cannot be pushed: %s", ino, e)

    def forget(self, ino: int) -> None:
        """Note that the kernel has forgotten an inode, or is about to drop its pages."""
        self._known.discard(ino)

    def forget_all(self) -> None:
        """Note that the kernel is about to drop all pages."""
        self._known.clear()
