"""Locks of a volume's sessions, as `vol.lock` and `vol.granted` ask for them.

`LeaderLockTable` decides; here is what has to be waited for.  Before a session is told that it has a lock,

- nobody else answers from a view of his own: the delegation is back;
- every other session has told what it has (see `LeaderLockTable`);
- who is in the way and was silent for longer than any answer may be relied on is closed.  From then
  on its commits are refused, so what it wrote under its lock cannot come after the next owner's;
- a majority has confirmed that the ballot was ours when it was granted.

An answer brings what was committed since the session last looked: whoever has a lock sees what its
last owner wrote.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SessionId
from dfs.errors import Busy
from dfs.metadata.leader.deletion import session_ended
from dfs.metadata.leader.recall import RECALL_WAIT
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.metadata.leader.write_lease import SESSION_TIMEOUT
from dfs.volume.lock_requests import GRANTING, LockRequestTuple, check

CloseSessions = Callable[[LeaderTerm, tuple[SessionRecord, ...], str], Awaitable[None]]


class LockService:
    """The locks of one volume at its home; raises what `VolumeService` raises."""

    def __init__(self, home: VolumeReplica, clock: Clock, close: CloseSessions) -> None:
        """`close` ends sessions in favour of others."""
        self._home = home
        self._clock = clock
        self._close = close
        self._changed = trio.Event()  # somebody told, or gave up, something

    async def lock(
        self, sid: SessionId, no: int, have: int, whole: int, asks: Sequence[LockRequestTuple]
    ) -> tuple[Any, ...]:
        """Do what a session asks, or learn all that it has; the answer of `vol.lock`."""
        check(asks, whole=whole > 0)
        home, term = self._home, self._home.current_term()
        core, recall, book = term.core, term.recall, term.locks
        recall.touch(sid)
        give_up = self._clock.monotonic() + RECALL_WAIT
        granting = any(asked[0] in GRANTING for asked in asks)
        while True:
            await self._admitted(term, sid, give_up)
            if whole != book.number if whole else not book.has_reported(sid):
                return None, book.number, core.seq, (), home.number
            mark = core.batches_proposed
            outcomes = book.known_outcomes(sid, no)
            if outcomes is None and granting and await self._clear(term, sid, asks, give_up):
                continue
            if outcomes is None:
                outcomes = (book.report if whole else book.apply)(sid, no, asks)
                self._stir()
            break
        if whole:
            recall.locks_reported(sid)
        await self._confirmed(term, sid, mark)  # or the next owner would never hear of an unlock
        if not granting:
            return outcomes, 0, core.seq, (), home.number
        alone = (
            core.holder == sid and not recall.recalled and book.has_reported(sid) and book.lend(sid)
        )
        news = home.entries_after(have, core.seq) or ()
        return outcomes, core.epoch if alone else 0, core.seq, news, home.number

    async def granted(
        self, sid: SessionId, have: int, tickets: Sequence[int], wait: float
    ) -> tuple[Any, ...]:
        """Wait until one of a session's tickets is decided; the answer of `vol.granted`."""
        home, term = self._home, self._home.current_term()
        core, book = term.core, term.locks
        term.recall.touch(sid)
        until = self._clock.monotonic() + wait
        while True:
            await self._admitted(term, sid, self._clock.monotonic() + RECALL_WAIT)
            if not book.has_reported(sid):
                return None, core.seq, (), home.number
            found = book.decided(sid, tickets)
            left = until - self._clock.monotonic()
            if found:
                break
            if left <= 0:
                return (), core.seq, (), home.number
            rivals = book.blockers(sid)
            if dead := self._silent(term, rivals):
                await self._end(term, dead)
                continue
            # An heir has what the session before him had locked, until he tells what is left of it.
            term.recall.request_lock_reports(
                other for other in rivals if not book.has_reported(other)
            )
            await self._wait(left)
        await self._confirmed(term, sid, core.batches_proposed)
        return found, core.seq, home.entries_after(have, core.seq) or (), home.number

    # ------------------------------------------------------------------ what has to be so

    async def _admitted(self, term: LeaderTerm, sid: SessionId, give_up: float) -> None:
        """Until `sid` may be told about now, with the locks of those that are open."""
        if sid not in term.core.sessions:
            await term.confirm_leadership()
        await term.wait_may_answer(sid, give_up)
        if sid not in term.core.sessions:
            raise session_ended(sid, term.core.params, term.core.deletion)
        term.locks.retain(term.core.sessions)

    async def _confirmed(self, term: LeaderTerm, sid: SessionId, mark: int) -> None:
        """Until what was just decided may be told; `mark`: batches launched by then."""
        if term.core.batches_chosen <= mark:
            await term.confirm_leadership()
        await self._admitted(term, sid, self._clock.monotonic() + RECALL_WAIT)
        term.recall.touch(sid)

    async def _clear(
        self, term: LeaderTerm, sid: SessionId, asks: Sequence[LockRequestTuple], give_up: float
    ) -> bool:
        """See to it that nothing unknown or dead is in the way; whether that took a wait."""
        book, sessions = term.locks, term.core.sessions
        unheard = book.unreported(sid)
        others = dict.fromkeys(unheard) | book.blockers(sid, asks)
        if dead := self._silent(term, others):
            await self._end(term, dead)
            return True
        if not unheard:
            return False
        left = give_up - self._clock.monotonic()
        if left <= 0:
            names = ", ".join(sessions[other].name or str(other) for other in unheard)
            raise Busy(f"{names} did not report their locks yet: try again")
        term.recall.request_lock_reports(unheard)
        await self._wait(left)
        return True

    def _silent(self, term: LeaderTerm, sids: dict[SessionId, None]) -> tuple[SessionRecord, ...]:
        """Those of some sessions that rely on nothing that they were told."""
        standing, now, sessions = term.recall.timers, self._clock.monotonic(), term.core.sessions
        return tuple(
            sessions[sid] for sid in sids if standing.idle_time(sid, now) > SESSION_TIMEOUT
        )

    async def _end(self, term: LeaderTerm, dead: tuple[SessionRecord, ...]) -> None:
        """Close silent sessions: whatever they still send is refused from then on."""
        await self._close(term, dead, "a conflicting lock request")

    def _stir(self) -> None:
        changed, self._changed = self._changed, trio.Event()
        changed.set()

    async def _wait(self, timeout: float) -> None:
        """Until something changed, or the time is over."""
        with trio.move_on_after(timeout):
            await self._changed.wait()
