"""The set of files with uncommitted writes, and the limit on their total size."""

import sys

import trio

from dfs.base.allowance import MemoryAllowance
from dfs.base.clock import Clock
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.session.commit.change_recorder import ChangeRecorder

MAX_DIRTY = 96 << 20  # bytes that may be uncommitted, or uploading, before writers wait


class DirtyFiles:
    """The dirty files of a client by inode, oldest first, and the bytes in their buffers."""

    __slots__ = ("_clock", "_quota", "_table", "_wake", "allowance", "files", "recorder", "size")

    def __init__(
        self, clock: Clock, table: FileTable, quota: Quota, recorder: ChangeRecorder
    ) -> None:
        self.files: dict[int, OpenFile] = {}
        self.size = 0
        self.allowance = MemoryAllowance()
        self.recorder = recorder
        self._clock = clock
        self._table = table
        self._quota = quota
        self._wake = trio.Event()

    @property
    def over_limit(self) -> bool:
        """Whether writers must wait for commits."""
        return (
            self.size > MAX_DIRTY
            or not self.allowance.allows(self.size)
            or self.recorder.backlogged
        )

    def add(self, file: OpenFile) -> None:
        """Record the first write to a clean file."""
        file.dirty_since = self._clock.monotonic()
        self.files[file.ino] = file
        self._wake.set()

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

    def drop(self, file: OpenFile) -> None:
        """Drop the file's uncommitted writes. A running commit notices the new buffer and stops."""
        if file.buffer:
            for listener in self._table.listeners:
                listener.writes_discarded(file.ino)
        self.size -= file.buffer.size
        self._quota.release(file)
        file.buffer = WriteBuffer()
        file.append_start = -1
        file.failures.writes_dropped()
        self.files.pop(file.ino, None)
        self.recorder.data_committed(file.ino, self.recorder.position(file.ino))
        self._table.remove_if_unused(file)
