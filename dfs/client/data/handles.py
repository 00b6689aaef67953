"""File and directory handles, and the table that gives them numbers."""

import errno
from collections.abc import Collection
from typing import Protocol

from dfs.client.data.openfile import OpenFile
from dfs.client.data.readahead import ReadPattern
from dfs.client.posix.attributes import fs_error


class OpenHandle:
    """What the handles of files and of directories have in common."""

    __slots__ = ("last_closed_loss", "last_loss", "last_synced_loss", "revoked")

    def __init__(self) -> None:
        self.last_loss = 0  # the last that it has reported; see `writing/write_errors.py`
        self.last_synced_loss = 0  # the last that its `fsync` has reported
        self.last_closed_loss = 0  # the last that the close of one of its descriptors has reported
        self.revoked = ""  # why all calls fail; see `dfs.client.reintegration.crash`

    def require_valid(self) -> None:
        """Raise EIO if the handle is revoked."""
        if self.revoked:
            raise fs_error(errno.EIO, self.revoked)


class FileHandle(OpenHandle):
    """One open of a file: its access mode, its locks and its read-ahead state."""

    __slots__ = ("file", "locked_since", "locks", "pattern", "readable", "writable")

    def __init__(self, file: OpenFile, *, readable: bool, writable: bool) -> None:
        super().__init__()
        self.file = file
        self.readable = readable
        self.writable = writable
        self.locks: frozenset[tuple[bool, int]] | None = None  # (flock, owner) of those it took
        self.locked_since = 0  # when it last asked for a lock while it had none, like `mtime`
        self.pattern: ReadPattern | None = None  # from the first read on

    @property
    def ino(self) -> int:
        """The file's inode number."""
        return self.file.ino

    def end_append(self) -> None:
        """Declare a split append complete if it was made through this handle."""
        if self.file.appender is self:
            self.file.end_append()

    def announce_reads(self, start: int, end: int) -> None:
        """Declare that [start, end) will be read in order, and nothing beyond it."""
        self.pattern = ReadPattern(range(start, end))


class DirHandle(OpenHandle):
    """One open of a directory, with the position of its reader.

    A cookie identifies a bucket of names with the same hash. `names` are those of the bucket that
    were already returned, so that a listing can resume inside a bucket.
    """

    __slots__ = ("confirmed", "cookie", "ino", "names")

    def __init__(self, ino: int, confirmed: set[int] | None = None) -> None:
        super().__init__()
        self.ino = ino
        self.confirmed = confirmed or set()  # see `dfs.client.lookups`
        self.cookie = 0
        self.names: set[bytes] = set()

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
        """A loss was just recorded for the handle's inode."""


class HandleTable:
    """The open handles by number, which is how the kernel refers to them."""

    def __init__(self) -> None:
        self._handles: dict[int, FileHandle | DirHandle] = {}
        self._next = 1
        self.listener: HandleLossListener | None = None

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

    def resume(self, inherited: dict[int, FileHandle | DirHandle], after: int) -> None:
        """Adopt the handles of an earlier mount process. New handles get numbers above `after`."""
        self._handles.update(inherited)
        self._next = after + 1

    def file(self, number: int) -> FileHandle:
        """Return a file handle. Raises EBADF, or EIO if it is revoked."""
        handle = self._handles.get(number)
        if type(handle) is not FileHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        if handle.revoked:
            handle.require_valid()
        return handle

    def directory(self, number: int) -> DirHandle:
        """Return a directory handle. Raises EBADF, or EIO if it is revoked."""
        handle = self._handles.get(number)
        if type(handle) is not DirHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        handle.require_valid()
        return handle

    def pop(self, number: int) -> FileHandle | DirHandle | None:
        """Remove a handle and return it, or None if the number is not open."""
        return self._handles.pop(number, None)

    def of_inode(self, ino: int) -> list[FileHandle | DirHandle]:
        """Return all handles of an inode."""
        return [handle for handle in self._handles.values() if handle.ino == ino]

    def note_loss(self, ino: int) -> None:
        """Tell the listener of each handle of an inode that has just lost changes."""
        if self.listener is not None:
            for number, handle in self._handles.items():
                if handle.ino == ino and not handle.revoked:
                    self.listener.handle_lost(number, handle)

    @property
    def last_number(self) -> int:
        """The number of the newest handle."""
        return self._next - 1

    def revoke(self, upto: int, why: str) -> None:
        """Make all calls fail on the handles up to this number, except their release."""
        for number, handle in self._handles.items():
            if number <= upto:
                handle.revoked = why

    def files(self) -> list[FileHandle]:
        """Return all file handles."""
        return [h for h in self._handles.values() if type(h) is FileHandle]
