"""The leader's implementation of the requests that take, lend and reclaim file locks.

`LeaderLockTable` makes the decisions, and this module does the waiting. A grant is returned when:

- no other session holds a write lease on the file, which a passive session ensures itself;
- all other sessions have reported their locks;
- blocking sessions that have timed out are closed, so that their late commits are fenced and cannot
  follow those of the next lock owner;
- the journal has the grant, if a client is absent (`absences.py`);
- a majority has confirmed that this node was the leader at the time of the grant.

The reply carries the entries that the session lacks, so it sees the previous owner's writes. The
table of held locks stays in memory.

Each term therefore starts with an empty table, which has a number of its own. A session *reports*
by sending all its locks to that table. A *passive* session is one that knows the subtree leases and
respects them (`../leases/write_lease.py`).
"""

from collections.abc import Awaitable, Callable, Sequence

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SessionId
from dfs.errors import Busy
from dfs.metadata.leader.deletion import session_ended
from dfs.metadata.leader.leases.recall import RECALL_WAIT, Access
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume.grants.lock_requests import GRANTING, LockRequestTuple, check, parts
from dfs.wire.methods.lock_rpc import AwaitedReply, GrantedReply, LockReply, ReclaimReply

CloseSessions = Callable[[LeaderTerm, tuple[SessionRecord, ...], str], Awaitable[None]]


class LockService:
    """The lock requests of one volume at its leader. It raises the errors of `VolumeService`."""

    def __init__(self, replica: VolumeReplica, clock: Clock, close: CloseSessions) -> None:
        """`close` is `VolumeService._close_for`."""
        self._replica = replica
        self._clock = clock
        self._close = close
        self._changed = trio.Event()  # set when a session reports or changes its locks

    async def lock(
        self,
        sid: SessionId,
        no: int,
        have: int,
        whole: int,
        asks: Sequence[LockRequestTuple],
        repeats: Sequence[LockRequestTuple] | None = None,
    ) -> LockReply:
        """Serve `vol.lock` and `vol.borrow`: apply the lock requests `asks` of session `sid`.

        `no` numbers the request, and `have` is the last entry that the session has. If `whole` is a
        table's number instead of 0, `asks` is a report of all the session's locks. The outcomes in
        the reply are None if the session must first report to the current table.

        `_lend` explains the reply's `loan`. Without outcomes, it holds the table's number.
        `repeats` are the only locks that the session would grant under a loan; None stands for all.
        """
        check(asks, whole=whole > 0)
        if repeats:
            check(repeats, whole=False)
        replica = self._replica
        term = self._replica.current_term()
        core = term.core
        recall = term.recall
        table = term.locks
        recall.touch(sid)
        deadline = self._clock.monotonic() + RECALL_WAIT
        granting = any(asked[0] in GRANTING for asked in asks)
        while True:
            await self._wait_may_answer(term, sid, deadline)
            # A report must name this table, and any other request must follow a report.
            if whole != table.number if whole else not table.has_reported(sid):
                return LockReply(
                    outcomes=None,
                    loan=table.number,
                    seq=core.seq,
                    entries=(),
                    leader=replica.number,
                )
            mark = core.batches_proposed  # See `_confirm_decision`.
            outcomes = table.known_outcomes(sid, no)  # None unless the request was resent
            if outcomes is None:
                if granting:
                    _require_current_leases(term, sid, have)
                if granting and await self._resolve_blockers(term, sid, asks, deadline):
                    continue
                table.note_client(sid, core.sessions[sid].name)
                outcomes = (table.report if whole else table.apply)(sid, no, asks)
                self._notify_change()
            break
        if whole:
            recall.locks_reported(sid)
        last_end = table.history.last_end
        is_recorded = granting and await _save_grants(term, sid, repeats)
        await self._confirm_decision(term, sid, mark)  # or a new leader could miss an unlock
        if not granting:
            return LockReply(outcomes, loan=0, seq=core.seq, entries=(), leader=replica.number)
        missed = replica.entries_for(sid, have, core.seq) or ()
        if repeats is None:  # The wait for a client may have ended after `_save_grants`.
            lends = not core.absences.ends
        else:  # The history of a session that has ended since then lacks the repeats.
            lends = is_recorded and last_end == table.history.last_end
        loan = _lend(term, sid) if lends else 0
        if loan != 0 and repeats is None:  # The leader will not see the borrower's grants.
            table.history.note_gap()
        return LockReply(outcomes, loan=loan, seq=core.seq, entries=missed, leader=replica.number)

    async def granted(
        self, sid: SessionId, have: int, tickets: Sequence[int], wait: float
    ) -> GrantedReply:
        """Serve `vol.granted`: wait until one of the session's queued requests is decided.

        `tickets` identify those requests. The reply begins with the decisions, which are () after
        `wait` seconds without one, and None if the session must first report its locks.
        """
        replica = self._replica
        term = self._replica.current_term()
        core = term.core
        table = term.locks
        term.recall.touch(sid)
        until = self._clock.monotonic() + wait
        while True:
            await self._wait_may_answer(term, sid, self._clock.monotonic() + RECALL_WAIT)
            if table.must_repeat_waits(sid):
                return GrantedReply(decided=None, seq=core.seq, entries=(), leader=replica.number)
            decisions = table.decided(sid, tickets)
            left = until - self._clock.monotonic()
            if decisions:
                break
            if left <= 0:
                return GrantedReply(decided=(), seq=core.seq, entries=(), leader=replica.number)
            blockers = table.blockers(sid)
            if dead := self._unresponsive(term, blockers):
                await self._close_dead(term, dead)
                continue
            # A successor keeps its predecessor's locks until it reports its own.
            term.recall.request_lock_reports(
                other for other in blockers if not table.has_reported(other)
            )
            await self._wait_for_change(left)
        mark = core.batches_proposed
        await term.history_keeper.save()
        await self._confirm_decision(term, sid, mark)
        missed = replica.entries_for(sid, have, core.seq) or ()
        return GrantedReply(decided=decisions, seq=core.seq, entries=missed, leader=replica.number)

    async def reclaim(
        self, sid: SessionId, lost: SessionId, asks: Sequence[LockRequestTuple]
    ) -> ReclaimReply:
        """Serve `vol.reclaim`: give `sid` the locks of `lost`, if they were uncontested."""
        check(asks, whole=True)
        term = self._replica.current_term()
        await self._confirm_decision(term, sid, term.core.batches_proposed)
        return ReclaimReply(term.locks.reclaim(sid, lost, asks), leader=self._replica.number)

    async def awaited(self) -> AwaitedReply:
        """Serve `vol.awaited`: whether a client may still return and ask `vol.reclaim`."""
        term = self._replica.current_term()
        term.locks.retain(term.core.sessions)
        return AwaitedReply(term.locks.history.is_awaiting, leader=self._replica.number)

    async def _wait_may_answer(self, term: LeaderTerm, sid: SessionId, deadline: float) -> None:
        """Wait until `sid` may see the current state, and drop the locks of closed sessions."""
        if sid not in term.core.sessions:
            await term.confirm_leadership()
        passive = term.recall.timers.is_passive(sid)
        await term.wait_may_answer(sid, deadline, Access.CHECKED if passive else Access.READ)
        if sid not in term.core.sessions:
            raise session_ended(sid, term.core.params, term.core.deletion)
        term.locks.retain(term.core.sessions)

    async def _confirm_decision(self, term: LeaderTerm, sid: SessionId, mark: int) -> None:
        """Prove leadership for a decision that was made when `mark` batches were proposed."""
        # A batch that was proposed after the decision, and was chosen, is proof enough.
        if term.core.batches_chosen <= mark:
            await term.confirm_leadership()
        await self._wait_may_answer(term, sid, self._clock.monotonic() + RECALL_WAIT)
        term.recall.touch(sid)

    async def _resolve_blockers(
        self, term: LeaderTerm, sid: SessionId, asks: Sequence[LockRequestTuple], deadline: float
    ) -> bool:
        """Close dead blockers, or wait for missing reports. Return whether to check again."""
        table = term.locks
        sessions = term.core.sessions
        unreported = table.unreported(sid)
        others = dict.fromkeys(unreported) | table.blockers(sid, asks)
        if dead := self._unresponsive(term, others):
            await self._close_dead(term, dead)
            return True
        if not unreported:
            return False
        left = deadline - self._clock.monotonic()
        if left <= 0:
            names = ", ".join(sessions[other].name or str(other) for other in unreported)
            raise Busy(f"{names} did not report their locks yet: try again")
        term.recall.request_lock_reports(unreported)
        await self._wait_for_change(left)
        return True

    def _unresponsive(
        self, term: LeaderTerm, sids: dict[SessionId, None]
    ) -> tuple[SessionRecord, ...]:
        """Those of `sids` that have timed out, and so no longer rely on any reply."""
        timers = term.recall.timers
        now = self._clock.monotonic()
        sessions = term.core.sessions
        return tuple(sessions[sid] for sid in sids if timers.idle_time(sid, now) > SESSION_TIMEOUT)

    async def _close_dead(self, term: LeaderTerm, dead: tuple[SessionRecord, ...]) -> None:
        """Close unresponsive sessions, which fences their later requests."""
        for session in dead:
            term.recall.expect_return(session.sid)
        await self._close(term, dead, "a conflicting lock request")

    def _notify_change(self) -> None:
        changed = self._changed
        self._changed = trio.Event()
        changed.set()

    async def _wait_for_change(self, timeout: float) -> None:
        """Wait until the table changes, for at most `timeout` seconds."""
        with trio.move_on_after(timeout):
            await self._changed.wait()


def _require_current_leases(term: LeaderTerm, sid: SessionId, have: int) -> None:
    """Raise `Busy` if the client has checked its request against an outdated table of leases."""
    leases = term.core.leases
    if have < leases.write_granted_at and any(other != sid for other in leases.writers):
        raise Busy("a write lease was granted that may cover the file: try again")


def _may_borrow(term: LeaderTerm, sid: SessionId) -> bool:
    table = term.locks
    if table.has_deferred(sid) or (term.core.absences.ends and term.recall.was_cut_off(sid)):
        return False  # The borrower would disregard the locks of absent clients.
    is_holder = sid in term.core.leases.writers
    return is_holder and table.has_reported(sid) and not table.history.is_awaiting


async def _save_grants(
    term: LeaderTerm, sid: SessionId, repeats: Sequence[LockRequestTuple] | None
) -> bool:
    """Bring the journal's record up to date. Return whether it has got `repeats` for a loan."""
    may_borrow = _may_borrow(term, sid)
    lent = repeats if repeats and may_borrow else ()
    for repeat in lent:
        term.locks.history.note_grant(*parts(sid, repeat))
    await term.history_keeper.save(for_loan=may_borrow and repeats is None)
    return bool(lent)


def _lend(term: LeaderTerm, sid: SessionId) -> int | tuple[int, ...]:
    """Let a lease holder decide lock requests itself; returns the `loan` of `vol.lock`.

    The holder of `/` borrows the whole table. A holder of subtrees borrows the locks of the files
    in them, except those that other sessions use, and reports before it returns a lease.

    The result is 0 for no loan, the lease epoch for the whole table, or else the inodes that the
    loan excludes.
    """
    leases = term.core.leases
    table = term.locks
    if not _may_borrow(term, sid):
        return 0
    if leases.holder:
        return leases.epoch if not term.recall.recalled and table.lend(sid) else 0
    excluded = table.locked_by_others(sid)
    if excluded is None:
        return 0
    table.note_subtree_loan(sid)
    return excluded
