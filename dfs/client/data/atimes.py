"""Access times with the rules of Linux's `relatime`, committed in background batches.

A read updates the access time if that is not newer than the file's last change, or is a day old.
The new time is visible on this client at once. It is committed a few seconds later, in a
transaction that reads nothing and ends no lease:

- Read leases permit such a transaction (`dfs.client.session.leases.lease_guard`).
- Under another session's write lease or shared lease, the leader passes the times to the holder,
  which commits them as its own. The reader repeats that until its view has them.

Nothing waits for an access time. None is committed while the leader does not answer or the disks
are full, because a stuck commit would hold up other clients and the unmount. A crash, or an unmount
at such a time, loses the pending ones.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import batched

import trio

from dfs.base.ids import HISTORY_INO
from dfs.client.posix.attributes import Attr, patch_inode
from dfs.client.session.session import Session
from dfs.errors import DfsError
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.items import F_ATIME, F_CTIME, F_MTIME, F_NLINK
from dfs.volume.records.access_times import InodeAccess, is_due
from dfs.volume.trees.tree import Missing
from dfs.volume.view import Txn
from dfs.wire.methods.watch_rpc import Access

log = logging.getLogger(__name__)

INTERVAL = 3.0  # seconds between commits
MAX_INTERVAL = 60.0  # the same while no pending time arrives
BATCH = 256  # inodes in one transaction
MAX_PENDING = 100_000  # inodes; further reads are not recorded
LAST_WAIT = 2.0  # seconds for which an unmount tries to commit


class AccessTimes:
    """The uncommitted access times of one client. `is_full` tells whether the disks are full."""

    def __init__(self, session: Session, is_full: Callable[[], bool] = bool) -> None:
        self._session = session
        self._is_full = is_full
        self._time_ns = session.cluster.clock.time_ns
        self.pending: dict[int, InodeAccess] = {}  # by inode; only this class changes it
        self._adopted: set[int] = set()  # the pending inodes that other clients have read
        self._listeners: list[Callable[[Collection[int]], None]] = []
        self._work = trio.Event()
        self._pause = trio.CancelScope()

    def __len__(self) -> int:
        return len(self.pending)

    def on_foreign_access(self, fn: Callable[[Collection[int]], None]) -> None:
        """Call `fn(inos)` when the view has got the access times of other clients' reads."""
        self._listeners.append(fn)
        self._session.on_access(fn)

    # ------------------------------------------------------------------ reads

    def record_access(self, attr: Attr) -> bool:
        """Record a read of the inode. Returns whether its access time changes."""
        return self._record(attr.ino, attr.atime, max(attr.mtime, attr.ctime))

    def record_read(self, ino: int, *, is_dirty: bool = False) -> bool:
        """`record_access` with the view's times. `is_dirty`: the view lacks the latest writes."""
        if (times := self._times_in_view(ino)) is None:
            return False
        atime, changed_at = times
        if is_dirty and ino not in self.pending:
            changed_at = atime
        return self._record(ino, atime, changed_at)

    def would_move(self, ino: int) -> bool:
        """Whether a read would change the access time."""
        times = self._times_in_view(ino)
        return times is not None and self._is_due(ino, *times, self._time_ns())

    def _times_in_view(self, ino: int) -> tuple[int, int] | None:
        """The access time and the time of the last change, or None if the inode is gone."""
        if ino >= HISTORY_INO:
            return None
        try:
            value = self._session.view.get(items.inode_key(ino))
        except Missing:  # A read must not wait for this. The commit checks whether it is due.
            return 0, 0
        if value is None:
            return None
        fields = items.inode_fields(value)
        return fields[F_ATIME], max(fields[F_MTIME], fields[F_CTIME])

    def _is_due(self, ino: int, atime: int, changed_at: int, now: int) -> bool:
        pending = self.pending.get(ino)
        return is_due(atime if pending is None else pending.time, changed_at, now)

    def _record(self, ino: int, atime: int, changed_at: int) -> bool:
        now = self._time_ns()
        if ino >= HISTORY_INO or not self._is_due(ino, atime, changed_at, now):
            return False
        return self._add(ino, InodeAccess(now, atime))

    def _add(self, ino: int, access: InodeAccess) -> bool:
        if len(self.pending) >= MAX_PENDING and ino not in self.pending:
            return False
        self.pending[ino] = access
        self._work.set()
        return True

    def adopt(self, accesses: Iterable[Access]) -> None:
        """Commit the reads of other clients, which this session's lease keeps from doing that."""
        for ino, time, replaced in accesses:
            known = self.pending.get(ino)
            if (known is None or known.time < time) and self._add(ino, InodeAccess(time, replaced)):
                self._adopted.add(ino)
                self._pause.cancel()  # The reader has already waited for an interval.

    def overlay(self, attr: Attr) -> Attr:
        """Apply the uncommitted access time to committed attributes, in place."""
        pending = self.pending.get(attr.ino)
        if pending is not None and pending.supersedes(attr.atime, attr.ctime):
            attr.atime = pending.time
        return attr

    def discard(self, ino: int) -> None:
        """Drop the uncommitted access time, because a program sets one explicitly."""
        self.pending.pop(ino, None)
        self._adopted.discard(ino)

    # ------------------------------------------------------------------ commits

    async def run(self) -> None:
        """Commit every `INTERVAL` seconds until cancelled."""
        interval = INTERVAL
        while True:
            await self._work.wait()
            with self._pause:
                await trio.sleep(interval)
            self._pause = trio.CancelScope()
            before = self.pending.copy()
            await self._try_commit()
            is_stuck = before and before.keys() <= self.pending.keys() and len(before) > BATCH
            interval = min(2 * interval, MAX_INTERVAL) if is_stuck else INTERVAL
            if not self.pending:
                self._work = trio.Event()

    async def finish(self) -> None:
        """Commit what is pending before an unmount, unless that would delay it."""
        if self.pending and self._session.in_touch:
            with trio.move_on_after(LAST_WAIT):
                await self._try_commit()

    async def _try_commit(self) -> None:
        try:
            await self.commit()
        except DfsError as e:
            log.debug("access times are not committed yet: %s", e)

    async def commit(self) -> None:
        """Commit the pending times, or pass them on. After an error the rest stays pending."""
        session = self._session
        if not self.pending or self._is_full() or session.disk_full_reason:
            return
        await session.reach_leader()
        lacking = []
        for inos in batched(sorted(self.pending), BATCH, strict=False):
            lacking += await session.peek(partial(self._drop_settled, inos))
            await trio.lowlevel.checkpoint()
        for root, group in (await session.group_by_lease(lacking)).items():
            for inos in batched(group, BATCH, strict=False):
                part = {ino: access for ino in inos if (access := self.pending.get(ino))}
                if part and not await self._commit_part(part):
                    accesses = tuple((ino, *access) for ino, access in part.items())
                    await session.forward_accesses(root, accesses)
                await trio.lowlevel.checkpoint()

    def _drop_settled(self, inos: Iterable[int], txn: Txn) -> list[int]:
        """Forget the times that the volume no longer needs, and return the other inodes."""
        lacking = []
        absent: list[bytes] = []
        for ino in inos:
            if (access := self.pending.get(ino)) is None:
                continue
            try:
                value = txn.get(items.inode_key(ino))
            except Missing as e:
                absent += e.hashes[:1]  # The others are a read-ahead.
                continue
            if value is not None and _lacks(value, access):
                lacking.append(ino)
            else:
                self.discard(ino)
        if absent:
            raise Missing(*dict.fromkeys(absent))
        return lacking

    async def _commit_part(self, part: dict[int, InodeAccess]) -> bool:
        """Return False if another session's lease is in the way."""
        session = self._session
        pending = self.pending

        def is_leased_elsewhere() -> bool:
            return session.rights().pending_elsewhere and session.rights(*part).leased_elsewhere

        def set_times(txn: Txn) -> bool:
            if is_leased_elsewhere():  # The lease was granted since the first attempt.
                return False
            for ino, access in part.items():  # A patch has no effect on a deleted inode.
                if ino in pending:
                    patch_inode(txn, ino, (F_ATIME, fx.LAST, access.time))
            return True

        if is_leased_elsewhere() or not await session.transact(set_times):
            return False
        adopted = self._adopted.intersection(part)
        for ino, access in part.items():
            if pending.get(ino) is access:
                self.discard(ino)
        for fn in self._listeners if adopted else ():
            fn(adopted)
        return True


def _lacks(inode: bytes, access: InodeAccess) -> bool:
    fields = items.inode_fields(inode)
    atime = fields[F_ATIME]
    ctime = fields[F_CTIME]
    return (
        fields[F_NLINK] > 0
        and atime != access.time
        and access.supersedes(atime, ctime)
        and is_due(atime, max(fields[F_MTIME], ctime), access.time)
    )
