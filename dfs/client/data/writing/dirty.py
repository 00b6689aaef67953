"""The set of files with uncommitted writes, and the limit on their total size.

Writers also wait while 8 to 32 MiB are being uploaded, which is one second of the link's rate plus
what chunkservers are passing on, and commit at four times as much. Files with up to 1 MiB of new
writes share a further eighth without waiting. A mount can exceed a quota by the sum.
"""

import sys
from math import inf

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.buffers import PAGE
from dfs.base.clock import Clock
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.writing.uploads import ChunkUploader
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.session.commit.change_recorder import ChangeRecorder

MAX_DIRTY = 96 << 20  # bytes that may be uncommitted, or uploading, before writers wait
# On a slow link, the limit is this multiple of `ChunkUploader.backlog_limit`. A copy stays below
# it, although its data remains dirty for the second before its commit and during that commit.
BACKLOGS = 4
SMALL_WRITER = 1 << 20  # bytes since a file's last commit, up to which it may use the reserve
RESERVE_SHARE = 8  # the reserve is this fraction of the limit, and comes on top of it


class DirtyFiles:
    """The dirty files of a client by inode, oldest first, and the bytes in their buffers."""

    __slots__ = (
        "_clock",
        "_quota",
        "_table",
        "_uploads",
        "_wake",
        "allowance",
        "files",
        "recorder",
        "size",
    )

    def __init__(
        self,
        clock: Clock,
        table: FileTable,
        quota: Quota,
        recorder: ChangeRecorder,
        uploads: ChunkUploader,
    ) -> None:
        self.files: dict[int, OpenFile] = {}
        self.size = 0
        self.allowance = MemoryAllowance()
        self.recorder = recorder
        self._clock = clock
        self._table = table
        self._quota = quota
        self._uploads = uploads
        self._wake = trio.Event()

    @property
    def limit(self) -> int:
        """The bytes that may be uncommitted, by the memory and by the link."""
        return min(MAX_DIRTY, BACKLOGS * self._uploads.backlog_limit, self.allowance.limit)

    @property
    def over_limit(self) -> bool:
        """Whether writers must wait for commits."""
        return (
            self.size > MAX_DIRTY
            or not self.allowance.allows(self.size)
            or self.recorder.backlogged
        )

    @property
    def outruns_link(self) -> bool:
        """Whether a commit of everything would take too long at the measured rate."""
        return self.size > BACKLOGS * self._uploads.backlog_limit

    def fits_reserve(self, file: OpenFile, coming: int) -> bool:
        """Whether a file has so few writes that `coming` more bytes need not wait at any limit.

        A copy keeps the client at its limits, and must not hold up a log or a database.
        """
        own = coming + (file.written if file.buffer else 0)
        if own > SMALL_WRITER:
            return False
        room = self.limit // RESERVE_SHARE
        largest = min(SMALL_WRITER, room)
        room -= max(own, PAGE)
        for other in self.files.values():
            if room < 0:
                break
            if other is not file and other.written <= largest:
                room -= max(other.written, PAGE)
        return room >= 0

    def leave_reserve(self, file: OpenFile) -> None:
        """Count a waiting writer's file as large, so that copies do not fill the reserve."""
        file.written = max(file.written, SMALL_WRITER + 1)

    def add(self, file: OpenFile) -> None:
        """Record the first write to a clean file."""
        file.dirty_since = self._clock.monotonic()
        file.written = 0
        self.files[file.ino] = file
        self._wake.set()

    def last_write_to(self, ino: int) -> float:
        """`OpenFile.written_at`, also for a file that is clean."""
        file = self._table.files.get(ino)
        return -inf if file is None else file.written_at

    async def wait(self) -> None:
        """Wait until a file is dirty, unless one has been since the previous call."""
        if not (self.files or self._wake.is_set()):
            await self._wake.wait()
        self._wake = trio.Event()

    def guard(self, file: OpenFile) -> None:
        """`WriteFailures.guard`, also for the next process of a `--survive` mount."""
        failures = file.failures
        failures.guard()
        if failures.fate is not WriteFate.COMMIT and failures.base_version is not None:
            self.recorder.data_guarded(file.ino, failures.base_version)

    def cut(self, file: OpenFile, size: int) -> bool:
        """Drop the file's writes beyond `size`, and return whether there were any."""
        before = file.buffer.size
        file.buffer.cut(size, sys.maxsize)
        self.size -= before - file.buffer.size
        self.recorder.data_truncated(file.ino, size)
        if not file.buffer:
            self.files.pop(file.ino, None)
            file.failures.writes_left()
        return file.buffer.size < before

    def drop(self, file: OpenFile, *, keep_records: bool = False) -> None:
        """Drop the file's uncommitted writes. A running commit notices the new buffer and stops.

        With `keep_records`, the `ChangeRecorder` has them until the caller calls `drop_records`.
        """
        if file.buffer:
            for listener in self._table.listeners:
                listener.writes_discarded(file.ino)
        self.size -= file.buffer.size
        self._quota.release(file)
        file.buffer = WriteBuffer()
        file.append_start = -1
        file.failures.writes_dropped()
        self.files.pop(file.ino, None)
        if not keep_records:
            self.drop_records(file.ino)
        self._table.remove_if_unused(file)

    def drop_records(self, ino: int) -> None:
        """Let the `ChangeRecorder` forget all writes to a file."""
        self.recorder.data_committed(ino, self.recorder.position(ino))
