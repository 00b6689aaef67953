"""Locks among the programs of one client, without a home: answered at once, or when it is time."""

import errno

from dfs.client.session.waiter import ResultWaiter
from dfs.volume.lock_requests import DONE, QUEUED, LockRequestTuple, LockResult, apply_request
from dfs.volume.locks import LockTable, LockTarget, RangeLock, TooManyLocks


class PendingLockRequest(ResultWaiter):
    """Something asked for, and what came of it."""

    __slots__ = ("asked", "outcome")

    def __init__(self, asked: LockRequestTuple) -> None:
        """Not answered yet."""
        super().__init__()
        self.asked = asked
        self.outcome: LockResult = QUEUED

    def decide(self, outcome: LockResult) -> None:
        """Wake who waits."""
        self.outcome = outcome
        self.resolve(True)


class LocalLocks:
    """A table, and who waits for something in it; its session has the number 0."""

    def __init__(self) -> None:
        """Nothing is locked."""
        self.table = LockTable()
        self._waits: dict[int, PendingLockRequest] = {}

    def do(self, wish: PendingLockRequest) -> None:
        """Answer, or have it wait."""
        outcome = apply_request(self.table, 0, wish.asked)
        if outcome == QUEUED:
            self._waits[wish.asked[1]] = wish
        else:
            wish.decide(outcome)
        self._wake()

    def take(self, place: LockTarget, lock: RangeLock) -> bool:
        """Lock if nothing speaks against it; otherwise `do` has to say what does."""
        try:
            taken = self.table.take(place, lock) is None
        except TooManyLocks:
            return False
        self._wake()
        return taken

    def free(self, place: LockTarget, lock: RangeLock) -> None:
        """Unlock a range."""
        self.table.free(place, lock)
        self._wake()

    def _wake(self) -> None:
        """Tell those whose wait the table has ended."""
        if not self.table.decided:
            return
        decided, self.table.decided = self.table.decided, {}
        for (_, ticket), granted in decided.items():
            self._waits.pop(ticket).decide(DONE if granted else errno.EDEADLK)

    def withdraw(self, wish: PendingLockRequest) -> bool:
        """Nobody waits for this any more; False if it did not wait here."""
        ticket = wish.asked[1]
        return self._waits.pop(ticket, None) is not None and self.table.withdraw((0, ticket))

    def drain(self) -> list[PendingLockRequest]:
        """All that wait, in the order in which they came: somebody else will answer them."""
        waits, self._waits = self._waits, {}
        for ticket in waits:
            self.table.withdraw((0, ticket))
        return [*waits.values()]
