"""The one record of lost changes, and their reports to the programs that made them.

A write is acknowledged before it is committed, so a later call has to report its loss. As in Linux,
each loss has a number, and each handle remembers the highest number that its `fsync` has reported.
Every handle that was open at the time therefore reports the loss in one `fsync`. So does a handle
that is opened before any `fsync` has reported it.

Other calls report the loss earlier, but do not spare `fsync` its report, because their results may
reach nobody. A child process closes its copy of each descriptor at exec(2), for example, and few
programs check an unlock. Until that `fsync`, one change or unlock fails, and one close. A handle
that is opened after any report is spared those errors.

`LossReport` also logs each loss by path, and remembers it for the unmount.
"""

import errno
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import IntEnum

from dfs.client.data.file_table import FileTable
from dfs.client.data.handles import DirHandle, FileHandle, HandleTable
from dfs.client.data.inode_paths import InodePaths
from dfs.client.data.openfile import OpenFile
from dfs.client.data.quotas.quota import NO_ROOM
from dfs.client.data.writing.dirty import DirtyFiles
from dfs.client.data.writing.loss_report import LossReport, summarize_losses
from dfs.client.posix.attributes import fs_error
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume.items import ADMIN_INO
from dfs.volume.localtxn import LocalTxn


class LossAudience(IntEnum):
    """The calls that report a loss. `dfs.fuse.survive.loss_log` stores the numbers."""

    EACH_HANDLE = 0  # once
    NO_HANDLE = 1  # After a crash, the old handles are revoked, and new ones start afresh.
    # A program renames by path and opens the directory only to sync it. After a crash, any later
    # `fsync` of that directory may thus be meant to confirm a name that was lost.
    EVERY_CALL = 2


@dataclass(slots=True)
class InodeLoss:
    """The latest loss of an inode."""

    number: int
    message: str  # of the error that reports it
    description: str  # from `LossReport`, or "" if an unmount need not fail because of it
    audience: LossAudience
    errno: int = errno.EIO
    reported: bool = False  # by at least one call
    settled: bool = False  # by the error of an `fsync`, `rename` or `link`, or by a rewrite


class WriteErrors:
    """Records the losses of one client."""

    def __init__(
        self, session: Session, table: FileTable, dirty: DirtyFiles, handles: HandleTable
    ) -> None:
        self.losses: dict[int, InodeLoss] = {}  # until they are settled and have no handle
        self.report = LossReport()
        self.listeners: list[Callable[[int], None]] = []  # for changes of an inode's loss
        self._last_number = 0
        self._session = session
        self._table = table
        self._dirty = dirty
        self._handles = handles

    # ------------------------------------------------------------------ recording

    def record(
        self,
        ino: int,
        message: str,
        description: str = "",
        audience: LossAudience = LossAudience.EACH_HANDLE,
    ) -> InodeLoss:
        """Record that acknowledged changes of an inode are lost, or may be."""
        earlier = self.losses.get(ino)
        if earlier is not None and not earlier.reported:
            description = description or earlier.description
        if earlier is not None and earlier.audience is LossAudience.EVERY_CALL:
            audience = earlier.audience
        self._last_number += 1
        loss = InodeLoss(self._last_number, message, description, audience)
        self.losses[ino] = loss
        self._handles.note_loss(ino)
        self._notify(ino)
        return loss

    def report_losses(
        self,
        inos: Iterable[int],
        why: str,
        known: Iterable[tuple[bytes, bytes | None]] = (),
        audience: LossAudience = LossAudience.EACH_HANDLE,
    ) -> None:
        """`record` losses, and log them with their cached paths; see `InodePaths` for `known`."""
        paths = InodePaths(known)
        txn = LocalTxn(self._session.view)
        for ino in sorted(set(inos) - {ADMIN_INO}):
            earlier = self.losses.get(ino)
            description = ""
            if earlier is None or earlier.reported or not earlier.description:
                description = self.report.add(paths.path(ino, txn, cached=True), why)
            self.record(ino, why, description, audience)

    def record_loss(self, drop_dirty: bool, inos: set[int]) -> None:
        """Record that the session has ended without a reintegration, and lost changes to `inos`.

        With `drop_dirty`, all uncommitted writes are lost too.
        """
        self._table.request_orphan_check()
        dropped = self.uncommitted() if drop_dirty else set()
        self.report_losses(inos | dropped, "the session was lost")
        for ino in sorted(dropped):
            self._dirty.drop(self._table.files[ino])

    def discard_writes(self, file: OpenFile, why: str, number: int = errno.EIO) -> None:
        """Drop a file's writes, which could overwrite newer data, and record the loss."""
        if file.buffer:
            self.report_losses((file.ino,), why)
            self.losses[file.ino].errno = number
            self._dirty.drop(file)

    def uncommitted(self) -> set[int]:
        """The files that have writes in this client's buffers."""
        return set(self._dirty.files)

    def _notify(self, ino: int) -> None:
        for listener in self.listeners:
            listener(ino)

    # ------------------------------------------------------------------ reporting

    def opened(self, handle: FileHandle | DirHandle) -> None:
        """Spare a new handle the loss that another call has already reported."""
        loss = self.losses.get(handle.ino)
        if loss is not None and loss.reported:
            handle.last_loss = handle.last_closed_loss = loss.number
            if loss.settled:
                handle.last_synced_loss = loss.number

    def closed(self, ino: int) -> None:
        """Forget a loss that no handle is left to report."""
        loss = self.losses.get(ino)
        if loss is None or loss.audience is not LossAudience.EACH_HANDLE:
            return
        if loss.settled and not self._handles.of_inode(ino):
            del self.losses[ino]

    def is_pending(self, handle: FileHandle | DirHandle) -> bool:
        """Whether `check_sync` would raise an error."""
        return self._has_loss_after(handle, handle.last_synced_loss)

    def is_unreported(self, handle: FileHandle | DirHandle) -> bool:
        """Whether `check` would raise an error."""
        return self._has_loss_after(handle, handle.last_loss)

    def _has_loss_after(self, handle: FileHandle | DirHandle, number: int) -> bool:
        if handle.revoked:
            return True
        loss = self.losses.get(handle.ino) if self.losses else None
        if loss is None or loss.audience is LossAudience.NO_HANDLE:
            return False
        return loss.number > number or loss.audience is LossAudience.EVERY_CALL

    def check(self, handle: FileHandle | DirHandle) -> None:
        """Raise EIO if the handle is revoked, or has not yet reported its inode's latest loss."""
        if self.is_unreported(handle):
            error = self._error(handle)
            self.acknowledge(handle)
            raise error

    def check_sync(self, handle: FileHandle | DirHandle) -> None:
        """`check` for an `fsync`, whatever other calls have reported."""
        if self.is_pending(handle):
            error = self._error(handle)
            self.acknowledge_sync(handle)
            raise error

    def check_close(self, handle: FileHandle) -> None:
        """`check` for a close, after which other descriptors may still use the handle."""
        if self._has_loss_after(handle, max(handle.last_synced_loss, handle.last_closed_loss)):
            error = self._error(handle)
            handle.last_closed_loss = self.losses[handle.ino].number
            self.mark_reported(handle.ino)
            raise error

    def _error(self, handle: FileHandle | DirHandle) -> FsError:
        handle.require_valid()
        return _loss_error(handle.ino, self.losses[handle.ino])

    def acknowledge(self, handle: FileHandle | DirHandle) -> None:
        """Count the error that the caller is about to raise as the handle's report of a loss."""
        if (loss := self.losses.get(handle.ino)) is not None:
            handle.last_loss = loss.number
            self.mark_reported(handle.ino)

    def acknowledge_sync(self, handle: FileHandle | DirHandle) -> None:
        """`acknowledge` the error of an `fsync`."""
        if (loss := self.losses.get(handle.ino)) is not None:
            handle.last_loss = handle.last_synced_loss = loss.number
            self.settle(handle.ino)

    def sync_failed(self, handle: FileHandle | DirHandle, error: FsError) -> None:
        """Precede the error of an `fsync`, or raise a pending loss in its place.

        A lack of room cannot stand for a loss, because the program will retry and then succeed.
        """
        if error.errno in NO_ROOM:
            self.check_sync(handle)
        self.acknowledge_sync(handle)

    def settle(self, ino: int) -> None:
        """Spare later handles the inode's loss, if it has one."""
        loss = self.losses.get(ino)
        if loss is not None and not loss.settled and loss.audience is not LossAudience.NO_HANDLE:
            loss.reported = loss.settled = True
            self._notify(ino)
        self.closed(ino)

    def check_inode(self, ino: int) -> None:
        """Raise EIO for a loss that no call has reported, before a truncation would hide it."""
        loss = self.losses.get(ino)
        if loss is not None and not loss.reported and loss.audience is LossAudience.EACH_HANDLE:
            self.mark_reported(ino)
            raise _loss_error(ino, loss)

    def unsettled(self) -> list[int]:
        """The inodes for which `check_new_name` would raise an error."""
        return [ino for ino in self.losses if self._is_unsettled(ino)]

    def _is_unsettled(self, ino: int) -> bool:
        loss = self.losses.get(ino)
        return loss is not None and not loss.settled and loss.audience is LossAudience.EACH_HANDLE

    def check_new_name(self, *inos: int) -> None:
        """Raise EIO once before files that have lost writes are published, as by a shell script."""
        errors = {
            ino: _loss_error(ino, self.losses[ino]) for ino in inos if self._is_unsettled(ino)
        }
        for ino in errors:
            self.settle(ino)
        for error in errors.values():
            raise error

    def mark_reported(self, ino: int) -> None:
        """Record that a call has reported the inode's loss, if it has one."""
        loss = self.losses.get(ino)
        if loss is not None and not loss.reported and loss.audience is not LossAudience.NO_HANDLE:
            loss.reported = True

    def raise_unreported(self) -> None:
        """Raise EIO if files have lost changes, and no call has reported that."""
        unreported = (loss for loss in self.losses.values() if not loss.reported)
        if found := [loss.description for loss in unreported if loss.description]:
            raise FsError(summarize_losses(found, len(found)), errno.EIO)

    def translate_stale(self, file: OpenFile, error: FsError) -> FsError:
        """Return the error for an open file that was deleted. Programs do not expect ESTALE."""
        if self._session.generation < 2:  # an older client deleted it, or this is a restore point
            return FsError(str(error), error.errno)  # a copy, because it is raised from `error`
        return fs_error(errno.EIO, f"inode {file.ino:x} was removed while the session was lost")


def _loss_error(ino: int, loss: InodeLoss) -> FsError:
    return fs_error(loss.errno, f"changes to inode {ino:x} were lost: {loss.message}")
