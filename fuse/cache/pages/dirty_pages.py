"""Keeping a rename or link behind the writes that the kernel still holds as dirty pages.

Programs publish a file by renaming it, and may close it afterwards. The kernel may still hold
what was written through a mapping or into the writeback cache. A crash would leave the new name
without that data. Like ext4, the mount therefore has the pages written first.

During the request, the kernel holds the locks of the directories and of the inodes that it names.
Writing pages back takes none of them, unlike `fsync` or `close` in a helper process. It needs only
a worker for the WRITE requests, so RENAME and LINK are exempt from the limit of workers.
"""

from collections.abc import Callable, Collection
from math import inf

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.data.writing.earlier_writes import may_be_below
from dfs.client.filesystem import FileSystem
from dfs.client.hard.outage_watch import KERNEL_HOLDS_WRITES
from dfs.errors import FsError
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.upload_waits import move_on_unless_uploading
from dfs.volume.grants.coverage import is_directory
from dfs.volume.view import Txn

# Seconds. A program can dirty the pages of a file below a renamed directory as fast as they are
# written. By then, the kernel's own write-back has passed all pages from before the call.
WRITE_WAIT = 60.0
LAST_WAIT = 20.0  # seconds for the pages of a mount that ends in an outage


class DirtyPages:
    """Collects the kernel's dirty pages of the files that are about to get a new name."""

    def __init__(
        self, fs: FileSystem, invalidator: Invalidator, possibly_dirty: Callable[[], set[int]]
    ) -> None:
        """`possibly_dirty` returns the inodes that can have dirty pages."""
        self._fs = fs
        self._invalidator = invalidator
        self._possibly_dirty = possibly_dirty
        self.refused: dict[int, FsError] = {}  # the files of which the kernel has discarded pages

    async def before_link(self, ino: int) -> None:
        """Collect the pages of a file. Raises the error of a page that could not be written."""
        if self._fs.files.is_open(ino) and ino in self._possibly_dirty():
            await self._collect([ino])
        self._raise_if_refused([ino])

    async def before_rename(self, parent: int, name: bytes) -> None:
        """The same for the file that has this name, or for all files below that directory."""
        if not (self._fs.handles or self.refused) or parent >= HISTORY_INO:
            return

        def affected(txn: Txn) -> Collection[int]:
            entry = self._fs.namespace.find(txn, parent, name)
            return () if entry is None else self._dirty_files(txn, entry[1])

        if files := await self._fs.session.peek(affected):
            await self._collect(files)

    def _dirty_files(self, txn: Txn, moved: int) -> Collection[int]:
        is_open = self._fs.files.is_open(moved)
        if not (is_open or is_directory(txn.view, moved)):
            return self.refused.keys() & {moved}
        files = self._possibly_dirty() | self.refused.keys()
        if is_open:
            return files & {moved}
        return [ino for ino in files if may_be_below(txn.view, ino, moved)]

    async def _collect(self, files: Collection[int]) -> None:
        with move_on_unless_uploading(WRITE_WAIT, self._fs.files.uploads):
            for ino in files:
                await self._invalidator.write_back(ino, inf)
        self._raise_if_refused(files)

    async def collect_without_cluster(self) -> None:
        """Buffer all dirty pages before the mount saves its changes, and report those that stay."""
        self._fs.files.writeback.page_waits.end()
        left = self._possibly_dirty()

        async def collect(ino: int) -> None:
            if await self._invalidator.write_back(ino, LAST_WAIT):
                left.remove(ino)

        async with trio.open_nursery() as nursery:
            for ino in sorted(left):
                nursery.start_soon(collect, ino)
        self._fs.files.errors.report_losses(left, KERNEL_HOLDS_WRITES)

    def _raise_if_refused(self, files: Collection[int]) -> None:
        """Fail once. The kernel reports that to one `close`, which may be a child process's."""
        errors = [self.refused.pop(ino) for ino in files if ino in self.refused]
        if errors:
            raise errors[0]

    def write_failed(self, ino: int, error: FsError) -> None:
        """Note that a WRITE of dirty pages was refused, so that the kernel discards them."""
        self.refused[ino] = error
        if self._fs.session.gave_up:  # No program may be left to get the kernel's error.
            self._fs.files.errors.report_losses([ino], "it was written while the mount ended")

    def forget(self, ino: int) -> None:
        """Forget the refused pages of a file that is rewritten, evicted or synced.

        The kernel sends FSYNC only after an earlier `fsync` has reported them.
        """
        self.refused.pop(ino, None)
