"""Reporting failed and lost writes to the programs that made them.

A write is acknowledged before it is committed, so a later call has to report its failure. An error
waits in one of three places and is raised once:

- `OpenFile.error`: a write-back failed, or the file's data was lost. The next write, flush or fsync
  of the file raises the error. If the data is still buffered, a successful retry clears the error.
  A loss is always raised, because other clients may have seen different contents in between.
- `loss_unreported` of a handle: changes to its inode were lost. Each open handle reports this once.
- `WriteErrors.lost_inodes`: no call has reported the loss yet. The next fsync or truncation of the
  inode fails, and a handle that is opened for writing starts with `loss_unreported`.

`LossReport` also logs each loss by path, and remembers it for the unmount.
`dfs.client.data.filelocks` reports the loss of locks.
"""

import errno
from collections.abc import Callable, Iterable
from typing import NoReturn

from dfs.client.data.dirty import DirtyFiles
from dfs.client.data.file_table import FileTable
from dfs.client.data.handles import DirHandle, FileHandle, HandleTable
from dfs.client.data.inode_paths import InodePaths
from dfs.client.data.loss_report import LossReport, summarize_losses
from dfs.client.data.openfile import OpenFile, PendingError
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.items import ADMIN_INO
from dfs.volume.localtxn import LocalTxn


class WriteErrors:
    """Records the write errors of one client, and raises each of them once."""

    def __init__(
        self, session: Session, table: FileTable, dirty: DirtyFiles, handles: HandleTable
    ) -> None:
        self.lost_inodes: dict[int, str] = {}  # with the description from `report`, or ""
        self.report = LossReport()
        self.listeners: list[Callable[[int], None]] = []  # for changes of `lost_inodes`
        self._session = session
        self._table = table
        self._dirty = dirty
        self._handles = handles

    def record_failure(self, file: OpenFile, error: FsError) -> None:
        """Record a failed write-back, unless an earlier error is still pending."""
        file.error = file.error or PendingError(error, data_lost=False)

    def record_file_loss(self, file: OpenFile, error: FsError) -> None:
        """Record that acknowledged writes to the file are lost, or may be."""
        file.error = PendingError(error, data_lost=True)
        self._handles.mark_loss({file.ino})
        self.report_losses((file.ino,), str(error))

    def record_loss(self, drop_dirty: bool, inos: set[int]) -> None:
        """Record that the session was lost, and with it acknowledged changes to `inos`.

        With `drop_dirty`, all uncommitted writes are lost too. They were made under a write lease
        and must not overwrite what other clients have written since.
        """
        self._table.request_orphan_check()
        uncommitted = self.uncommitted()
        for ino in uncommitted:
            self._table.files[ino].error = _session_lost()
        lost = inos | uncommitted if drop_dirty else inos
        self.report_losses(lost, "the session was lost")
        self.fail_next_calls(lost, drop_dirty=drop_dirty)

    def fail_next_calls(self, inos: set[int], *, drop_dirty: bool = True) -> None:
        """Make the next calls on these inodes report a loss, and drop their buffered writes."""
        self._handles.mark_loss(inos)
        for ino in sorted(inos):
            self._set_lost(ino, self.lost_inodes.get(ino, ""))
            if file := self._table.files.get(ino):
                file.error = _session_lost()
                if drop_dirty:
                    self._dirty.drop(file)

    def report_loss(
        self, ino: int, path: bytes, why: str, copy: bytes = b"", *, whole: bool = True
    ) -> None:
        """Log a loss and keep it for `raise_unreported`; see `LossReport.add`."""
        self._set_lost(ino, self.report.add(path, why, copy, whole=whole))

    def report_losses(
        self, inos: Iterable[int], why: str, known: Iterable[tuple[bytes, bytes | None]] = ()
    ) -> None:
        """`report_loss` with the paths that the cached view has; see `InodePaths` for `known`."""
        paths, txn = InodePaths(known), LocalTxn(self._session.view)
        for ino in sorted(inos):
            if ino != ADMIN_INO and not self.lost_inodes.get(ino):
                self.report_loss(ino, paths.path(ino, txn, cached=True), why)

    def _set_lost(self, ino: int, description: str) -> None:
        self.lost_inodes[ino] = description
        for listener in self.listeners:
            listener(ino)

    def uncommitted(self) -> set[int]:
        """The files that have writes in this client's buffers."""
        return {ino for ino, file in self._table.files.items() if self._has_uncommitted(file)}

    def discard_writes(self, ino: int) -> None:
        """Drop a file's writes, which could overwrite newer data, and record the loss."""
        file = self._table.files.get(ino)
        if file is not None and self._has_uncommitted(file):
            self.record_file_loss(file, fs_error(errno.EIO, "the written data was discarded"))
            self._dirty.drop(file)

    def _has_uncommitted(self, file: OpenFile) -> bool:
        # A running truncation counts, because it restores the writes that it has cut if it fails.
        return file.ino in self._dirty.files or file.truncating_to >= 0

    def is_only_delayed(self, file: OpenFile) -> bool:
        """Whether the file's pending error is that of an outage, which has discarded no write."""
        failed = file.error is not None and file.error.error.errno == errno.EIO
        return failed and file.ino not in self.lost_inodes

    def raise_file_error(self, file: OpenFile) -> None:
        """Raise the file's pending error, if there is one."""
        if file.error is not None:
            pending, file.error = file.error, None
            if pending.data_lost:
                self.mark_reported(file.ino)
            raise pending.error

    def raise_handle_loss(self, handle: FileHandle | DirHandle) -> NoReturn:
        """Raise EIO for a handle whose `loss_unreported` is set."""
        self.mark_handle_reported(handle)
        raise _loss_error(handle.ino)

    def raise_inode_loss(self, ino: int) -> None:
        """Raise EIO if the inode is in `lost_inodes`."""
        if ino in self.lost_inodes:
            self.mark_reported(ino)
            raise _loss_error(ino)

    def raise_unreported(self) -> None:
        """Raise EIO if files have lost changes, and no call has reported that."""
        if found := [text for text in self.lost_inodes.values() if text]:
            raise FsError(summarize_losses(found, len(found)), errno.EIO)

    def mark_handle_reported(self, handle: FileHandle | DirHandle) -> None:
        """Count the error that the caller is about to raise as the report of the handle's loss."""
        if handle.loss_unreported:
            handle.loss_unreported = False
            self.mark_reported(handle.ino)

    def mark_reported(self, ino: int) -> None:
        """Clear the inode's pending errors, because the caller is about to raise another one."""
        if self.lost_inodes.pop(ino, None) is not None:
            for listener in self.listeners:
                listener(ino)
        if file := self._table.files.get(ino):
            file.error = None

    def translate_stale(self, file: OpenFile, error: FsError) -> FsError:
        """Return the error for an open file that was deleted. Programs do not expect ESTALE."""
        if self._session.generation < 2:  # an older client deleted it, or this is a restore point
            return FsError(str(error), error.errno)  # a copy, because it is raised from `error`
        return fs_error(errno.EIO, f"inode {file.ino:x} was removed while the session was lost")


def _session_lost() -> PendingError:
    return PendingError(fs_error(errno.EIO, "the session was lost"), data_lost=True)


def _loss_error(ino: int) -> FsError:
    return fs_error(errno.EIO, f"changes to inode {ino:x} were lost with the session")
