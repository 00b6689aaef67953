"""Truncation of files, and other changes of what is committed of them.

See `dfs.client.data.files` for the contract.
"""

import sys
from collections.abc import Callable

from dfs.client.data.contents import FileContents
from dfs.client.data.dirty import DirtyFiles
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quota import Quota
from dfs.client.session.session import Session
from dfs.volume.view import Txn


class Truncator:
    """Cuts and extends files of one client; `sizes` are those that it is about to give them."""

    def __init__(
        self,
        session: Session,
        contents: FileContents,
        quota: Quota,
        dirty: DirtyFiles,
        *,
        kernel_times: bool,
    ) -> None:
        """Compose; `kernel_times`: as of `FileSystem`."""
        self.sizes: dict[int, int] = {}  # by inode
        self._session = session
        self._contents = contents
        self._quota = quota
        self._dirty = dirty
        self._kernel_times = kernel_times
        self._clock = session.cluster.clock

    async def edit(
        self, file: OpenFile, change: Callable[[Txn, int], int], check: Callable[[], None]
    ) -> None:
        """Change what is committed of a file: `change(txn, now)` returns the size that it has then.

        What was written before is committed already, what is written meanwhile comes after it.
        """
        quota, now = self._quota, self._clock.time_ns()

        def op(txn: Txn) -> int:
            check()
            held = quota.release(file)  # or what this adds would count twice
            try:
                return change(txn, now)
            finally:
                quota.regain(file, held)

        async with file.lock:
            size = await self._session.transact(op)
            file.size, file.span = size, None
            quota.committed(file, size)
            if file.buffer and not self._kernel_times:
                file.mtime = max(file.mtime, now)  # or the next commit would set it back

    def here(
        self, file: OpenFile | None, ino: int, size: int, check: Callable[[], None] | None
    ) -> bool:
        """Truncate under the delegation, where nothing of the file waits to be committed."""
        if check is not None:
            check()
        if not self._session.here or (
            file is not None and (file.buffer or file.held or file.lock.locked())
        ):
            return False
        truncate, now = self._contents.truncate, self._clock.time_ns()
        if self._session.transact_nowait(lambda txn: truncate(txn, ino, size, now)) is None:
            return False
        if file is not None:
            file.size, file.span = size, None
        return True

    async def cut(self, file: OpenFile, size: int, check: Callable[[], None] | None = None) -> None:
        """From its first step on the file is shown as it will be, and written as if it were so.

        In between it would be neither as before nor as after: what is not committed is cut at once,
        what is committed when the transaction is.  If that fails, all of it is as it was before.
        """
        ino, buffer, truncate = file.ino, file.buffer, self._contents.truncate
        now = self._clock.time_ns()
        quota = self._quota
        if quota.limited:
            await quota.reserve(file, size)

        def op(txn: Txn) -> None:
            if check is not None:  # who has lost what he had locked must not change it
                check()
            held = quota.release(file)  # or what this adds would count twice
            try:
                truncate(txn, ino, size, now)
            finally:
                quota.regain(file, held)

        # What is held for more than the new size is held on, should the transaction fail.
        before = file.size if 0 <= file.size < size else size
        file.counted = before - (file.held - (size - before))
        cut = buffer.overlapping(size, sys.maxsize)
        self._dirty.resize(file, lambda: buffer.cut(size, sys.maxsize))
        number = self._dirty.unsaved.data_truncated(ino, size)
        file.cut = self.sizes[ino] = size
        try:
            await self._session.transact(op)
        except BaseException:
            if file.buffer is buffer:
                self._dirty.resize(file, lambda: buffer.restore(size, cut))
                self._dirty.unsaved.truncation_undone(ino, number)
            file.size = -1
            if not file.buffer:
                quota.release(file)
            raise
        else:
            file.size = size
            quota.committed(file, size)
            if file.buffer and not self._kernel_times:
                file.mtime = max(file.mtime, now)  # or the next commit would set it back
        finally:
            file.cut = -1
            del self.sizes[ino]
            file.span = None
