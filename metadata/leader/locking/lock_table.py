"""The leader's in-memory table of a volume's file locks.

Locks are not durable: a program may send ten lock requests per transaction, and a disk sync for
each would cost too much. A new leader therefore grants nothing until every session has reported its
locks or is closed. A lease holder that has borrowed the table must report in the same way.

A session numbers its lock requests and sends one at a time. A resent request gets the same
outcomes, and an outdated one changes nothing. This module does no I/O.
"""

from collections.abc import Callable, Container, Iterable, Sequence

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.metadata.leader.locking.lock_history import LockHistory
from dfs.volume.grants.lock_requests import (
    GRANTING,
    LockRequestTuple,
    LockResult,
    apply_request,
    parts,
)
from dfs.volume.grants.locks import LockTable

MAX_EXCLUDED = 1000  # files in a reply to a holder of subtree leases
Outcomes = tuple[LockResult, ...]


class LeaderLockTable:
    """The locks of all sessions, and the sessions whose locks are still unknown."""

    def __init__(
        self,
        sessions: Iterable[SessionId],
        number: int = 1,
        now: Callable[[], float] = float,
        was_cut_off: Callable[[SessionId], bool] = lambda _sid: False,
    ) -> None:
        """`sessions` must report; sessions that open later start without locks.

        `number` identifies this table. A delayed report that was meant for an earlier leader's
        table can still be forwarded here, and must be recognised. `now` is a monotonic clock.
        `was_cut_off` is that of `LeaseRecall`.
        """
        self.number = number
        self.history = LockHistory(now)
        self.table = LockTable(self.history.note_grant)
        self._unreported = set(sessions)
        self._was_cut_off = was_cut_off
        self._withdrawn: set[SessionId] = set()  # sessions whose waits the leader has cancelled
        self._last: dict[SessionId, tuple[int, Outcomes]] = {}

    def unreported(self, sid: SessionId) -> tuple[SessionId, ...]:
        """The sessions, other than `sid`, that have not reported their locks."""
        return tuple(sorted(self._unreported - {sid}))

    def has_reported(self, sid: SessionId) -> bool:
        """Whether the table has the locks of a session."""
        return sid not in self._unreported

    def has_waits_of(self, sid: SessionId) -> bool:
        """Whether the table has the session's waits. After a report, the session repeats them."""
        return self.has_reported(sid) and sid not in self._withdrawn

    def may_have_locks(self, sid: SessionId) -> bool:
        """Whether a session has used this table, or may have locks from an earlier one."""
        return sid in self._last or sid in self._unreported

    def retain(self, sessions: Container[SessionId]) -> None:
        """Forget the locks and requests of all other sessions."""
        # A successor has locks before its first request.
        known = dict.fromkeys((*self._last, *sorted(self._unreported)))
        ended = [sid for sid in known if sid not in sessions]
        if not ended:
            return
        # A waiter may end together with the holder, or be cut off by the same outage. If the lock
        # passed to it, the history would show a rival, and the holder would be fenced.
        waiters = {sid for (sid, _), _, _ in self.table.waiting()}
        for sid in waiters:
            if sid in ended or (self._was_cut_off(sid) and self.blockers(sid).keys() & ended):
                self.table.withdraw_all(sid)
                self._withdrawn.add(sid)
        for sid in ended:
            self._forget(sid)

    def _forget(self, sid: SessionId) -> None:
        self._unreported.discard(sid)
        self._withdrawn.discard(sid)
        self._last.pop(sid, None)
        self.history.note_end(sid)
        self.table.end(sid)

    def succeed(self, old: SessionId, successor: SessionId, *, tells: bool) -> None:
        """Transfer a session's locks to its successor, which may serve the same programs.

        The locks stay in place until the successor reports. They are dropped if it is a session
        that never reports locks (`tells` is false).
        """
        if tells:
            held = [(place, lock) for place, lock in self.table.held() if lock.owner[0] == old]
            for place, lock in held:  # added to its other locks: it may succeed several sessions
                self.table.put(place, lock._replace(owner=(successor, lock.owner[1])))
            self._unreported.add(successor)
        self._forget(old)
        if tells:
            self.history.pass_on(old, successor)
        else:
            self.history.stop_awaiting(old)

    def known_outcomes(self, sid: SessionId, no: int) -> Outcomes | None:
        """The outcomes of a resent request, or None if the request is new."""
        last, outcomes = self._last.get(sid, (0, ()))
        if no < last:
            raise InvalidArgument(f"request {no} for locks was answered before request {last}")
        return outcomes if no == last else None

    def report(self, sid: SessionId, no: int, asks: Sequence[LockRequestTuple]) -> Outcomes:
        """Replace all locks of a session by those that it reports."""
        self.table.replace(sid, [parts(sid, asked) for asked in asks])
        self._unreported.discard(sid)
        self._withdrawn.discard(sid)
        self._last[sid] = no, ()
        self.history.settle(sid)
        return ()

    def reclaim(self, sid: SessionId, lost: SessionId, asks: Sequence[LockRequestTuple]) -> bool:
        """Make these the locks of `sid`, unless a grant since the end of `lost` may conflict."""
        locks = [parts(sid, asked) for asked in asks]
        uncontested = self.history.is_uncontested(lost, locks)
        if uncontested:
            self.history.pass_on(lost, sid, may_repeat=True)
            self.table.replace(sid, locks)
            self._last.setdefault(sid, (0, ()))  # so that `retain` knows the session
        else:
            self.history.stop_awaiting(lost)
        return uncontested

    def apply(self, sid: SessionId, no: int, asks: Sequence[LockRequestTuple]) -> Outcomes:
        """Apply a session's lock and unlock requests."""
        outcomes = tuple(apply_request(self.table, sid, asked) for asked in asks)
        self._last[sid] = no, outcomes
        return outcomes

    def decided(self, sid: SessionId, tickets: Sequence[int]) -> tuple[tuple[int, bool], ...]:
        """Return (ticket, granted) for those of a session's tickets that have left the queue."""
        table = self.table
        found = tuple((t, table.decided[sid, t]) for t in tickets if (sid, t) in table.decided)
        newest = max(tickets, default=0)  # the session already knows the older ones that it omits
        table.decided = {
            (s, t): ok
            for (s, t), ok in table.decided.items()
            if s != sid or t > newest or t in tickets
        }
        return found

    def blockers(
        self, sid: SessionId, asks: Sequence[LockRequestTuple] = ()
    ) -> dict[SessionId, None]:
        """The sessions that hold a lock which `sid` requests or waits for."""
        wanted = [(place, want) for (s, _), place, want in self.table.waiting() if s == sid]
        wanted += [parts(sid, asked) for asked in asks if asked[0] in GRANTING]
        found = (lock.owner[0] for want in wanted for lock in self.table.conflicts(*want))
        return dict.fromkeys(other for other in found if other != sid)

    def lend(self, sid: SessionId) -> bool:
        """Lend the table to `sid`, unless another session has, awaits or may have a lock."""
        alone = all(lock.owner[0] == sid for _, lock in self.table.held())
        if self._unreported or not alone or any(self.table.waiting()):
            return False
        self._unreported.add(sid)
        return True

    def locked_by_others(self, sid: SessionId) -> tuple[int, ...] | None:
        """The files on which other sessions have or await locks; None if unknown or too many."""
        locks = [*self.table.held(), *(waiter[1:] for waiter in self.table.waiting())]
        inos = {target.ino for target, lock in locks if lock.owner[0] != sid}
        return None if self._unreported or len(inos) > MAX_EXCLUDED else tuple(sorted(inos))
