"""Truncation, and the other transactions that change a file's committed extents directly."""

import errno
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from dfs.client.data.commits import FileCommitter
from dfs.client.data.contents import FileContents
from dfs.client.data.dirty import DirtyFiles
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import CommitInDoubt, OpenFile
from dfs.client.data.orphans import OrphanPurger
from dfs.client.data.quota import Quota
from dfs.client.data.writebuffer import ChunkUpload, DirtySegment
from dfs.client.posix.attributes import MAX_SIZE, fs_error
from dfs.client.session.commit_trace import CommitTrace
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.view import Txn

LockCheck = Callable[[], None]  # raises if the caller has lost its locks; runs in every attempt
Edit = Callable[[Txn, int], int]  # (transaction, current time) -> the new size of the file


class Truncator:
    """Changes committed contents in a way that is consistent with buffered writes and the quota."""

    def __init__(
        self,
        session: Session,
        contents: FileContents,
        quota: Quota,
        orphans: OrphanPurger,
        table: FileTable,
        dirty: DirtyFiles,
        commits: FileCommitter,
        kernel_times: bool,
    ) -> None:
        self.sizes: dict[int, int] = {}  # inode -> the size that a running truncation sets
        self._session = session
        self._contents = contents
        self._quota = quota
        self._orphans = orphans
        self._table = table
        self._dirty = dirty
        self._commits = commits
        self._kernel_times = kernel_times
        self._clock = session.cluster.clock

    async def truncate(self, ino: int, size: int, check: LockCheck | None = None) -> None:
        """Shrink a file to `size` bytes, or extend it with zeros.

        Earlier writes below `size` are committed first; otherwise a crash could leave zeros there.
        """
        if size < 0:
            raise fs_error(errno.EINVAL)
        if size > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        await self._orphans.retry_on_quota(partial(self._truncate, ino, size, check))

    async def _truncate(self, ino: int, size: int, check: LockCheck | None) -> None:
        file = self._table.files.get(ino)
        if file is not None and file.has_writes_below(size):
            file.end_append()
            self._commits.commit_nowait(file)
        if check is not None:
            check()
        if self._truncate_nowait(file, ino, size):
            return
        if file is None:  # an `open` in the meantime must see the running truncation
            file = self._table.files[ino] = OpenFile(ino)
        file.pins += 1
        try:
            async with file.lock:
                uncertain = file.in_doubt or (file.buffer and self._may_outlive_caller(ino))
                if uncertain or file.has_writes_below(size):
                    file.end_append()
                    with suppress(FsError):  # a failed write-back does not prevent truncation
                        await self._commits.commit_locked(file)
                file.append_start = -1
                await self._truncate_locked(file, size, check)
        finally:
            file.pins -= 1
            self._table.remove_if_unused(file)

    def _may_outlive_caller(self, ino: int) -> bool:
        """Whether the truncation may commit long after its caller was killed.

        The next process of a `--survive` mount would then replay the writes that it has cut.
        """
        return self._session.hard and not self._session.has_write_lease(ino)

    def _truncate_nowait(self, file: OpenFile | None, ino: int, size: int) -> bool:
        """Fast path: truncate a clean file under the write lease."""
        busy = file is not None and (file.buffer or file.reserved or file.lock.locked())
        if busy or not self._session.has_write_lease(ino):
            return False
        truncate, now = self._contents.truncate, self._clock.time_ns()
        if self._session.transact_nowait(lambda txn: truncate(txn, ino, size, now)) is None:
            return False
        if file is not None:
            file.size, file.cached_extents = size, None
        return True

    async def _truncate_locked(self, file: OpenFile, size: int, check: LockCheck | None) -> None:
        """Cut the buffer at once, and the committed extents in a transaction.

        Reads and writes see the new size from the start, so they never see a half-truncated file.
        If the transaction fails, the buffer is restored, until it turns out to have committed.
        """
        ino, buffer, quota, now = file.ino, file.buffer, self._quota, self._clock.time_ns()
        if quota.limited:
            await self._orphans.retry_on_quota(partial(quota.reserve, file, size))

        def op(txn: Txn) -> None:
            if check is not None:
                check()
            with quota.released(file):
                self._contents.truncate(txn, ino, size, now)

        # The reservation for writes beyond the new size stays, in case the transaction fails.
        before = file.size if 0 <= file.size < size else size
        file.reserved_from = before - (file.reserved - (size - before))
        removed = buffer.overlapping(size, sys.maxsize)
        self._dirty.resize(file, lambda: buffer.cut(size, sys.maxsize))
        record = self._dirty.recorder.data_truncated(ino, size)
        file.truncating_to = self.sizes[ino] = size
        trace = (self._dirty.recorder.trace_next_commit() or CommitTrace()) if removed else None
        try:
            await self._session.transact(op, sent=trace)
        except BaseException as e:
            if file.buffer is buffer:
                if trace is not None and file.in_doubt is None:
                    removed = [_cut_part(segment, size) for segment in removed]
                    doubt = CommitInDoubt(trace, removed, has_appends=False)
                    cancelled = isinstance(e, trio.Cancelled)
                    self._commits.keep_in_doubt(file, doubt, cancelled=cancelled)
                self._dirty.resize(file, lambda: buffer.restore(size, removed))
                self._dirty.recorder.truncation_undone(ino, record)
            file.size = -1
            if not file.buffer:
                quota.release(file)
            raise
        else:
            self._finish(file, size, now)
        finally:
            file.truncating_to, file.cached_extents = -1, None
            del self.sizes[ino]

    async def edit(self, file: OpenFile, change: Edit, check: LockCheck) -> None:
        """Run `change` after the file's earlier writes and before those that arrive meanwhile."""
        await self._commits.commit_inode(file.ino)
        await self._orphans.retry_on_quota(partial(self._edit, file, change, check))

    async def _edit(self, file: OpenFile, change: Edit, check: LockCheck) -> None:
        now = self._clock.time_ns()

        def op(txn: Txn) -> int:
            check()
            with self._quota.released(file):
                return change(txn, now)

        async with file.lock:
            self._finish(file, await self._session.transact(op), now)

    def _finish(self, file: OpenFile, size: int, now: int) -> None:
        file.size, file.cached_extents = size, None
        self._quota.committed(file, size)
        if file.buffer and not self._kernel_times:
            file.mtime = max(file.mtime, now)  # otherwise the next commit would set the time back


def _cut_part(segment: DirtySegment, size: int) -> DirtySegment:
    """Return the part beyond `size`, distinguishable from a later write of the same object."""
    kept, source = max(0, size - segment.start), segment.source
    if not isinstance(source, ChunkUpload):
        source = memoryview(source)
    return DirtySegment(segment.start + kept, segment.length - kept, source, segment.at + kept)
