"""Unlinks and renames that remove a file's last name and are waiting for their commit.

The transaction decides the fate of the file: it becomes an orphan if it may be open, and is deleted
otherwise. An `open` that arrives before the leader's reply must wait for that reply. It could
otherwise return a handle of a file whose data is being deleted.

A client cannot know what other clients have open. If another session exists, the file therefore
always becomes an orphan and is purged later (`dfs.client.data.orphans`).
"""

import trio

from dfs.client.data.file_table import FileTable
from dfs.client.session.session import Session
from dfs.volume import items
from dfs.volume.view import Txn


class PendingRemovals:
    """The uncommitted removals of one client, by inode."""

    __slots__ = ("deleting", "orphaning", "session", "table")

    def __init__(self, session: Session, table: FileTable) -> None:
        self.session = session
        self.table = table
        self.deleting: dict[int, PendingRemoval] = {}  # files that the commit deletes
        self.orphaning: dict[int, PendingRemoval] = {}  # files that are open here and outlive it


class PendingRemoval:
    """One unlink or rename, from its first attempt until its commit or failure."""

    __slots__ = ("_all", "_done", "_inos")

    def __init__(self, removals: PendingRemovals) -> None:
        self._all = removals
        self._inos: list[int] = []
        self._done: trio.Event | None = None

    def may_be_open(self, txn: Txn, ino: int) -> bool:
        """Decide whether a file that loses its last name becomes an orphan or is deleted."""
        removals = self._all
        self._inos.append(ino)
        if removals.table.is_open(ino):
            removals.orphaning[ino] = self
            return True
        if removals.session.has_peers:
            return True
        txn.reads(items.COMPANY_KEY)  # conflicts if another session opens before the commit
        removals.deleting[ino] = self
        return False

    def end(self) -> None:
        """Record that the transaction has committed or failed."""
        for ino in self._inos:
            for pending in (self._all.deleting, self._all.orphaning):
                if pending.get(ino) is self:
                    del pending[ino]
        if self._done is not None:
            self._done.set()

    async def wait(self) -> None:
        """Wait for `end`."""
        if self._done is None:
            self._done = trio.Event()
        await self._done.wait()
