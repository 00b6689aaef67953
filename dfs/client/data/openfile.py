"""The client's state of one regular file that is open or has uncommitted writes."""

from collections.abc import Sequence
from enum import Enum, auto
from math import inf
from typing import TYPE_CHECKING

import trio

from dfs.client.data.writing.write_failures import OldFailureNames, WriteFailures
from dfs.client.data.writing.writebuffer import DirtySegment, WriteBuffer

if TYPE_CHECKING:
    from dfs.volume.extents import Extent

READ_PATIENCE = 2.0  # seconds


class BufferCover(Enum):
    """What keeps other clients from overtaking a file's buffered writes; see `write_rights`."""

    NONE = auto()
    RIGHT = auto()  # All were accepted under a right, so the offset of an append is final.
    UNACKNOWLEDGED = auto()  # The one write waits for its commit, so no read needs to show it.


class OpenFile(OldFailureNames):
    """The state that all handles of one file share. `FileTable` owns these objects."""

    __slots__ = (
        "_turn",
        "append_length",
        "append_rest",
        "append_start",
        "appender",
        "buffer",
        "cached_extents",
        "cover",
        "dirty_since",
        "failures",
        "handles",
        "has_unsynced_writes",
        "ino",
        "is_contested",
        "last_inode",
        "lease_benefit",
        "mtime",
        "orphan",
        "queued",
        "quotas",
        "removed_elsewhere",
        "replaced_path",
        "reserved",
        "rewritten",
        "size",
        "sync_count",
        "truncating_to",
        "unnamed",
        "write_count",
        "written",
        "written_at",
    )  # fmt: skip

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.handles = 0
        self.queued = 0  # changes that run or wait; see `dfs.client.data.writing.change_queue`
        self._turn: trio.Semaphore | None = None
        self.orphan = False  # the file has no name, so its last close purges it
        self.removed_elsewhere = False  # another client has made it an orphan
        self.unnamed = False  # it was created with O_TMPFILE, so `link` may still give it a name
        self.replaced_path = b""  # see `REPLACED_XATTR`; only a commit reads it
        # Committed state, cached from the view.
        self.size = -1  # -1: unknown
        self.cached_extents: tuple[int, int, list[Extent]] | None = None  # (start, end, extents)
        self.last_inode: bytes | None = None  # see `FileTable.note_inode`
        self.rewritten = False  # this client has committed since a read last looked up extents
        # Write-back.
        self.buffer = WriteBuffer()
        self.mtime = 0  # of the newest uncommitted write
        self.dirty_since = 0.0
        self.write_count = 0  # of the writes so far, if `WriteRights` are required
        self.written = 0  # bytes since the last commit, including those that were overwritten
        self.written_at = -inf  # the monotonic time at which the last write has returned
        self.lease_benefit = 0  # see `WriteRights.prepare`
        self.is_contested = False  # another client has changed it since the last write
        self.cover = BufferCover.NONE
        self.failures = WriteFailures()
        self.truncating_to = -1  # the size that a running truncation sets; -1: none is running
        self.reserved = 0  # bytes of quota for uncommitted growth
        self.quotas: tuple[int, ...] = ()  # the directories against whose quotas they count
        # Appends; see `dfs.client.data.writing.commits`.
        self.append_start = -1  # provisional offset of the appended data; -1: there is none
        self.appender: object = None  # the `FileHandle` that appended last
        self.append_length = 0  # of the latest part of a split append
        self.append_rest: trio.Event | None = None  # present while a split append is incomplete
        # Syncs, by which `FileCommitter` recognizes a log.
        self.has_unsynced_writes = False
        self.sync_count = 0  # fsyncs that followed a write

    @property
    def turn(self) -> trio.Semaphore:
        """The semaphore that the running change holds. Most files never need it."""
        if self._turn is None:
            self._turn = trio.Semaphore(1)
        return self._turn

    def changed_elsewhere(self) -> None:
        """Forget what was derived from the committed state."""
        self.cached_extents = None
        self.size = -1
        self.is_contested = True
        if self.cover is BufferCover.RIGHT:  # The session has lost that right.
            self.cover = BufferCover.NONE

    def count_sync(self) -> None:
        """Count an fsync if it follows a write."""
        if self.has_unsynced_writes:
            self.has_unsynced_writes = False
            self.sync_count += 1

    def end_append(self) -> None:
        """Declare a split append complete, and wake a commit that waits for the rest of it."""
        if self.append_rest is not None:
            self.append_rest.set()
            self.append_rest = None

    async def cut_stalled_append(self) -> None:
        """Precede a read that waits for a commit, since an append may need the read's page."""
        if (rest := self.append_rest) is not None:
            with trio.move_on_after(READ_PATIENCE):
                await rest.wait()
            if self.append_rest is rest:
                self.end_append()

    @property
    def only_appends(self) -> bool:
        """Whether the buffer has writes, and they overwrite nothing."""
        return bool(self.buffer) and 0 <= self.append_start <= self.buffer.start

    @property
    def known_end(self) -> int:
        """The end of the file including its buffer, or -1 if its size must be looked up."""
        if self.append_start >= 0:
            return self.buffer.end
        size = self.size if self.truncating_to < 0 else self.truncating_to
        return -1 if size < 0 else max(size, self.buffer.end)

    def place_appended(self, size: int) -> int:
        """Return the offset of the appended data if the committed size is `size`."""
        return append_offset(size, self.append_start, self.buffer.overlapping(0, self.append_start))

    def size_with_writes(self, size: int) -> int:
        """Return the size including uncommitted writes if the committed size is `size`."""
        end = self.buffer.end
        start = self.append_start
        return max(size, end) if start < 0 else self.place_appended(size) + end - start


def append_offset(size: int, append_start: int, before: Sequence[DirtySegment]) -> int:
    """Return where appended data belongs: after the committed size and the writes `before` it."""
    return max(size, min(before[-1].end, append_start)) if before else size
