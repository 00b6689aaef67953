"""Open files and directories of one client: what a handle number stands for."""

import errno
from typing import TYPE_CHECKING

from dfs.client.posix.attributes import fs_error

if TYPE_CHECKING:
    from collections.abc import Callable

    from dfs.client.data.openfile import OpenFile
    from dfs.errors import FsError

READAHEAD_MIN, READAHEAD_MAX = 1 << 20, 16 << 20
SLACK = 2 << 20  # bytes by which the kernel's own read-ahead may deliver reads out of order


class FileHandle:
    """An open file: its shared `OpenFile`, how it was opened, and where its reader seems to go."""

    __slots__ = (
        "ahead",
        "error",
        "file",
        "locks",
        "locks_lost",
        "loss_unreported",
        "next",
        "readable",
        "run",
        "window",
        "writable",
    )  # fmt: skip

    def __init__(self, file: "OpenFile", *, readable: bool, writable: bool) -> None:
        """A handle that has read nothing yet."""
        self.file = file
        self.readable = readable
        self.writable = writable
        self.locks: frozenset[tuple[bool, int]] | None = None  # (flock, owner) of those taken by it
        self.locks_lost = (
            False  # some of them went with the session: see `dfs.client.data.filelocks`
        )
        self.error: FsError | None = None  # what was written under them is gone: to be told once
        self.loss_unreported = (
            False  # changes of the file were lost: each who has it open is told once
        )
        self.next = 0  # where a sequential reader reads next
        self.run = 0  # sequential reads in a row
        self.ahead = 0  # what lies before this was asked for already
        self.window = READAHEAD_MIN

    def finish(self) -> None:
        """Whoever uses this handle has nothing under way: what he appended is all there."""
        if self.file.grower is self:
            self.file.whole()

    def advance(self, offset: int, length: int) -> tuple[int, int] | None:
        """Note a read; returns the range to read ahead, None when the reader jumps about."""
        end = offset + length
        if abs(offset - self.next) > SLACK:
            self.run = 0
            self.next = self.ahead = end
            self.window = READAHEAD_MIN
            return None
        self.next = max(self.next, end)
        self.run += 1
        start = max(self.ahead, end)
        # Refill when half of the window is used up, so that several parts are asked for at once.
        if self.ahead - end > self.window // 2:
            return None
        stop = end + self.window
        self.window = min(2 * self.window, READAHEAD_MAX)
        self.ahead = stop
        return (start, stop) if stop > start else None


class DirHandle:
    """An open directory: where its reader is.

    A cookie names a bucket of names with equal hashes; `names` are those of it that were returned,
    so that a reader stopped inside a bucket continues there.
    """

    __slots__ = ("cookie", "ino", "loss_unreported", "names")

    def __init__(self, ino: int) -> None:
        """At the beginning."""
        self.ino = ino
        self.cookie = 0
        self.names: set[bytes] = set()
        self.loss_unreported = False  # as of a file


class HandleTable:
    """Numbers for open handles, as the kernel wants them."""

    def __init__(self) -> None:
        """Empty."""
        self._handles: dict[int, FileHandle | DirHandle] = {}
        self._next = 1
        # Called for each handle that `lose` marks, with its number.
        self.on_lost: Callable[[int, FileHandle | DirHandle], None] = lambda _number, _handle: None

    def __len__(self) -> int:
        """Number of open handles."""
        return len(self._handles)

    def add(self, handle: FileHandle | DirHandle) -> int:
        """Give a handle a number."""
        number = self._next
        self._next += 1
        self._handles[number] = handle
        return number

    def reserve(self) -> int:
        """A number that no handle of this table has or will get, for one that is kept elsewhere."""
        self._next += 1
        return self._next - 1

    def resume(self, known: dict[int, FileHandle | DirHandle], after: int) -> None:
        """Go on with the handles of another process; new ones have numbers beyond `after`."""
        self._handles.update(known)
        self._next = after + 1

    def file(self, number: int) -> FileHandle:
        """The open file; raises EBADF."""
        handle = self._handles.get(number)
        if type(handle) is not FileHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        return handle

    def directory(self, number: int) -> DirHandle:
        """The open directory; raises EBADF."""
        handle = self._handles.get(number)
        if type(handle) is not DirHandle:
            raise fs_error(errno.EBADF, f"handle {number}")
        return handle

    def pop(self, number: int) -> FileHandle | DirHandle | None:
        """Close a number; None if it was not open."""
        return self._handles.pop(number, None)

    def lose(self, inos: set[int]) -> None:
        """Changes of these inodes are lost, or may be."""
        for number, handle in self._handles.items():
            if (handle.ino if isinstance(handle, DirHandle) else handle.file.ino) in inos:
                handle.loss_unreported = True
                self.on_lost(number, handle)

    def files(self) -> list[FileHandle]:
        """All open files."""
        return [h for h in self._handles.values() if type(h) is FileHandle]
