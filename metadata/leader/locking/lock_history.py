"""What the leader remembers of past lock grants, for clients that return after losing a session.

Such a client may continue only if no other session has had one of its locks in between. The lock
table cannot tell, because the other session may have unlocked again. This history is in memory,
like the table, and `history_keeper.py` passes it on to the next leader. Where it has a gap, the
answer is that the locks may have been contested.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from dfs.base.ids import NO_SESSION, SessionId
from dfs.metadata.leader.locking.absences import ClientAbsences
from dfs.metadata.leader.locking.grant_record import GrantRecord, RecordedGrant
from dfs.volume.grants.locks import APPEND_LOCK_BIT, LockTable, LockTarget, RangeLock

MAX_ENDED = 1000  # sessions whose end is remembered
RETURN_TIMEOUT = 300.0  # seconds for which the leader expects a client back
REPEAT_TIMEOUT = 30.0  # the same for a client that has got its locks, but may have missed the reply
RECORD_TIMEOUT = 24 * 3600.0  # seconds for which the journal keeps a client's history


class LeftLocks(NamedTuple):
    """What the leader knows of the locks that a session had at its end."""

    known: LockTable | None = None
    is_complete: bool = False  # false after a loan, and in a later term
    client: str = ""  # the name under which the client would return, if that is known


class _SessionEnd(NamedTuple):
    event: int
    awaited_until: float  # a monotonic time
    recorded_until: float  # likewise
    heir: SessionId = NO_SESSION  # the latest session that has got its locks
    left: LeftLocks = LeftLocks()


class LockHistory:
    """The last grant of each lock and the ends of sessions, numbered in the order of events."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.last_event = 0
        self.last_end = 0  # the event at which the latest session ended
        self._complete_after = 0  # The history lacks no grant after this event.
        self.grants = GrantRecord()
        self._ends: dict[SessionId, _SessionEnd] = {}  # the oldest first
        self._forget_at: dict[SessionId, float] = {}  # ends that nobody awaits, the oldest first

    def inherit(self, absences: ClientAbsences, seq: int, stamp: int) -> None:
        """Begin with the record of a journal whose last entry is `seq`, of the time `stamp`."""
        now = self._now()
        self.last_event = seq
        self.grants = GrantRecord(absences.grants.exact.items(), absences.grants.spans)
        for sid, end in absences.ends.items():
            # A client gets time to return after any outage. Apart from that, a change of the leader
            # must not prolong the record, or that of a dead client might never end.
            age = (stamp - end.stamp) / 1e9
            left = max(RETURN_TIMEOUT, RECORD_TIMEOUT - age)
            self._ends[sid] = _SessionEnd(end.seq, now + RETURN_TIMEOUT, now + left)

    def note_grant(self, target: LockTarget, lock: RangeLock) -> None:
        """Record that a session has received a lock."""
        self._forget_settled()
        if not self._ends or target.ino & APPEND_LOCK_BIT:  # No client reclaims such a lock.
            return
        self.last_event += 1
        grant = RecordedGrant(target.ino, target.flock, lock.start, lock.end, lock.kind)
        self.grants.add(grant, self.last_event)

    def note_gap(self) -> None:
        """Record that a session may take locks of which the leader does not learn."""
        self.last_event += 1
        self._complete_after = self.last_event

    def note_end(self, sid: SessionId, left: LeftLocks | None = None) -> None:
        """Record the end of a session that may have had locks, before they are granted again."""
        self._forget_settled()
        self.last_event += 1
        self.last_end = self.last_event
        now = self._now()
        self._ends[sid] = _SessionEnd(
            event=self.last_event,
            awaited_until=now + RETURN_TIMEOUT,
            recorded_until=now + RECORD_TIMEOUT,
            left=left or LeftLocks(),
        )
        if len(self._ends) > MAX_ENDED:
            # Many short sessions must not displace the end of an absent client.
            dropped = next(iter(self._forget_at or self._ends))
            self._forget_at.pop(dropped, None)
            del self._ends[dropped]

    def pass_on(self, sid: SessionId, heir: SessionId, *, may_repeat: bool = False) -> None:
        """Record that `heir` has got the locks of an ended session.

        The client may miss the reply and be cut off again. It can then only ask about the earlier
        holders of its locks, so their ends stay until `settle`.
        """
        self._await_for(sid, REPEAT_TIMEOUT if may_repeat else 0.0)
        for holder in self._holders_until(sid):
            self._ends[holder] = self._ends[holder]._replace(heir=heir)
            self._forget_at.pop(holder, None)

    def settle(self, sid: SessionId) -> None:
        """Record that a client knows which locks `sid` has, and so needs no earlier history."""
        for holder in self._holders_until(sid):
            # A client whose reply is lost asks again, so the end stays for a while.
            self._forget_at.setdefault(holder, self._now() + RETURN_TIMEOUT)

    def stop_awaiting(self, sid: SessionId) -> None:
        """Record that the client of an ended session will not get its locks back."""
        self._await_for(sid, 0.0)
        self.settle(sid)

    def _await_for(self, sid: SessionId, seconds: float) -> None:
        if (end := self._ends.get(sid)) is not None:
            self._ends[sid] = end._replace(awaited_until=self._now() + seconds)

    def _holders_until(self, sid: SessionId) -> list[SessionId]:
        """The ended sessions among `sid` and those whose locks it has got."""
        return [holder for holder, end in self._ends.items() if sid in (holder, end.heir)]

    def _forget_settled(self) -> None:
        """Drop the ends that nobody will ask about, and with the last of them all grants."""
        while self._forget_at:
            sid, due = next(iter(self._forget_at.items()))
            if due > self._now():
                break
            del self._forget_at[sid]
            self._ends.pop(sid, None)
            if not self._ends:
                self.grants = GrantRecord()

    @property
    def is_awaiting(self) -> bool:
        """Whether a client may still return and ask. The leader then avoids gaps.

        A borrower of release 0.5 decides any lock by itself, and a leader of that release inherits
        no history. Both would force the client to assume a conflict, so loans and moves wait.
        """
        now = self._now()
        ends = (end for end in self._ends.values() if end.event > self._complete_after)
        return any(end.awaited_until > now for end in ends)

    def is_worth_keeping(self, sid: SessionId) -> bool:
        """Whether the history since the end of `sid` has no gap, and its client may still ask."""
        self._forget_settled()
        end = self._ends.get(sid)
        if end is None or end.event <= self._complete_after:
            return False
        return self._now() < end.recorded_until

    def is_uncontested(self, sid: SessionId, locks: Iterable[tuple[LockTarget, RangeLock]]) -> bool:
        """Whether it is certain that no grant since the end of `sid` conflicts with these locks."""
        end = self._ends.get(sid)
        if end is None or end.event <= self._complete_after:
            return False
        wanted = LockTable()
        wanted.replace(sid, locks)
        return not self.grants.may_conflict(wanted, after=end.event)

    def would_fence(self, client: str, target: LockTarget, want: RangeLock) -> bool:
        """Whether a grant to `client` would be the first conflict with an absent client's locks."""
        for end in self._absent_except(client):
            known = end.left.known
            if known is None or not any(known.conflicts(target, want)):
                continue
            if not self.grants.may_conflict(known, after=end.event):
                return True
        return False

    def may_fence(self, client: str) -> bool:
        """Whether a grant to `client` would be the first since an absence with unknown locks began.

        Later grants do not count, or a dead client would cause delays for a day.
        """
        unknown = (end for end in self._absent_except(client) if not end.left.is_complete)
        return any(not any(self.grants.exact_after(end.event)) for end in unknown)

    def _absent_except(self, client: str) -> Iterator[_SessionEnd]:
        """The ends of the other clients that may still reclaim their locks."""
        for sid, end in self._ends.items():
            is_own = bool(client) and end.left.client == client
            is_settled = end.heir != NO_SESSION or sid in self._forget_at
            if not is_own and not is_settled and end.event > self._complete_after:
                yield end
