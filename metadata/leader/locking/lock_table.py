"""The leader's in-memory table of a volume's file locks.

Locks are not durable: a program may send ten lock requests per transaction, and a disk sync for
each would cost too much. A new leader therefore grants nothing until every session has reported its
locks or is closed. A lease holder that has borrowed the table must report in the same way.

A session numbers its lock requests and sends one at a time. A resent request gets the same
outcomes, and an outdated one changes nothing. This module does no I/O.

Clients that are cut off together must not become each other's rivals. For a client that is cut off
or has just returned, the locks of absent clients therefore still count as held. The table *defers*
a wait for such a lock: the client takes it for queued, and repeats it when the leader says so.
"""

import errno
from collections.abc import Callable, Container, Iterable, Sequence

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.metadata.leader.locking.lock_history import LeftLocks, LockHistory
from dfs.volume.grants.lock_requests import (
    GRANTING,
    QUEUED,
    TAKE,
    WAIT,
    LockRequestTuple,
    LockResult,
    apply_request,
    parts,
)
from dfs.volume.grants.locks import APPEND_LOCK_BIT, LockTable, LockTarget, RangeLock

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
        self._clients: dict[SessionId, str] = {}
        self._subtree_borrowers: set[SessionId] = set()  # until they report
        self._deferred: dict[SessionId, list[tuple[LockTarget, RangeLock]]] = {}
        self._last: dict[SessionId, tuple[int, Outcomes]] = {}

    def unreported(self, sid: SessionId) -> tuple[SessionId, ...]:
        """The sessions, other than `sid`, that have not reported their locks."""
        return tuple(sorted(self._unreported - {sid}))

    def has_reported(self, sid: SessionId) -> bool:
        """Whether the table has the locks of a session."""
        return sid not in self._unreported

    def note_client(self, sid: SessionId, name: str) -> None:
        """Record the name that a session shares with the other sessions of its client."""
        self._clients[sid] = name

    def note_subtree_loan(self, sid: SessionId) -> None:
        """Record that a session may take locks in its subtrees without a request."""
        self._subtree_borrowers.add(sid)

    def has_deferred(self, sid: SessionId) -> bool:
        """Whether a wait of the session is deferred."""
        return sid in self._deferred

    def must_repeat_waits(self, sid: SessionId) -> bool:
        """Whether the session must report its locks, after which it repeats its waits."""
        deferred = self._deferred.get(sid, ())
        is_due = any(not self._is_reserved(sid, WAIT, *wait) for wait in deferred)
        return is_due or not self.has_reported(sid)

    def _is_reserved(self, sid: SessionId, what: int, target: LockTarget, want: RangeLock) -> bool:
        """Whether a request must leave its lock to an absent client for now."""
        if what not in (TAKE, WAIT) or target.ino & APPEND_LOCK_BIT or not self._was_cut_off(sid):
            return False
        client = self._clients.get(sid, "")
        if self.history.would_fence(client, target, want):
            return True
        # A doubt justifies a delay, but neither an error nor the loss of an `flock` to convert.
        is_conversion = any(lock.owner == want.owner for lock in self.table.at(target))
        return what == WAIT and not is_conversion and self.history.may_fence(client)

    def may_have_locks(self, sid: SessionId) -> bool:
        """Whether a session has used this table, or may have locks from an earlier one."""
        return sid in self._last or sid in self._unreported

    def retain(self, sessions: Container[SessionId]) -> None:
        """Forget the locks and requests of all other sessions."""
        # A successor has locks before its first request.
        known = dict.fromkeys((*self._last, *sorted(self._unreported)))
        ended = [sid for sid in known if sid not in sessions]
        # A holder and a waiter may end together. If the lock passed to that waiter, the history
        # would show a rival that never learned of its grant, and the holder would be fenced.
        for sid in ended:
            self.table.withdraw_all(sid)
        if ended:
            self._defer_waits_behind(ended)
        for sid in ended:
            self._forget(sid)

    def _defer_waits_behind(self, ended: Container[SessionId]) -> None:
        """Keep the locks of ended sessions from passing to waiters that were cut off too."""
        for ticket, target, want in [*self.table.waiting()]:
            sid = want.owner[0]
            holders = (lock.owner[0] for lock in self.table.conflicts(target, want))
            if self._was_cut_off(sid) and any(holder in ended for holder in holders):
                self.table.withdraw(ticket)
                self._deferred.setdefault(sid, []).append((target, want))

    def _forget(self, sid: SessionId) -> None:
        known = LockTable()
        known.replace(sid, self._held_by(sid))
        is_complete = self.has_reported(sid) and sid not in self._subtree_borrowers
        self.history.note_end(sid, LeftLocks(known, is_complete, self._clients.pop(sid, "")))
        self._await_no_report(sid)
        self._last.pop(sid, None)
        self.table.end(sid)

    def _await_no_report(self, sid: SessionId) -> None:
        self._unreported.discard(sid)
        self._subtree_borrowers.discard(sid)
        self._deferred.pop(sid, None)

    def _held_by(self, sid: SessionId) -> list[tuple[LockTarget, RangeLock]]:
        return [(target, lock) for target, lock in self.table.held() if lock.owner[0] == sid]

    def succeed(self, old: SessionId, successor: SessionId, *, tells: bool) -> None:
        """Transfer a session's locks to its successor, which may serve the same programs.

        The locks stay in place until the successor reports. They are dropped if it is a session
        that never reports locks (`tells` is false).
        """
        if tells:
            held = self._held_by(old)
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
        self._await_no_report(sid)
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
        outcomes = tuple(self._apply_one(sid, asked) for asked in asks)
        self._last[sid] = no, outcomes
        return outcomes

    def _apply_one(self, sid: SessionId, asked: LockRequestTuple) -> LockResult:
        what = asked[0]
        target, want = parts(sid, asked)
        if not self._is_reserved(sid, what, target, want):
            return apply_request(self.table, sid, asked)
        if target.flock:  # A conversion loses the old lock, as after any other conflict.
            self.table.free(target, want)
        if what == TAKE:
            return errno.EAGAIN
        self._deferred.setdefault(sid, []).append((target, want))
        return QUEUED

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
