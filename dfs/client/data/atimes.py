"""Access times with the rules of Linux's `relatime`, committed in batches.

They are off by default, because they turn every reader into a writer. A read updates the access
time if that is not newer than the file's last change, or is a day old. The new time is visible on
this client at once. It is committed every few seconds, in a transaction that cannot conflict. A
crash loses only the access times of the last few seconds.
"""

import logging
from functools import partial

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import Attr, patch_inode
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

DAY = 24 * 3600 * 10**9  # nanoseconds
INTERVAL = 5.0  # seconds between commits
BATCH = 500  # inodes in one transaction


class AccessTimes:
    """The uncommitted access times of one client."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._time_ns = session.cluster.clock.time_ns
        self._pending: dict[int, int] = {}
        self._work = trio.Event()

    def __len__(self) -> int:
        return len(self._pending)

    def record_access(self, attr: Attr) -> bool:
        """Record a read of the inode. Returns whether its access time changes."""
        if attr.ino >= HISTORY_INO:
            return False
        now = self._time_ns()
        atime = max(attr.atime, self._pending.get(attr.ino, attr.atime))
        moves = atime <= attr.mtime or atime <= attr.ctime or now - atime >= DAY
        if moves:
            self._pending[attr.ino] = now
            self._work.set()
        return moves

    def overlay(self, attr: Attr) -> Attr:
        """Apply the uncommitted access time to committed attributes, in place."""
        pending = self._pending.get(attr.ino)
        if pending is not None:
            attr.atime = pending
        return attr

    def discard(self, ino: int) -> None:
        """Drop the uncommitted access time, because a program sets one explicitly."""
        self._pending.pop(ino, None)

    async def run(self) -> None:
        """Commit every `INTERVAL` seconds until cancelled."""
        while True:
            await self._work.wait()
            await trio.sleep(INTERVAL)
            try:
                await self.commit(spare_leases=True)
            except DfsError as e:  # the next round retries
                log.warning("access times are not committed yet: %s", e)

    async def commit(self, *, spare_leases: bool = False) -> None:
        """Commit all pending access times. After an `FsError` the rest stays pending.

        With `spare_leases`, so do those of inodes on which another session has a write lease.
        """
        session = self._session
        pending = self._pending
        for inos in (await session.group_by_lease(pending)).values():
            if spare_leases and session.rights(inos[0]).leased_elsewhere:
                continue
            for first in range(0, len(inos), BATCH):
                part = {ino: pending[ino] for ino in inos[first : first + BATCH] if ino in pending}
                await session.transact(partial(_set_access_times, part))
                for ino, atime in part.items():
                    if pending.get(ino) == atime:
                        del pending[ino]
        if not pending:
            self._work = trio.Event()


def _set_access_times(times: dict[int, int], txn: Txn) -> None:
    for ino, atime in times.items():  # has no effect on a deleted inode
        patch_inode(txn, ino, (items.F_ATIME, fx.LAST, atime))
