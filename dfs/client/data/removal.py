"""Removals of last names that wait for their commit, and who must know of their outcome.

Whether a file may be open is asked when the removal is worked out: if so it becomes an orphan, any
other is gone with its name.  Where that is then sent to the home, somebody may open the file before
the answer comes; he has to wait for it, or he holds a file whose data is lost to him.

Who has a file open elsewhere nobody knows.  So wherever another session is open the file becomes an
orphan, and it is purged when all have read of that (`dfs.client.data.orphans`).
"""

from collections.abc import Callable

import trio

from dfs.client.session.session import Session
from dfs.volume import items
from dfs.volume.view import Txn


class PendingRemovals:
    """The removals under way of one client: `leaving` are files that will be gone, by inode.

    `kept` are those that are open here and will be orphans.
    """

    __slots__ = ("is_open", "kept", "leaving", "session")

    def __init__(self, session: Session, is_open: Callable[[int], bool]) -> None:
        """None yet; `is_open`: whether a file is open here."""
        self.session = session
        self.is_open = is_open
        self.leaving: dict[int, PendingRemoval] = {}
        self.kept: dict[int, PendingRemoval] = {}


class PendingRemoval:
    """One removal under way; called as the `is_open` of the operation."""

    __slots__ = ("_all", "_done", "_inos", "_txn")

    def __init__(self, removals: PendingRemovals) -> None:
        """`removals`: all that are under way."""
        self._all = removals
        self._inos: list[int] = []
        self._done: trio.Event | None = None
        self._txn: Txn

    def within(self, txn: Txn) -> "PendingRemoval":
        """This one, for an operation that is worked out on a transaction."""
        self._txn = txn
        return self

    def __call__(self, ino: int) -> bool:
        """Whether a file may be open and becomes an orphan; what is not will be gone."""
        removals = self._all
        self._inos.append(ino)
        if removals.is_open(ino):
            removals.kept[ino] = self
            return True
        if removals.session.company:
            return True
        self._txn.reads(items.COMPANY_KEY)
        removals.leaving[ino] = self
        return False

    def end(self) -> None:
        """It is committed, or has failed."""
        for ino in self._inos:
            for under_way in (self._all.leaving, self._all.kept):
                if under_way.get(ino) is self:
                    del under_way[ino]
        if self._done is not None:
            self._done.set()

    async def wait(self) -> None:
        """Until the end."""
        if self._done is None:
            self._done = trio.Event()
        await self._done.wait()
