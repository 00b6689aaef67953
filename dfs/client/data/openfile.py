"""The client's state of one regular file that is open or has uncommitted writes."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import trio

from dfs.client.data.writebuffer import DirtySegment, WriteBuffer
from dfs.client.session.commit_trace import CommitTrace
from dfs.errors import FsError

if TYPE_CHECKING:
    from dfs.volume.extents import Extent


class PendingError(NamedTuple):
    """A write-back error that has not been raised yet; see `dfs.client.data.write_errors`."""

    error: FsError
    data_lost: bool  # False: the data is still buffered, and a successful retry clears the error


class CommitInDoubt(NamedTuple):
    """A commit that got no reply, so that its outcome is unknown."""

    trace: CommitTrace
    segments: list[DirtySegment]
    has_appends: bool


class OpenFile:
    """The state that all handles of one file share. `FileTable` owns these objects."""

    __slots__ = (
        "append_rest", "append_start", "appender", "buffer", "cached_extents", "commit_count",
        "dirty_since", "error", "expected_writes", "handles", "in_doubt", "ino", "lock", "mtime",
        "orphan", "pins", "previous_writes", "quotas", "replaced_path", "reserved",
        "reserved_from", "rewritten", "size", "sync_count", "truncating_to", "unnamed", "writes",
    )  # fmt: skip

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.handles = 0
        self.pins = 0  # running operations that keep this object in the table
        self.orphan = False  # the file has no name, so its last close purges it
        self.unnamed = False  # it was created with O_TMPFILE, so `link` may still give it a name
        self.replaced_path = b""  # see `REPLACED_XATTR`; only a commit reads it
        # Committed state, cached from the view.
        self.size = -1  # -1: unknown
        self.cached_extents: tuple[int, int, list[Extent]] | None = None  # (start, end, extents)
        self.rewritten = False  # this client has committed since a read last looked up extents
        # Write-back.
        self.buffer = WriteBuffer()
        self.lock = trio.Lock()  # serializes commits and truncations
        self.mtime = 0  # of the newest uncommitted write
        self.dirty_since = 0.0
        self.commit_count = 0
        self.in_doubt: CommitInDoubt | None = None
        self.error: PendingError | None = None
        self.truncating_to = -1  # the size that a running truncation sets; -1: none is running
        self.reserved = 0  # bytes of quota for uncommitted growth
        self.quotas: tuple[int, ...] = ()  # the directories against whose quotas they count
        self.reserved_from = 0  # during a truncation, the size from which `reserved` counts
        # Appends; see `dfs.client.data.commits`.
        self.append_start = -1  # provisional offset of the appended data; -1: there is none
        self.appender: object = None  # the `FileHandle` that appended last
        self.append_rest: trio.Event | None = None  # present while a split append is incomplete
        # Counters of `SyncPredictor`.
        self.writes = 0  # since the last fsync
        self.previous_writes = 0  # between the last two fsyncs
        self.expected_writes = 0  # after which the next fsync is expected; 0: no prediction
        self.sync_count = 0  # fsyncs that followed a write

    def end_append(self) -> None:
        """Declare a split append complete, and wake a commit that waits for the rest of it."""
        if self.append_rest is not None:
            self.append_rest.set()
            self.append_rest = None

    def has_writes_below(self, size: int) -> bool:
        """Whether a truncation to `size` would leave uncommitted data."""
        return bool(self.buffer) and (self.append_start >= 0 or self.buffer.start < size)

    def place_appended(self, size: int) -> int:
        """Return the offset of the appended data if the committed size is `size`."""
        return append_offset(size, self.append_start, self.buffer.overlapping(0, self.append_start))

    def size_with_writes(self, size: int) -> int:
        """Return the size including uncommitted writes if the committed size is `size`."""
        end, start = self.buffer.end, self.append_start
        return max(size, end) if start < 0 else self.place_appended(size) + end - start


def append_offset(size: int, append_start: int, before: Sequence[DirtySegment]) -> int:
    """Return where appended data belongs: after the committed size and the writes `before` it."""
    return max(size, min(before[-1].end, append_start)) if before else size
