"""Chooses where the collector keeps its database: on the node's disk, or in memory if that is full.

The database is scratch data. After each move the collector sees that cycles have run elsewhere, as
after a leader change, and counts again before it deletes anything.
"""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.base.hashing import digest
from dfs.env import Disk
from dfs.errors import DiskFull

FILE = "collect.sqlite"
MEMORY = Path("/dev/shm")  # noqa: S108 - only for a private directory with a random name
MIN_FREE = 16 << 20  # bytes


class DatabasePlace:
    """The location of one node's database."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._memory: TemporaryDirectory[str] | None = None
        self._prefix = f"dfs-gc-{digest(bytes(Path(disk.path()))).hex()[:16]}-"
        for abandoned in MEMORY.glob(f"{self._prefix}*"):  # by a process that was killed
            shutil.rmtree(abandoned, ignore_errors=True)

    def choose(self) -> str:
        """Return the path for the next cycle. Raises `DiskFull`."""
        total, free = self._disk.usage()
        if free < MIN_FREE:
            self.leave_disk()
        elif self._memory is not None and DiskLimits().level(total, free) < DiskLevel.FULL:
            self._memory.cleanup()
            self._memory = None
        return self._disk.path(FILE) if self._memory is None else f"{self._memory.name}/{FILE}"

    def leave_disk(self) -> None:
        """Use memory until the disk is no longer full. Raises `DiskFull`."""
        if self._memory is not None:
            return
        try:
            self._memory = TemporaryDirectory(prefix=self._prefix, dir=MEMORY)
        except OSError as e:
            raise DiskFull(
                f"{self._disk.path()} is full, and garbage collection cannot use {MEMORY} instead"
                f" ({e.strerror}): free space on the disk manually"
            ) from e
