"""Truncation, and the other transactions that change a file's committed extents directly."""

import errno
from collections.abc import Callable
from functools import partial

import trio

from dfs.client.data.contents import DataCount, FileContents, Uncounted, count_data_page
from dfs.client.data.file_table import FileTable
from dfs.client.data.openfile import OpenFile
from dfs.client.data.orphans import OrphanPurger
from dfs.client.data.quotas.quota import Quota
from dfs.client.data.tasks import WaitingCaller
from dfs.client.data.writing.change_queue import ChangeQueues
from dfs.client.data.writing.commits import FileCommitter
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.write_errors import WriteErrors
from dfs.client.posix.attributes import MAX_SIZE, fs_error
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.volume.view import Txn

LockCheck = Callable[[], None]  # raises if the caller's handle is revoked; runs in every attempt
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
        queues: ChangeQueues,
        errors: WriteErrors,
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
        self._queues = queues
        self._errors = errors
        self._kernel_times = kernel_times
        self._clock = session.cluster.clock

    async def truncate(self, ino: int, size: int, check: LockCheck | None = None) -> None:
        """Shrink a file to `size` bytes, or extend it with zeros, after its earlier writes."""
        if size < 0:
            raise fs_error(errno.EINVAL)
        if size > MAX_SIZE:
            raise fs_error(errno.EFBIG)
        await self._orphans.retry_on_quota(partial(self._truncate, ino, size, check))

    async def _truncate(self, ino: int, size: int, check: LockCheck | None) -> None:
        file = self._table.files.get(ino)
        if file is not None and file.buffer:
            file.end_append()
            self._commits.commit_nowait(file)
        if check is not None:
            check()
        if self._truncate_nowait(file, ino, size):
            return
        if file is None:  # an `open` in the meantime must see the running truncation
            file = self._table.files[ino] = OpenFile(ino)
        await self._queues.run(file, partial(self._truncate_in_turn, file, size, check))

    def _truncate_nowait(self, file: OpenFile | None, ino: int, size: int) -> bool:
        """Fast path: truncate a clean file under the write lease."""
        busy = file is not None and (file.buffer or file.reserved or file.queued)
        if busy or not self._session.rights(ino).writable:
            return False
        truncate = self._contents.truncate
        now = self._clock.time_ns()
        try:
            if self._session.transact_nowait(lambda txn: truncate(txn, ino, size, now)) is None:
                return False
        except Uncounted:
            return False
        if file is not None:
            file.size = size
            file.cached_extents = None
            self._table.note_inode(file)
        return True

    async def _truncate_in_turn(
        self, file: OpenFile, size: int, check: LockCheck | None, caller: WaitingCaller
    ) -> None:
        """Commit the earlier writes, cut what is left of the buffer, and cut the extents.

        Later reads wait. Other calls see the new size from the start, and no half-truncated file.
        """
        file.end_append()
        try:
            await self._commits.commit_in_turn(file)
        except FsError:
            # A truncation is the way out for writes that cannot be stored. Without a leader it
            # would fail too, but only after it has cut them.
            if not self._session.in_touch:
                raise
        caller.require_waiting()
        ino = file.ino
        now = self._clock.time_ns()
        file.append_start = -1
        has_cut_writes = self._dirty.cut(file, size)

        def op(counted: DataCount | None, txn: Txn) -> None:
            if check is not None:
                check()
            if not has_cut_writes:  # Otherwise a part of the truncation has already happened.
                caller.require_waiting()
            self._contents.truncate(txn, ino, size, now, counted)

        file.truncating_to = size
        self.sizes[ino] = size
        try:
            try:
                await self._session.transact(partial(op, None))
            except Uncounted:
                await self._session.transact(partial(op, await self._count_data(ino, size)))
        except DfsError as e:
            if has_cut_writes:
                self._errors.report_losses((ino,), f"a truncation cut them, and then failed: {e}")
            file.size = -1
            raise
        else:
            self._finish(file, size, now)
        finally:
            file.truncating_to = -1
            file.cached_extents = None
            del self.sizes[ino]
            self._quota.committed(file)

    async def _count_data(self, ino: int, start: int) -> DataCount:
        """Count the data from `start` on in pages, because its extents may not fit the cache."""
        count = DataCount(start)
        while not count.is_complete:
            count = await self._session.read(partial(count_data_page, ino=ino, count=count))
            await trio.lowlevel.checkpoint()
        return count

    async def edit(self, file: OpenFile, change: Edit, check: LockCheck, oldest: int = 0) -> None:
        """Run `change` after the file's earlier writes and before those that arrive meanwhile.

        `oldest` is as in `Session.transact`.
        """
        await self._commits.commit_inode(file.ino)
        edit = partial(self._edit_in_turn, file, change, check, oldest)
        await self._orphans.retry_on_quota(partial(self._queues.run, file, edit))

    async def _edit_in_turn(
        self, file: OpenFile, change: Edit, check: LockCheck, oldest: int, caller: WaitingCaller
    ) -> None:
        now = self._clock.time_ns()

        def op(txn: Txn) -> int:
            check()
            caller.require_waiting()
            return change(txn, now)

        self._finish(file, await self._session.transact(op, oldest=oldest), now)
        self._quota.committed(file)

    def _finish(self, file: OpenFile, size: int, now: int) -> None:
        file.size = size
        file.cached_extents = None
        self._table.note_inode(file)
        file.failures.changed_here()
        if file.buffer and not self._kernel_times:
            file.mtime = max(file.mtime, now)  # otherwise the next commit would set the time back
