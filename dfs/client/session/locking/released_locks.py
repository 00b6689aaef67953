"""The locks that a session has released while changes made under them are not yet durable."""

from collections.abc import Iterable

from dfs.base.ids import NO_SESSION
from dfs.client.session.commit.stranded import HeldLock
from dfs.client.session.commit.write_lease import WriteLease
from dfs.volume.grants.locks import LockTable, LockTarget, RangeLock


class ReleasedLocks:
    """Remembers each released lock until the operations that preceded its release are durable.

    Under a write lease, a program can lock, change files and unlock without a request. If the lease
    is then revoked, the next owner of the lock does not see those changes. Applying them afterwards
    would put them outside their critical section, so a reintegration asks about these locks too.
    """

    def __init__(self, pending: WriteLease) -> None:
        self._pending = pending
        self._last_operation: dict[HeldLock, int] = {}  # before the release; the oldest first

    def note(self, target: LockTarget, locks: Iterable[RangeLock]) -> None:
        """Record locks that may be about to be released, wholly or in part."""
        self._forget_durable()
        for lock in locks:
            self._last_operation.pop((target, lock), None)
            self._last_operation[target, lock] = self._pending.last_op

    def _forget_durable(self) -> None:
        volatile = self._pending.volatile
        if not volatile:
            self._last_operation.clear()
        while self._last_operation:
            oldest = next(iter(self._last_operation))
            if self._last_operation[oldest] >= volatile[0].number:
                return
            del self._last_operation[oldest]

    def take(self) -> list[HeldLock]:
        """Return and forget the locks that still matter."""
        self._forget_durable()
        found = [*self._last_operation]
        self._last_operation.clear()
        return found


def cover(locks: Iterable[HeldLock]) -> list[HeldLock]:
    """Return locks that conflict with the same requests as `locks`, and are valid in a report.

    One owner's locks in a report must not overlap, so each kind of lock gets an owner of its own.
    """
    table = LockTable()
    for target, lock in locks:
        table.put(target, lock._replace(owner=(NO_SESSION, lock.kind)))
    return [*table.held()]
