"""What the owner of a volume's ballot knows of its sessions' locks.

It is nowhere else: a program may send ten requests for one transaction, and none of them is worth a
disk's sync.  So a home that takes over knows nothing, and asks the sessions.  Until each of them
has told what it has, or is over, nobody is granted anything.  The same goes for who was lent the
table, as the holder of the delegation, and answered its own programs since.

A session numbers its requests, and sends the next one when it knows what became of the last: a
request that comes again has the same outcomes, one that comes late does nothing.

Nothing here waits, reads a clock or does I/O.
"""

from collections.abc import Container, Iterable, Sequence

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.volume.lock_requests import GRANTING, LockRequestTuple, LockResult, apply_request, parts
from dfs.volume.locks import LockTable

Outcomes = tuple[LockResult, ...]


class LeaderLockTable:
    """The table of all sessions, and who has not told what belongs there."""

    def __init__(self, sessions: Iterable[SessionId], number: int = 1) -> None:
        """At a take-over; whoever opens a session later has no locks yet.

        `number` is that of no other book: what a session told another one may come late, and be
        sent here by a home that goes on trying.
        """
        self.number = number
        self.table = LockTable()
        self._unheard = set(sessions)
        self._last: dict[SessionId, tuple[int, Outcomes]] = {}

    def unreported(self, sid: SessionId) -> tuple[SessionId, ...]:
        """Sessions besides this one that have not told what they have."""
        return tuple(sorted(self._unheard - {sid}))

    def has_reported(self, sid: SessionId) -> bool:
        """Whether the table has the locks of a session."""
        return sid not in self._unheard

    def retain(self, sessions: Container[SessionId]) -> None:
        """Forget all but these sessions."""
        for sid in [sid for sid in self._last if sid not in sessions]:
            del self._last[sid]
            self.table.end(sid)
        self._unheard = {sid for sid in self._unheard if sid in sessions}

    def succeed(self, old: SessionId, heir: SessionId, *, tells: bool) -> None:
        """A session takes the place of another, perhaps with the same programs.

        What those have locked nobody else gets until the heir has told what is left of it; unless
        it is one that tells no locks.
        """
        if tells:
            held = [(place, lock) for place, lock in self.table.held() if lock.owner[0] == old]
            for place, lock in held:  # beside what it has of others: it may succeed several
                self.table.put(place, lock._replace(owner=(heir, lock.owner[1])))
            self._unheard.add(heir)
        self._unheard.discard(old)
        self._last.pop(old, None)
        self.table.end(old)

    # ------------------------------------------------------------------ requests

    def known_outcomes(self, sid: SessionId, no: int) -> Outcomes | None:
        """The outcomes of a request that was there before; None if it is new."""
        last, outcomes = self._last.get(sid, (0, ()))
        if no < last:
            raise InvalidArgument(f"request {no} for locks was answered before request {last}")
        return outcomes if no == last else None

    def report(self, sid: SessionId, no: int, asks: Sequence[LockRequestTuple]) -> Outcomes:
        """Take what a session has for all that it has."""
        self.table.replace(sid, [parts(sid, asked) for asked in asks])
        self._unheard.discard(sid)
        self._last[sid] = no, ()
        return ()

    def apply(self, sid: SessionId, no: int, asks: Sequence[LockRequestTuple]) -> Outcomes:
        """Do what a session asks."""
        outcomes = tuple(apply_request(self.table, sid, asked) for asked in asks)
        self._last[sid] = no, outcomes
        return outcomes

    def decided(self, sid: SessionId, tickets: Sequence[int]) -> tuple[tuple[int, bool], ...]:
        """Those of a session's tickets that left the queue, and whether they were granted."""
        table = self.table
        found = tuple((t, table.decided[sid, t]) for t in tickets if (sid, t) in table.decided)
        newest = max(tickets, default=0)  # what is older and not asked for is known to the session
        table.decided = {
            (s, t): ok
            for (s, t), ok in table.decided.items()
            if s != sid or t > newest or t in tickets
        }
        return found

    # ------------------------------------------------------------------ others

    def blockers(
        self, sid: SessionId, asks: Sequence[LockRequestTuple] = ()
    ) -> dict[SessionId, None]:
        """Sessions that have locked what a session asks or waits for."""
        wanted = [(place, want) for (s, _), place, want in self.table.waiting() if s == sid]
        wanted += [parts(sid, asked) for asked in asks if asked[0] in GRANTING]
        found = (lock.owner[0] for want in wanted for lock in self.table.conflicts(*want))
        return dict.fromkeys(other for other in found if other != sid)

    def lend(self, sid: SessionId) -> bool:
        """Let a session answer its programs by itself, if nobody else has a lock or is unheard."""
        alone = all(lock.owner[0] == sid for _, lock in self.table.held())
        if self._unheard or not alone or any(self.table.waiting()):
            return False
        self._unheard.add(sid)
        return True
