"""The barrier that a program passes when it gets a lock: the kernel's caches catch up there.

When a lock is granted, the session's view has everything that was committed before.  The kernel may
still have older names, pages and sizes, of the locked file and of any other that the lock protects.

- Names and pages: the barrier waits for the invalidations that are queued.
- Sizes: an invalidation leaves the old size in place, and appends, mappings, `sendfile`, `splice`
  and `copy_file_range` use it without asking (`dfs.fuse.cache.stale_sizes`).  So for each open file that
  another client has changed, the barrier raises the kernel's size with a notification.  No
  notification lowers it, so the `StatProber` also calls `stat` on the file, which makes the kernel
  fetch the attributes.  That works only where a path or a descriptor in /proc leads to the file.

On a mount that is alone nothing is queued and no size is old, and the barrier costs nothing.
"""

import errno

import trio

from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.stale_sizes import StaleSizes
from dfs.fuse.processes.prober import StatProber

TIMEOUT = 30.0  # seconds that the kernel may take to catch up
LONGEST_PATH = 4096  # bytes


class LockBarrier:
    """The barrier of one mount; call from the loop."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        sizes: StaleSizes,
        inodes: InodeTable,
        prober: StatProber,
    ) -> None:
        """`sizes` and `inodes` describe what the kernel of this mount has."""
        self._fs = fs
        self._invalidator = invalidator
        self._sizes = sizes
        self._inodes = inodes
        self._prober = prober
        self._busy = trio.Lock()

    def is_clear(self, ino: int) -> bool:
        """Whether a lock of this inode has nothing to wait for."""
        return not (self._sizes.behind or self._busy.locked()) and self._invalidator.is_drained(ino)

    async def cross(self, ino: int, pid: int) -> None:
        """Wait until the kernel has caught up, for a lock of the process `pid`; or raise EIO."""
        with trio.move_on_after(TIMEOUT):
            async with self._busy:  # an earlier lock may be working on sizes that this one needs
                behind, self._sizes.behind = self._sizes.behind, set()
                try:
                    await self._invalidator.drain(ino)
                    for changed in filter(self._fs.files.is_open, behind):
                        await self._resize(changed, pid)
                except BaseException:
                    self._sizes.behind |= behind
                    raise
            return
        raise FsError(f"the kernel did not drop its caches within {TIMEOUT:g} s", errno.EIO)

    async def _resize(self, ino: int, pid: int) -> None:
        """Give the kernel the size of an open file."""
        if size := await self._size(ino):
            await self._invalidator.extend(ino, size)
            if await self._size(ino) < size:  # truncated meanwhile, so the kernel's is too large
                self._sizes.changed(ino)
        await self._prober.stat(ino, self._path(ino), pid)

    async def _size(self, ino: int) -> int:
        """The size of a file; 0 if it is gone, which its next use reports."""
        try:
            return (await self._fs.getattr(ino)).size
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            return 0

    def _path(self, ino: int) -> bytes:
        """The path inside the mount by which the kernel knows an inode; empty if there is none."""
        path = b""
        while ino != self._inodes.root:
            place = self._inodes.name_of(ino)
            # Renames by other clients can leave a cycle in the table, which the length ends.
            if place is None or not place[1] or len(path) > LONGEST_PATH:
                return b""
            ino, name = place
            path = b"/" + name + path
        return path
