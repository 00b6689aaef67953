"""The descriptors of segment files. A disk has more segments than a process may keep open.

Every access to a file happens inside `with segment:`. Only the event loop enters and leaves such
blocks (or recovery, which runs alone), and only it closes files. A disk thread reopens a file when
it first needs it. The newest segment is never closed, and only that one has unsynced records.
"""

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Self

from dfs.base.hashing import crc32
from dfs.chunkserver.store import records
from dfs.env import Disk, DiskFile
from dfs.errors import Busy, NotFound, StoreFailed

log = logging.getLogger(__name__)

SEGMENTS = "segments"
MAX_OPEN = 256  # segments, unless more are in use; one that was written has two descriptors

FaultHandler = Callable[[str], None]  # runs in the event loop


def segment_name(number: int) -> str:
    """Name of a segment file."""
    return f"{SEGMENTS}/{number:08d}.seg"


class RecentSegments:
    """The segments of one store whose files may be open."""

    def __init__(self, disk: Disk | None = None) -> None:
        """COMPAT(0.3): without a disk from which to reopen them, all files stay open."""
        self.disk = disk
        self.segments: dict[int, OpenSegment] = {}  # most recently used last
        self.newest = 0
        self.faults: dict[int, str] = {}  # segment -> why its file could not be reopened
        self.on_fault: FaultHandler = lambda _: None  # During recovery, the start fails.

    def add(self, number: int, file: DiskFile, nonce: bytes, size: int) -> OpenSegment:
        """Own the file of the newest segment. The records of all others must be synced."""
        self.newest = number
        with OpenSegment(number, file, nonce, size, self) as segment:
            return segment

    def trim(self) -> None:
        """Close the least recently used files that exceed the limit."""
        while len(self.segments) > MAX_OPEN and self.disk is not None:
            idle = (s for s in self.segments.values() if not s.readers and s.number != self.newest)
            if (oldest := next(idle, None)) is None:
                return
            del self.segments[oldest.number]
            oldest.release_file()

    def reopen(self, number: int) -> DiskFile:
        """Open the file of a sealed segment; blocking.

        Raises `Busy`. A file that cannot be opened may be intact, so its chunks must not be
        quarantined as those of a failed read are. They must not count as stored either, so
        `on_fault` fails the store when the access ends.
        """
        try:
            try:
                file = self._open(number)
            except StoreFailed:  # A file system that has turned read-only still serves reads.
                file = self._open(number, read_only=True)
        except (NotFound, StoreFailed) as e:
            self.faults[number] = text = f"{e}; check the disk"
            raise Busy(text) from e
        return file

    def check_faults(self) -> None:
        """Raise `StoreFailed` if a start could not open one of the faulty segments; blocking."""
        for number in self.faults.copy():
            with suppress(NotFound):  # A start queues the chunks of a lost segment for repair.
                self._open(number).close()

    def _open(self, number: int, *, read_only: bool = False) -> DiskFile:
        if self.disk is None:
            raise NotFound(f"segment {number} is closed and belongs to no store")
        name = segment_name(number)  # COMPAT(0.3): a program's own `Disk` has no `read_only`.
        return self.disk.open(name, read_only=True) if read_only else self.disk.open(name)


class OpenSegment:
    """A segment of an open store. As a context manager, it keeps its file from being closed."""

    __slots__ = (
        "_allocated", "_file", "_opening", "_recent", "covered", "doomed", "log", "nonce", "number",
        "readers", "seed", "size",
    )  # fmt: skip

    def __init__(
        self,
        number: int,
        file: DiskFile,
        nonce: bytes,
        size: int,
        recent: RecentSegments | None = None,
    ) -> None:
        """Use `RecentSegments.add`."""
        self._recent = recent or RecentSegments()
        self._file: DiskFile | None = file
        self._opening = threading.Lock()
        self._allocated = 0  # bytes, when the file was last closed
        self.number = number
        self.nonce = nonce
        self.seed = crc32(nonce)
        self.size = size
        self.covered = records.SEGMENT_HEADER  # a hint on disk covers everything below
        self.log = bytearray()  # hint entries of all its records; empty once sealed
        self.readers = 0
        self.doomed = False  # unlinked; the last reader closes the file

    def __enter__(self) -> Self:
        """Keep the file open, even if the segment is unlinked meanwhile."""
        self.readers += 1
        recent = self._recent.segments
        recent[self.number] = recent.pop(self.number, self)
        return self

    def __exit__(self, *_: object) -> None:
        """Report a failure to open the file, and close the files that are no longer wanted."""
        self.readers -= 1
        if self.number in self._recent.faults:
            self._recent.on_fault(self._recent.faults[self.number])
        if self.doomed and not self.readers:
            del self._recent.segments[self.number]
            self.close()
        self._recent.trim()

    @property
    def is_open(self) -> bool:
        """Whether `open_file` returns at once."""
        return self._file is not None

    def open_file(self) -> DiskFile:
        """Return the open file. Except for the newest segment, this may block or raise `Busy`."""
        if self._file is None:
            with self._opening:
                self._file = self._file or self._recent.reopen(self.number)
        return self._file

    @property
    def file(self) -> DiskFile:
        """COMPAT(0.3): the result of `open_file`."""
        return self.open_file()

    @file.setter
    def file(self, file: DiskFile) -> None:
        self._file = file

    def allocated(self) -> int:
        """Bytes that the file takes on the disk. A closed file does not change."""
        return self._allocated if self._file is None else self._file.allocated()

    def release_file(self) -> None:
        """Close the file until it is needed again."""
        try:
            self._allocated = self.allocated()
        except (OSError, StoreFailed) as e:  # The request in progress concerns another segment.
            log.warning("cannot measure segment %d: %s", self.number, e)
        self.close()
        self._file = None

    def close(self) -> None:
        """Close the file if it is open."""
        if self._file is not None:
            self._file.close()
