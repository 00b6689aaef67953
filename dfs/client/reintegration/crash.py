"""Turning the loss of changes or locks into what programs are written for: a crash.

A crash keeps a prefix of a program's work, and also ends the program. A client that undid the last
part of that work and let the program continue would show it a state that no local disk can have.
All handles are therefore revoked, and usually the client is fenced as well.
"""

import errno
import logging
from enum import Enum
from typing import TYPE_CHECKING

from dfs.client.data.files import Files
from dfs.client.data.handles import HandleTable
from dfs.client.data.writing.writebuffer import WriteBuffer
from dfs.client.session.session import Session
from dfs.errors import FsError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

REVOKED = "the file was opened before this client lost changes or locks: open it again"


class AfterConflict(Enum):
    """What still works after a crash, in which all open handles are revoked."""

    FENCE = "fence"  # nothing
    REOPEN = "reopen"  # calls by name, and new handles
    # The library's default. Its calls by name are durable when they return, so only a program that
    # relies on a lock can be misled.
    FENCE_IF_LOCKED = "fence-if-locked"


class ClientCrashes:
    """Ends the programs' use of one file system, when their past cannot be kept."""

    def __init__(
        self, session: Session, files: Files, handles: HandleTable, after: AfterConflict
    ) -> None:
        self.message = ""  # once a crash is finished: what happened, and what the user should do
        self.revoked_upto = 0  # the number of the last handle that was revoked
        self.listeners: list[Callable[[], None]] = []  # for changes of these two
        self.conflict = ""  # the first part of `message`, with the files that have lost changes
        self.has_saved_copies = False  # whether a crash has left its files in `/lost+found`
        self._session = session
        self._files = files
        self._handles = handles
        self._after = after

    def stop_programs(self, *, keep_records: bool = False) -> dict[int, WriteBuffer]:
        """Revoke all handles and locks, and return the buffered writes by inode.

        `keep_records` is as in `DirtyFiles.drop`.
        """
        self.message = ""
        self.revoked_upto = self._handles.last_number
        self._handles.revoke(self.revoked_upto, REVOKED)
        self._session.locks.forfeit(FsError(REVOKED, errno.EIO))
        self._notify()  # A handoff log must have the crash before it loses the writes.
        buffers = {}
        for file in [*self._files.dirty.files.values()]:
            buffers[file.ino] = file.buffer
            self._files.dirty.drop(file, keep_records=keep_records)
        return buffers

    def finish(self, why: str, *, had_locks: bool) -> None:
        """Report a crash after `stop_programs`, and fence the client if it is set up for that."""
        fences = self._after is AfterConflict.FENCE
        if self._after is AfterConflict.FENCE_IF_LOCKED:
            fences = had_locks
        if self._session.exclusive:  # Its caches and its kernel's locks cannot be revoked.
            fences = True
        if fences:
            advice = (
                "The client is fenced: stop its programs, mount or open the volume again, and"
                " restart the programs, which recover as after a crash"
            )
        else:
            advice = "All files that were open fail with EIO: restart the programs that use them"
        self.message = f"{why}. {advice}"
        self.conflict = why
        if lost := self._files.errors.report.summary():
            self.message += f"; {lost}"
            self.conflict += f"; {lost}"
        log.error("%s", self.message)
        if fences:
            self._session.fence(self.message)
        self._notify()

    def resume(self, message: str, revoked_upto: int, *, fenced: bool) -> None:
        """Restore the state that an earlier process of the same mount had."""
        self.message = message
        self.revoked_upto = revoked_upto
        self._handles.revoke(revoked_upto, REVOKED)
        if fenced:
            self._session.fence(message)
        self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()
