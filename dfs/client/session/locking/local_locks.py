"""Deciding lock requests among the programs of one session, without the leader."""

import errno

from dfs.base.ids import NO_SESSION
from dfs.system.scheduling.future import ResultWaiter
from dfs.volume.grants.lock_requests import (
    DONE,
    QUEUED,
    LockRequestTuple,
    LockResult,
    apply_request,
)
from dfs.volume.grants.locks import LockTable, LockTarget, RangeLock, TooManyLocks


class PendingLockRequest(ResultWaiter[bool]):
    """A lock request, the task that waits for it, and its result."""

    __slots__ = ("outcome", "request", "ticket")

    def __init__(self, request: LockRequestTuple) -> None:
        super().__init__()
        self.request = request
        self.ticket = request[1]
        self.outcome: LockResult = QUEUED

    def decide(self, outcome: LockResult) -> None:
        """Set the result and wake the waiting task."""
        self.outcome = outcome
        self.resolve(True)


class LocalLocks:
    """A lock table and the requests that are blocked in it; the session ID in it is always 0."""

    def __init__(self) -> None:
        self.table = LockTable()
        self._blocked: dict[int, PendingLockRequest] = {}

    def submit(self, pending: PendingLockRequest) -> None:
        """Decide a request, or queue it until the conflicting lock is released."""
        outcome = apply_request(self.table, NO_SESSION, pending.request)
        if outcome == QUEUED:
            self._blocked[pending.ticket] = pending
        else:
            pending.decide(outcome)
        self._wake()

    def take(self, target: LockTarget, lock: RangeLock) -> bool:
        """Take a lock if that is possible at once; otherwise `submit` finds the exact result."""
        try:
            taken = self.table.take(target, lock) is None
        except TooManyLocks:
            return False
        self._wake()
        return taken

    def free(self, target: LockTarget, lock: RangeLock) -> None:
        """Unlock a range, and grant the requests that it blocked."""
        self.table.free(target, lock)
        self._wake()

    def _wake(self) -> None:
        """Complete the blocked requests that the table has decided."""
        if not self.table.decided:
            return
        decided = self.table.decided
        self.table.decided = {}
        for (_, ticket), granted in decided.items():
            self._blocked.pop(ticket).decide(DONE if granted else errno.EDEADLK)

    def withdraw(self, pending: PendingLockRequest) -> bool:
        """Drop a cancelled request; returns False if it was not blocked in this table."""
        ticket = pending.ticket
        return self._blocked.pop(ticket, None) is not None and self.table.withdraw(
            (NO_SESSION, ticket)
        )

    def drain(self) -> list[PendingLockRequest]:
        """Remove and return all blocked requests in arrival order, to be decided elsewhere."""
        blocked = self._blocked
        self._blocked = {}
        for ticket in blocked:
            self.table.withdraw((NO_SESSION, ticket))
        return [*blocked.values()]
