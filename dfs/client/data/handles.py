"""File and directory handles, and the table that gives them numbers."""

import errno
from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

from dfs.client.data.openfile import OpenFile
from dfs.client.posix.attributes import fs_error
from dfs.volume.items import Inode

if TYPE_CHECKING:
    from dfs.errors import FsError

READAHEAD_MIN, READAHEAD_MAX = 1 << 20, 16 << 20
SLACK = 2 << 20  # bytes by which the kernel's own read-ahead may deliver reads out of order


class FileHandle:
    """One open of a file: its access mode, its locks and its read-ahead state."""

    __slots__ = (
        "file", "locks", "locks_lost", "loss_unreported", "next_read", "prefetched_to", "readable",
        "sequential_reads", "unlock_error", "window", "writable",
    )  # fmt: skip

    def __init__(self, file: OpenFile, *, readable: bool, writable: bool) -> None:
        self.file = file
        self.readable = readable
        self.writable = writable
        self.loss_unreported = False  # see `dfs.client.data.write_errors`
        self.locks: frozenset[tuple[bool, int]] | None = None  # (flock, owner) of those it took
        self.locks_lost = False  # some of them ended with a lost session
        self.unlock_error: FsError | None = None  # writes under these locks were discarded
        self.next_read = 0  # the offset at which a sequential reader continues
        self.sequential_reads = 0
        self.prefetched_to = 0
        self.window = READAHEAD_MIN

    @property
    def ino(self) -> int:
        """The file's inode number."""
        return self.file.ino

    def end_append(self) -> None:
        """Declare a split append complete if it was made through this handle."""
        if self.file.appender is self:
            self.file.end_append()

    def plan_readahead(self, offset: int, length: int) -> tuple[int, int] | None:
        """Record a read, and return the range (start, end) to prefetch, if any."""
        end = offset + length
        if abs(offset - self.next_read) > SLACK:
            self.sequential_reads = 0
            self.next_read = self.prefetched_to = end
            self.window = READAHEAD_MIN
            return None
        self.next_read = max(self.next_read, end)
        self.sequential_reads += 1
        # Refill when half of the window is used up, so that several parts are fetched together.
        if self.prefetched_to - end > self.window // 2:
            return None
        start, stop = max(self.prefetched_to, end), end + self.window
        self.window = min(2 * self.window, READAHEAD_MAX)
        self.prefetched_to = stop
        return (start, stop) if stop > start else None


class DirHandle:
    """One open of a directory, with the position of its reader.

    A cookie identifies a bucket of names with the same hash. `names` are those of the bucket that
    were already returned, so that a listing can resume inside a bucket.
    """

    __slots__ = ("confirmed", "cookie", "ino", "inode", "loss_unreported", "names")

    def __init__(
        self, ino: int, confirmed: set[int] | None = None, inode: Inode | None = None
    ) -> None:
        self.ino = ino
        self.inode = inode  # as of the open; None if an earlier mount process opened it
        self.confirmed = confirmed or set()  # see `dfs.client.lookups`
        self.cookie = 0
        self.names: set[bytes] = set()
        self.loss_unreported = False  # see `dfs.client.data.write_errors`

    def advance(self, name: bytes, cookie: int) -> None:
        """Record that the reader has consumed an entry."""
        if cookie != self.cookie:
            self.cookie = cookie
            self.names = {name}
        else:
            self.names.add(name)

    def taken(self, cookie: int) -> Collection[bytes]:
        """Return the names at `cookie` that the reader has consumed."""
        return self.names if cookie == self.cookie else ()


class HandleLossListener(Protocol):
    """Keeps unreported losses across a restart of the mount process."""

    def handle_lost(self, number: int, handle: FileHandle | DirHandle) -> None:
        """The handle's `loss_unreported` was just set."""


class HandleTable:
    """The open handles by number, which is how the kernel refers to them."""

    def __init__(self) -> None:
        self._handles: dict[int, FileHandle | DirHandle] = {}
        self._next = 1
        self._listener: HandleLossListener | None = None

    def __len__(self) -> int:
        return len(self._handles)

    def add(self, handle: FileHandle | DirHandle) -> int:
        """Store a handle and return its number."""
        number = self._next
        self._next += 1
        self._handles[number] = handle
        return number

    def reserve(self) -> int:
        """Return an unused number for a handle that is stored elsewhere."""
        self._next += 1
        return self._next - 1

    def resume(
        self, inherited: dict[int, FileHandle | DirHandle], after: int, listener: HandleLossListener
    ) -> None:
        """Adopt the handles of an earlier mount process. New handles get numbers above `after`."""
        self._handles.update(inherited)
        self._next = after + 1
        self._listener = listener

    def file(self, number: int) -> FileHandle:
        """Return a file handle. Raises EBADF."""
        handle = self._handles.get(number)
        if type(handle) is not FileHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        return handle

    def directory(self, number: int) -> DirHandle:
        """Return a directory handle. Raises EBADF."""
        handle = self._handles.get(number)
        if type(handle) is not DirHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        return handle

    def pop(self, number: int) -> FileHandle | DirHandle | None:
        """Remove a handle and return it, or None if the number is not open."""
        return self._handles.pop(number, None)

    def mark_loss(self, inos: set[int]) -> None:
        """Set `loss_unreported` on all handles of these inodes."""
        for number, handle in self._handles.items():
            if handle.ino in inos:
                handle.loss_unreported = True
                if self._listener is not None:
                    self._listener.handle_lost(number, handle)

    def opened_directory(self, ino: int) -> Inode | None:
        """Return a directory's inode as its newest handle saw it, or None if it is not open."""
        handles = reversed(self._handles.values())
        return next((h.inode for h in handles if type(h) is DirHandle and h.ino == ino), None)

    def files(self) -> list[FileHandle]:
        """Return all file handles."""
        return [h for h in self._handles.values() if type(h) is FileHandle]
