"""Memory limits for incoming requests (`RequestBudget`) and outgoing writes (`WriteBudget`).

An incoming request is charged from the allocation of its buffer until its handler ends. Small
requests have no buffer of their own and are limited by number instead. Replies are never charged,
so a full server always drains, and servers cannot deadlock by waiting for each other.
"""

from collections import deque
from collections.abc import Callable
from typing import TypedDict

import trio
from trio.lowlevel import Abort, Task, current_task, reschedule, wait_task_rescheduled

from dfs.errors import Busy


class ConnectionShare:
    """One connection's limit and usage within a `RequestBudget`."""

    __slots__ = ("limit", "used")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0


class RequestBudget:
    """A FIFO semaphore of bytes, with an additional limit per connection."""

    __slots__ = ("_waiters", "limit", "used")

    def __init__(self, limit: int) -> None:
        """`limit` is the total for all connections, in bytes."""
        self.limit = limit
        self.used = 0
        self._waiters: deque[tuple[Task, ConnectionShare, int]] = deque()

    def _fits(self, share: ConnectionShare, size: int) -> bool:
        # A limit with no usage admits one request of any size.
        return (not self.used or self.used + size <= self.limit) and (
            not share.used or share.used + size <= share.limit
        )

    def acquire_nowait(self, share: ConnectionShare, size: int) -> bool:
        """Take `size` bytes if they are free and no task waits; return whether that succeeded."""
        if self._waiters or not self._fits(share, size):
            return False
        self._take(share, size)
        return True

    def _take(self, share: ConnectionShare, size: int) -> None:
        share.used += size
        self.used += size

    async def acquire(self, share: ConnectionShare, size: int) -> None:
        """Wait for `size` bytes."""
        if self.acquire_nowait(share, size):
            await trio.lowlevel.checkpoint()
            return
        me = (current_task(), share, size)
        self._waiters.append(me)

        def give_up(_: object) -> Abort:
            self._waiters.remove(me)
            return Abort.SUCCEEDED

        await wait_task_rescheduled(give_up)

    def release(self, share: ConnectionShare, size: int) -> None:
        """Return bytes and wake the waiters, except connections that are at their own limit."""
        share.used -= size
        self.used -= size
        if self._waiters:
            kept: deque[tuple[Task, ConnectionShare, int]] = deque()
            for waiter in self._waiters:
                task, theirs, wanted = waiter
                if self._fits(theirs, wanted):
                    self._take(theirs, wanted)
                    reschedule(task)
                else:
                    kept.append(waiter)
            self._waiters = kept


class WriteBudgetStatistics(TypedDict):
    """The bytes in flight, in total and for each peer, and the peers that hold them up."""

    bytes: int
    peers: dict[int, int]
    slow: tuple[int, ...]
    refused: int


class WriteBudget:
    """Limits the bytes of replica writes in flight, per process and per peer.

    A value stays charged until its *last* replica write ends, even after a quorum has replied.
    Otherwise, writes to a slow peer would pile up in memory. A peer that stays at its limit for
    `slow_after` seconds is `slow`, and callers store a hint instead of waiting for it.
    """

    def __init__(
        self, limit: int = 256 << 20, per_peer: int = 32 << 20, slow_after: float = 5.0
    ) -> None:
        """The limits are in bytes, and `slow_after` is in seconds."""
        self.limit = limit
        self.per_peer = per_peer
        self.slow_after = slow_after
        self.used = 0
        self.refused = 0
        self._peers: dict[int, int] = {}  # bytes under way, > 0
        self._full: dict[int, tuple[float, float]] = {}  # first and last refusal in a row
        self._waiters = trio.lowlevel.ParkingLot()
        self._listeners: list[Callable[[int], None]] = []

    def on_ended(self, listener: Callable[[int], None]) -> None:
        """Call `listener(peer)` whenever a write to the peer ends and frees part of its budget."""
        self._listeners.append(listener)

    def check(self, size: int) -> None:
        """Raise `Busy` if the process is at its limit."""
        # A value larger than the limit is let through alone.
        if self.used and self.used + size > self.limit:
            self.refused += 1
            raise Busy(
                f"{self.used} bytes of writes are already in flight, and the limit is"
                f" {self.limit}; try again"
            )

    def charge(self, size: int) -> WriteCharge:
        """Charge the process without checking its limit, for a write that is already admitted."""
        self.used += size
        return WriteCharge(self, size)

    def acquire_nowait(self, size: int) -> WriteCharge:
        """Charge the process; raises `Busy` if it is at its limit."""
        self.check(size)
        return self.charge(size)

    async def acquire(self, size: int) -> WriteCharge:
        """Charge the process; waits while it is at its limit."""
        await trio.lowlevel.checkpoint()
        while self.used and self.used + size > self.limit:
            await self._waiters.park()
        return self.acquire_nowait(size)

    def has_room(self, peer: int, size: int, now: float) -> bool:
        """Whether `size` bytes may be sent to the peer now; a refusal starts the `slow` timer."""
        used = self._peers.get(peer, 0)
        if not used or used + size <= self.per_peer:
            return True
        first, last = self._full.get(peer, (now, now))
        # After a long time without a refusal, the timer starts again.
        self._full[peer] = (first if now - last <= self.slow_after else now, now)
        return False

    def slow(self, peer: int, now: float) -> bool:
        """Whether the peer has been at its limit for so long that callers should not wait.

        The state expires after `slow_after` seconds without a refusal, so the peer is tried again.
        """
        full = self._full.get(peer)
        return (
            full is not None
            and now - full[0] >= self.slow_after
            and now - full[1] <= self.slow_after
        )

    def _send(self, peer: int, size: int) -> None:
        self._peers[peer] = self._peers.get(peer, 0) + size

    def _ended(self, peer: int, size: int) -> None:
        left = self._peers[peer] - size
        if left > 0:
            self._peers[peer] = left
        else:
            del self._peers[peer]
        # Require half the budget to be free, so that a peer that barely progresses stays slow.
        if left * 2 <= self.per_peer:
            self._full.pop(peer, None)
        if self._waiters:
            self._waiters.unpark_all()
        for listener in self._listeners:
            listener(peer)

    def _release(self, size: int) -> None:
        self.used -= size
        if self._waiters:
            self._waiters.unpark_all()

    def statistics(self, now: float) -> WriteBudgetStatistics:
        """Bytes under way, slow peers, refusals."""
        return {
            "bytes": self.used,
            "peers": dict(sorted(self._peers.items())),
            "slow": tuple(p for p in sorted(self._full) if self.slow(p, now)),
            "refused": self.refused,
        }


class WriteCharge:
    """The `WriteBudget` charge for one value, or one batch, on its way to its replicas."""

    __slots__ = ("_budget", "_closed", "_copies", "_size")

    def __init__(self, budget: WriteBudget, size: int) -> None:
        self._budget = budget
        self._size = size
        self._copies: dict[int, int] = {}
        self._closed = False

    def send(self, peer: int, size: int | None = None) -> None:
        """Charge the peer for one more write: of the whole value, or of `size` bytes of it."""
        self._copies[peer] = self._copies.get(peer, 0) + 1
        self._budget._send(peer, self._size if size is None else size)

    def ended(self, peer: int, size: int | None = None) -> None:
        """Release the charge of one `send`, whose request has succeeded or failed."""
        self._copies[peer] -= 1
        if not self._copies[peer]:
            del self._copies[peer]
        self._budget._ended(peer, self._size if size is None else size)
        self._finish()

    def close(self) -> None:
        """Allow no more sends, and release the process's charge once the last write has ended."""
        self._closed = True
        self._finish()

    def _finish(self) -> None:
        if self._closed and not self._copies and self._size >= 0:
            size = self._size
            self._size = -1
            self._budget._release(size)
