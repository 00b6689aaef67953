"""Reserved disk space, which lets deletes and merges work on a full disk.

The file `RESERVE` contains incompressible bytes, because zeros would take no space on a compressing
file system. A reserve that was used is restored when twice its size is free.

A metadata store releases its reserve at once, for a merge. Each data directory has another, which
shrinks by small steps (`reserving.py`), so that a failed merge cannot keep the node from starting.
"""

from functools import cache

from blake3 import blake3

from dfs.env import Disk
from dfs.errors import DiskFull, StoreFailed

PIECE = 1 << 20


@cache
def _noise() -> bytes:
    return blake3(b"dfs reserve").digest(PIECE)


def _piece(number: int) -> bytes:
    """Return a unique piece of the file, which a file system cannot deduplicate."""
    start = number * 977 % PIECE
    return _noise()[start:] + _noise()[:start]


def reserve_name(prefix: str) -> str:
    """Name of the file."""
    return f"{prefix}/RESERVE" if prefix else "RESERVE"


class Reserve:
    """The reserve of one directory."""

    __slots__ = ("_bytes", "_disk", "_held", "_path", "_prefix")

    def __init__(self, disk: Disk, prefix: str, size: int) -> None:
        """Reserve `size` bytes in the directory `prefix`. A size of 0 disables the reserve."""
        self._disk = disk
        self._prefix = prefix
        self._path = reserve_name(prefix)
        self._bytes = size
        self._held = False

    @property
    def missing(self) -> bool:
        """Whether the reserve is configured but not currently on the disk."""
        return self._bytes > 0 and not self._held

    @property
    def held(self) -> bool:
        """Whether there is something to release."""
        return self._held

    async def restore(self) -> None:
        """Recreate a missing reserve if the disk has enough space."""
        if self.missing and self._disk.usage()[1] >= 2 * self._bytes - self._present():
            self._held = await self._disk.run(self._fill)

    def adopt(self) -> None:
        """Hold what an earlier process has reserved, even if the disk is too full to add to it."""
        self._held = self._bytes > 0 and self._present() > 0

    def shrink(self, size: int, keep: int) -> bool:
        """Give `size` bytes back, unless fewer than `keep` would remain. This blocks."""
        if (left := self._present() - size) < keep:
            return False
        self._held = False
        file = self._disk.open(self._path)
        try:
            file.truncate(left)
            file.fdatasync()  # ext4 reuses the blocks only after a commit
        finally:
            file.close()
        return True

    def _present(self) -> int:
        return self._disk.open(self._path).size() if self._disk.exists(self._path) else 0

    def _fill(self) -> bool:
        file = self._disk.open(self._path, create=True)
        before = file.size()
        try:
            if file.pread(64, 0) == bytes(64) and self._disk.usage()[1] >= 2 * self._bytes:
                file.truncate(0)  # of a version that wrote zeros
            while (left := self._bytes - (size := file.size())) > 0:
                file.append([_piece(size // PIECE)[:left]])
            file.fdatasync()
        except DiskFull, StoreFailed:  # some media report a full disk only on sync
            if before:
                file.truncate(min(before, file.size()))
            else:
                self._disk.unlink(self._path)
            return False
        finally:
            file.close()
        self._disk.sync_dir(self._prefix)
        return True

    async def release(self) -> bool:
        """Give the space back; False if there was none."""
        if not self._held:
            return False
        self._held = False
        await self._disk.run(self._remove)
        return True

    def _remove(self) -> None:
        self._disk.unlink(self._path)
        self._disk.sync_dir(self._prefix)
