"""Raising the kernel's size of open files that another client has extended.

An invalidation leaves the old size in place. `read` and `stat` then ask for the new one, but
copy_file_range(2), splice(2) and mappings do not, and would end at the old size for ever.
"""

import itertools
import logging

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import get_attr
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.cache.pages.append_ends import AppendEnds
from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.short_reads import ShortReads
from dfs.fuse.cache.pages.stale_sizes import StaleSizes

log = logging.getLogger(__name__)

DELAY = 0.5  # seconds in which the changes of a file are collected
EXTEND_WAIT = 1.0  # seconds to wait for the kernel to accept a larger size


class GrownFiles:
    """The open files whose size in the kernel may be too small."""

    def __init__(
        self,
        fs: FileSystem,
        invalidator: Invalidator,
        sizes: StaleSizes,
        appends: AppendTracker,
        short_reads: ShortReads,
        append_ends: AppendEnds | None = None,
    ) -> None:
        self._fs = fs
        self._invalidator = invalidator
        self._sizes = sizes
        self._appends = appends
        self._short_reads = short_reads
        self._append_ends = append_ends
        # inode -> the number of its latest change, if the kernel lacks that. Numbers are not used
        # again, or a slow `catch_up` could take a later change for the one that it has delivered.
        self._changed: dict[int, int] = {}
        self._numbers = itertools.count()
        self._has_work = trio.Event()
        self._extending: dict[trio.Event, int] = {}  # the end of a notification -> its inode

    def changed(self, ino: int) -> None:
        """Note that another client has changed a cached inode."""
        if self._fs.files.is_open(ino):
            self._changed[ino] = next(self._numbers)
            self._has_work.set()

    def __contains__(self, ino: object) -> bool:
        """Whether the kernel may lack a change of this file."""
        return ino in self._changed

    async def run(self) -> None:
        """Pass on the new sizes until cancelled."""
        while True:
            await self._has_work.wait()
            await trio.sleep(DELAY)
            self._has_work = trio.Event()
            for ino in [*self._changed]:
                await self.catch_up(ino)

    async def catch_up(self, ino: int) -> None:
        """Give the kernel the changes of a file that the view has now."""
        if (change := self._changed.get(ino)) is None:
            return
        try:
            if self._fs.files.is_open(ino):
                await self.deliver(ino, await self._size(ino))
        except FsError as e:  # The file's next use reports it.
            log.debug("size of inode %x: %s", ino, e)
        if self._changed.get(ino) == change:
            del self._changed[ino]

    async def _size(self, ino: int) -> int:
        """The size in the view. An idle descriptor must not make a lease holder commit."""
        attr = await self._fs.session.read_committed(lambda txn: get_attr(txn, ino))
        return self._fs.files.overlay(attr).size

    async def deliver(self, ino: int, size: int) -> None:
        """Raise the kernel's size of a file to one that the view has just had."""
        if not await self.drop_old_pages(ino):
            self.changed(ino)
            return
        await self.extend(ino, min(size, await self._size(ino)))
        if await self._size(ino) < size:  # Another client has truncated it in between.
            self._invalidator.queue_inode(ino)
            self._sizes.changed(ino)

    async def drop_old_pages(self, ino: int) -> bool:
        """Return whether the kernel has no old last page, which would be extended with zeros."""
        invalidator = self._invalidator
        # The queue can be stuck behind a name whose directory is locked by a waiting request.
        return await invalidator.wait_current(ino) or await invalidator.write_back(ino, EXTEND_WAIT)

    async def extend(self, ino: int, size: int) -> None:
        """Raise the kernel's size of a file whose pages are current."""
        if self._append_ends is None or not self._appends.has_cached_appends(ino):
            await self._notify(ino, size)
            return
        # The kernel copies a cached append to its old end before it tells the mount. A larger size
        # in between would show readers those bytes in the place of another client's.
        with trio.move_on_after(EXTEND_WAIT) as wait:
            async with self._append_ends.paused(ino):
                await self._notify(ino, min(size, await self._size(ino)))
        if wait.cancelled_caught:
            self.changed(ino)

    async def _notify(self, ino: int, size: int) -> None:
        if not size:
            return
        await self._short_reads.drop_padding(ino, size)
        self._appends.ends.reported(ino, size)
        done = trio.Event()
        self._extending[done] = ino
        try:
            # The kernel sets the size, then waits for the last page. The READ of that page may get
            # no worker while all workers are waiting here.
            with self._short_reads.raising(ino, size), trio.move_on_after(EXTEND_WAIT):
                await self._invalidator.extend(ino, size)
                # Any earlier, a second `fstat` would skip its notification and overtake this one.
                self._appends.size_raised(ino, size)
        finally:
            del self._extending[done]
            done.set()

    async def truncated(self, ino: int) -> None:
        """Delay the reply to a truncation, which a size from before it must not follow."""
        for done in [done for done, each in self._extending.items() if each == ino]:
            await done.wait()
