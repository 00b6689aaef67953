"""The cache barrier after a lock, which brings the kernel's caches up to date.

When a lock is granted, the session's view has all earlier commits. The kernel may still have older
names, pages and sizes, of the locked file and of any other file that the lock protects.

- For names and pages, the barrier waits until the queued invalidations are delivered.
- An invalidation leaves the old size in place (see `dfs.fuse.cache.pages.stale_sizes`). For each
  open file that another client has changed, the barrier raises the kernel's size with a
  notification. No notification lowers a size, so `StatProber` also calls `stat` on the file. That
  works only if a path, or a descriptor in /proc, leads to the file.

The path fails after another mount has renamed or removed the file, and after `--survive` has
replaced the process. /proc fails for a program outside the mount's PID namespace. If both fail, the
kernel keeps the larger size until the next `fstat` or `read`. Until then, the offset after an
append is too large and `RWF_APPEND` leaves a hole.

Without other writers, nothing is queued and no size is stale, so the barrier costs nothing.
"""

import errno
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import trio

from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable, Name
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.stale_sizes import StaleSizes
from dfs.fuse.processes.prober import StatProber
from dfs.rpc.flow.slow_requests import slow_requests_of

TIMEOUT = 30.0  # seconds that the kernel may take to catch up
LONGEST_PATH = 4096  # bytes


class LockBarrier:
    """The cache barrier of one mount; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        sizes: StaleSizes,
        inodes: InodeTable,
        prober: StatProber,
        raising: Callable[[int, int], AbstractContextManager[None]] = lambda *_: nullcontext(),
    ) -> None:
        """`sizes` and `inodes` describe what the kernel of this mount has.

        `raising` is `ShortReads.raising`.
        """
        self._fs = fs
        self._invalidator = invalidator
        self._sizes = sizes
        self._inodes = inodes
        self._prober = prober
        self._raising = raising
        self._busy = trio.Lock()

    def is_clear(self, ino: int) -> bool:
        """Return whether a lock on this inode can skip `cross`."""
        return not (self._sizes.behind or self._busy.locked()) and self._invalidator.is_drained(ino)

    async def cross(self, ino: int, pid: int) -> None:
        """Wait until the kernel is up to date for a lock of process `pid`; raise EIO on timeout."""
        # The kernel cannot drop a page while a slow link carries its data.
        with slow_requests_of(self._fs.session.cluster.rpc).move_on_after(TIMEOUT):
            async with self._busy:  # an earlier lock may be working on sizes that this one needs
                behind = self._sizes.behind
                self._sizes.behind = set()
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
        size = await self._size(ino)
        if not self._invalidator.is_drained(ino):
            # The file may have grown again, and its old last page would continue with zeros.
            await self._invalidator.drain(ino)
            size = min(size, await self._size(ino))
        if size:
            with self._raising(ino, size):
                await self._invalidator.extend(ino, size)
            if await self._size(ino) < size:  # truncated meanwhile, so the kernel's is too large
                self._sizes.changed(ino)
        await self._prober.stat(ino, self.path(ino), pid)

    async def _size(self, ino: int) -> int:
        """The size of a file; 0 if it is gone, which its next use reports."""
        try:
            return (await self._fs.getattr(ino)).size
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
            return 0

    def name_of(self, ino: int) -> Name | None:
        """The directory and the name by which the kernel knows an inode, if it has a name."""
        return _kernel_name(self._inodes, ino)

    def path(self, ino: int) -> bytes:
        """See `kernel_path`."""
        return kernel_path(self._inodes, ino)


def _kernel_name(inodes: InodeTable, ino: int) -> Name | None:
    place = inodes.name_of(ino)
    return place if place is not None and place[1] else None


def kernel_path(inodes: InodeTable, ino: int) -> bytes:
    """The path inside the mount by which the kernel knows an inode; empty if there is none."""
    path = b""
    while ino != inodes.root:
        place = _kernel_name(inodes, ino)
        # Renames by other clients can leave a cycle in the table, which the length ends.
        if place is None or len(path) > LONGEST_PATH:
            return b""
        ino, name = place
        path = b"/" + name + path
    return path
