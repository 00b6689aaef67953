"""Finds the reads that move access times, although the kernel serves most of them from its cache.

| What a program does | What counts as its read |
|---|---|
| It opens an existing file for reading, without O_NOATIME. | The OPEN |
| It reads a file that it has had open for a while. | A READ, or the GETATTR before a cached read |
| It reads through a mapping, or the kernel asks for nothing. | Having the file open for an hour |
"""

import os
from collections.abc import Callable

import trio

from dfs.client.filesystem import FileSystem

RECHECK = 5.0  # seconds for which a handle's further reads are not examined
LONG_OPEN = 3600.0  # seconds


class OpenReaders:
    """The file handles through which programs can read."""

    def __init__(self, fs: FileSystem, expire_attributes: Callable[[int], None]) -> None:
        self.unchecked: set[int] = set()  # the handles whose next READ must call `note_read`
        self.unshown: set[int] = set()  # the handles whose next FLUSH must call `show`
        self._dirty = fs.files.dirty.files
        self._atimes = fs.atimes
        self._expire_attributes = expire_attributes
        self._inodes: dict[int, int] = {}  # by handle
        self._handles: dict[int, set[int]] = {}  # by inode
        self._opened = trio.lowlevel.ParkingLot()

    def opened(self, handle: int, ino: int, flags: int) -> None:
        """Register a handle with the flags of its open(2)."""
        if flags & os.O_ACCMODE == os.O_WRONLY or flags & os.O_NOATIME:
            return
        self._inodes[handle] = ino
        self._handles.setdefault(ino, set()).add(handle)
        self.unchecked.add(handle)
        if self._opened:
            self._opened.unpark_all()

    def released(self, handle: int) -> None:
        """Unregister a handle."""
        if (ino := self._inodes.pop(handle, None)) is None:
            return
        self.unchecked.discard(handle)
        self.unshown.discard(handle)
        others = self._handles[ino]
        others.discard(handle)
        if not others:
            del self._handles[ino]

    def note_read(self, handle: int) -> None:
        """Record a read through one of the `unchecked` handles."""
        self.unchecked.discard(handle)
        ino = self._inodes[handle]
        if self._atimes.record_read(ino, is_dirty=ino in self._dirty):
            self.unshown.add(handle)

    def note_cached_read(self, ino: int) -> None:
        """Record a GETATTR that has come through some handle of the inode."""
        for handle in self.unchecked.intersection(self._handles.get(ino, ())):
            self.note_read(handle)

    def show(self, handle: int) -> None:
        """Make the kernel ask for the new access time of one of the `unshown` handles.

        The kernel does that itself only after a READ. This waits for the FLUSH where possible,
        because it would otherwise add a GETATTR to the first read of every file.
        """
        self.unshown.discard(handle)
        self._expire_attributes(self._inodes[handle])

    def times_set(self, ino: int) -> None:
        """Note that a program sets the times of an inode, so that the next read may be due."""
        self.unchecked.update(self._handles.get(ino, ()))

    async def run(self) -> None:
        """Examine the reads of open files again and again, until cancelled."""
        old: set[int] = set()
        sweep_at = trio.current_time() + LONG_OPEN
        while True:
            if not self._inodes:
                await self._opened.park()
            await trio.sleep(RECHECK)
            if trio.current_time() >= sweep_at:
                sweep_at = trio.current_time() + LONG_OPEN
                for handle in old.intersection(self._inodes):
                    self.note_read(handle)
                    if handle in self.unshown:
                        self.show(handle)
                old = set(self._inodes)
            self.unchecked.update(self._inodes)
