"""`OpenFile`: what this client knows of a regular file that is open or dirty."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from dfs.client.data.writebuffer import DirtySegment, WriteBuffer

if TYPE_CHECKING:
    from dfs.client.data.handles import FileHandle
    from dfs.client.session.commit_trace import CommitTrace
    from dfs.errors import FsError
    from dfs.volume import extents


class OpenFile:
    """State of one file; owned by `dfs.client.data.files`, read by `dfs.client.data.reader`."""

    __slots__ = (
        "before", "buffer", "counted", "cut", "dirty_since", "doubt", "error", "grower",
        "handles", "held", "ino", "lock", "looks", "lost", "mtime", "orphan", "pins", "rest",
        "rewritten", "rhythm", "size", "span", "syncs", "tail", "unnamed", "writes",
    )  # fmt: skip

    def __init__(self, ino: int) -> None:
        """A file without handles or dirty data."""
        self.ino = ino
        self.handles = 0
        self.buffer = WriteBuffer()
        self.lock = trio.Lock()
        self.error: FsError | None = None  # of a write-back, until raised or made up for
        self.lost = False  # the session ended while the file was dirty: to be told once
        self.mtime = 0  # of the newest write that is not committed
        self.dirty_since = 0.0
        self.looks = 0  # commits so far
        self.writes = 0  # since the last sync; see `dfs.client.data.sync_prediction`
        self.syncs = 0  # of something written
        self.before = 0  # writes before the last sync, 0 = there was none
        self.rhythm = 0  # writes after which a sync is expected, 0 = who knows
        self.pins = 0  # operations under way that need the file to stay the same object
        self.cut = -1  # size that a truncation under way gives it; -1 = there is none
        self.counted = 0  # size beyond which `held` counts meanwhile
        self.tail = -1  # where in the buffer begins what was appended, -1 = nowhere
        self.grower: FileHandle | None = None  # through which something was appended last
        self.rest: trio.Event | None = None  # more of that may come
        # A commit whose outcome is not known, the segments in it, and whether some were appended.
        self.doubt: tuple[CommitTrace, list[DirtySegment], bool] | None = None
        self.orphan = False  # the last name is gone: purge at the last close
        self.unnamed = False  # it was made without a name, and has had none yet
        self.rewritten = False  # by a commit of ours, since extents were looked up for a read
        self.size = -1  # committed size; -1 = ask the view
        self.held = 0  # bytes of the volume's quota for what is not committed
        self.span: tuple[int, int, list[extents.Extent]] | None = None  # cached committed extents

    def whole(self) -> None:
        """What was appended is all there."""
        if self.rest is not None:
            self.rest.set()
            self.rest = None

    def holds_below(self, size: int) -> bool:
        """Whether something is not committed that a truncation to `size` would leave."""
        return bool(self.buffer) and (self.tail >= 0 or self.buffer.start < size)

    def place(self, size: int) -> int:
        """Where the tail belongs, if `size` bytes are committed."""
        return append_offset(size, self.tail, self.buffer.overlapping(0, self.tail))

    def size_with(self, size: int) -> int:
        """Size of the file, if `size` bytes are committed."""
        end = self.buffer.end
        return max(size, end) if self.tail < 0 else self.place(size) + end - self.tail


def append_offset(size: int, tail: int, before: Sequence[DirtySegment]) -> int:
    """Where what was appended belongs: after all that is there, and all that was written before."""
    return max(size, min(before[-1].end, tail)) if before else size
