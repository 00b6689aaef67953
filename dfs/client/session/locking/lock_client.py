"""A session's file locks: requested from the leader, or granted locally when that is safe.

The leader keeps the locks of all sessions in memory (`dfs.metadata.leader.locking.lock_service`). A
new leader knows none, so each session keeps its own table and *reports* it in full on demand.

One numbered `vol.lock` request is in flight at a time, and it carries all that were queued. Its
reply is final, as that of a commit is. A second task polls for the grants of blocked requests.

A grant is returned only when the view contains all earlier commits. An unlock does not wait,
because `dfs.client.data.filelocks` has already committed the writes made under the lock. Under
subtree leases that commit may be local, so the request task first waits for the journal.
"""

import errno
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

import trio

from dfs.base.ids import NO_SESSION, ROOT_INO, SessionId
from dfs.client.session.commit.committer import Committer
from dfs.client.session.commit.stranded import HeldLock
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.locking.local_locks import LocalLocks, PendingLockRequest
from dfs.client.session.locking.released_locks import ReleasedLocks, cover
from dfs.client.session.locking.repeated_locks import LoanLimit, RepeatedLocks, is_within
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.feed import Entries
from dfs.client.session.view.follower import JournalFollower
from dfs.errors import Busy, DfsError, Fenced, FsError, UnknownMethod
from dfs.volume.grants.leases import Lease
from dfs.volume.grants.lock_requests import (
    DONE,
    FREE,
    GRANTING,
    HAVE,
    LEAVE,
    MAX_REQUESTS,
    QUEUED,
    TEST,
    WAIT,
    LockResult,
    make_request,
    parts,
)
from dfs.volume.grants.locks import APPEND_LOCK_BIT, SHARED, LockTarget, RangeLock
from dfs.wire.methods import lock_rpc

log = logging.getLogger(__name__)

POLL_WAIT = 0.5  # seconds that the leader may hold a poll for grants
FALLBACK_SECONDS = 10.0  # until a leader without lock support is tried again


class LockMode(Enum):
    """Which side decides lock requests; ../README.md has the transitions."""

    REMOTE = auto()  # The leader decides.
    LENT = auto()  # The client decides under its write leases, where no other session has locks.
    FALLBACK = auto()  # The client decides, because the leader is too old to support locks.
    LOCAL = auto()  # The client decides, because the session is exclusive or on a restore point.


class LockReport(Enum):
    """Whether the leader knows this session's locks."""

    CURRENT = auto()  # It does.
    STALE = auto()  # It may not, so a report must be accepted before the next request is sent.
    DUE = auto()  # It does not, and a report is sent even if there is no request.


class LockLoan(NamedTuple):
    """The locks that the leader has lent to the holder of write leases."""

    leases: frozenset[Lease] = frozenset()  # Each lends the locks of its files while it serves.
    excluded: frozenset[int] = frozenset()  # files on which other sessions have or await locks
    limit: LoanLimit = None


class LockClient:
    """Takes, tests and releases file locks for the programs that use one session.

    When the session is lost, other clients may take its locks. The locks stay in this table, and
    requests wait. `dfs.client.reintegration` then either gets them back or calls `forfeit`.
    """

    def __init__(
        self,
        state: SessionState,
        follower: JournalFollower,
        guard: LeaseGuard,
        committer: Committer,
    ) -> None:
        self._state = state
        self._follower = follower
        self._own_leases = state.own_leases
        self._guard = guard
        self._committer = committer
        self._clock = state.clock
        self._local = LocalLocks()  # its table holds all granted locks, in every mode
        self._released = ReleasedLocks(state.pending)
        self._repeated = RepeatedLocks(state)
        self._mode = LockMode.LOCAL if state.exclusive else LockMode.REMOTE
        self._loan = LockLoan()  # in LENT
        self._fallback_until = 0.0  # in FALLBACK: a monotonic time
        self._report = LockReport.CURRENT
        self._reports_sent = 0
        self._leader_table_id = 1  # names the leader's table that a report is meant for
        # A request moves from `_unsent` to `_in_flight` and, if it must wait, to `_blocked`.
        self._unsent: deque[PendingLockRequest] = deque()
        self._in_flight: list[PendingLockRequest] = []
        self._blocked: dict[int, PendingLockRequest] = {}  # by ticket
        self._last_number = self._last_ticket = 0
        self._send_wakeup = trio.lowlevel.ParkingLot()
        self._poll_wakeup = trio.lowlevel.ParkingLot()
        self._poll = trio.CancelScope()
        self._on_holding: Callable[[bool], None] = lambda _holding: None
        state.hooks.holds_locks = lambda: self.any_held
        state.hooks.strand_locks = self._strand
        state.hooks.opened.append(self._on_opened)
        state.hooks.fenced.append(self._on_fenced)
        state.hooks.write_lease_stopped.append(self._end_loan)
        state.hooks.lock_report_wanted.append(self._report_now)

    async def request(self, what: int, target: LockTarget, lock: RangeLock) -> LockResult:
        """TAKE, WAIT for or TEST a lock; see `dfs.volume.grants.lock_requests`.

        A cancelled caller does not get the lock. Raises `FsError` EIO if no majority answers.
        """
        self._state.check()
        if what != TEST and (lock.kind == SHARED or target.flock):  # It may replace a stronger one.
            self._note_release(target, lock)
        if what != TEST and self._decides(what, target, lock) and self._local.take(target, lock):
            self._note_grant(target)
            return DONE  # fast path
        pending = self._start(what, target, lock)
        try:
            await pending.wait()
        except trio.Cancelled:
            self._withdraw(pending)
            raise
        if what != TEST and pending.outcome == DONE:
            self._note_grant(target)
        return pending.outcome

    def watch_holding(self, callback: Callable[[bool], None]) -> None:
        """Pass True before a program learns that it has a lock, and False after the last unlock."""
        self._on_holding = callback
        if self._is_holding():
            callback(True)

    def _is_holding(self) -> bool:
        return any(not target.ino & APPEND_LOCK_BIT for target, _ in self._local.table.held())

    def _note_grant(self, target: LockTarget) -> None:
        if not target.ino & APPEND_LOCK_BIT:  # No program knows of that lock.
            self._on_holding(True)

    def unlock(self, target: LockTarget, lock: RangeLock) -> None:
        """Unlock a range; the leader is notified in the background."""
        self._note_release(target, lock)
        if self.answers_locally(target.ino):
            self._local.free(target, lock)
        else:
            self._local.table.drop(target, lock)  # A report that is sent first must not include it.
            self._start(FREE, target, lock)
        if not self._is_holding():
            self._on_holding(False)

    def _note_release(self, target: LockTarget, lock: RangeLock) -> None:
        if self._state.pending.volatile:
            held = self._local.table.at(target)
            self._released.note(target, [each for each in held if each.owner == lock.owner])

    def keep_local(self) -> None:
        """Decide all requests locally, so that locks only apply within this session."""
        self._mode = LockMode.LOCAL

    @property
    def is_local(self) -> bool:
        """Whether the locks only ever apply within this session."""
        return self._mode is LockMode.LOCAL

    @property
    def any_held(self) -> bool:
        """Whether a program of this session has a lock."""
        return bool(self._local.table)

    def __bool__(self) -> bool:
        """Whether any lock is held or requested in this session."""
        return bool(self._local.table or self._blocked or self._unsent or self._in_flight)

    def holds(self, target: LockTarget, owner: int) -> bool:
        """Whether this owner has a lock on the target."""
        return owner in [lock.owner[1] for lock in self._local.table.at(target)]

    def locks_on(self, ino: int) -> list[tuple[LockTarget, RangeLock]]:
        """All `fcntl` and `flock` locks of this session on a file."""
        targets = LockTarget(ino, False), LockTarget(ino, True)
        return [(target, lock) for target in targets for lock in self._local.table.at(target)]

    def held_and_awaited(self) -> Iterator[tuple[LockTarget, RangeLock, bool]]:
        """All locks of this session, each with whether its owner is still waiting for it."""
        table = self._local.table
        yield from ((target, lock, False) for target, lock in table.held())
        yield from ((target, lock, True) for _, target, lock in table.waiting())
        for pending in (*self._blocked.values(), *self._in_flight, *self._unsent):
            if pending.request[0] == WAIT and not pending.abandoned:
                yield *parts(NO_SESSION, pending.request), True

    def adopt(self, held: Sequence[tuple[LockTarget, RangeLock]]) -> None:
        """Take over the locks of the predecessor session."""
        for target, lock in held:
            self._local.table.put(target, lock)
            self._note_grant(target)
        if self._mode is not LockMode.LOCAL:
            self._report = LockReport.DUE if held else LockReport.STALE

    async def reclaim(self, lost: SessionId, held: Sequence[HeldLock]) -> bool:
        """Take the locks of the ended session `lost`, unless another session has had one since.

        Returns whether this session now has them. Raises `DfsError`.

        The locks must not be reported before the leader has agreed, because it accepts a report
        unchecked. Their new owner would have a rival, and could not even downgrade its own lock.
        """
        while True:
            reports = self._reports_sent
            if not await self._ask_to_reclaim(lost, held):
                return False
            if reports == self._reports_sent:  # Otherwise a report may have released them again.
                self.adopt(held)
                return True

    async def _ask_to_reclaim(self, lost: SessionId, held: Sequence[HeldLock]) -> bool:
        state = self._state
        await self.request(TEST, *held[0])  # Its reply follows all reports that are due or sent.
        asks = tuple(make_request(HAVE, 0, target, lock) for target, lock in held)
        generation = state.generation
        request = lock_rpc.ReclaimRequest(state.volume, sid=state.sid, lost=lost, asks=asks)
        try:
            reply = await state.router.ask(lock_rpc.RECLAIM, request, timeout=ATTEMPT_TIMEOUT)
        except UnknownMethod:  # COMPAT(0.4): that leader remembers no grants.
            return False
        if not state.is_current(generation):  # Its successor has not inherited these locks.
            raise Busy("the session was lost while it reclaimed its locks: try again")
        return bool(reply.uncontested)

    def forfeit(self, error: FsError) -> None:
        """Give up all locks, and fail all requests."""
        for pending in self._take_requests():
            pending.resolve(error)
        self._local = LocalLocks()
        if self._mode is not LockMode.LOCAL:
            self._report_now()

    def wake(self) -> None:
        """Start sending, because session recovery has finished."""
        self._send_wakeup.unpark_all()

    def answers_locally(self, ino: int) -> bool:
        """Whether this file's requests need no leader, apart from those beyond a `LoanLimit`."""
        if self._unsent or self._report is LockReport.DUE:
            return False
        if self._mode is LockMode.LENT:
            return self._lends(self._loan, ino)
        return self._is_standalone

    def _decides(self, what: int, target: LockTarget, lock: RangeLock) -> bool:
        """Whether a new request is decided immediately and without the leader."""
        limit = self._loan.limit
        is_limited = limit is not None and self._mode is LockMode.LENT
        if is_limited and not is_within(limit, what, target, lock):
            return False
        return self.answers_locally(target.ino)

    def _lends(self, loan: LockLoan, ino: int) -> bool:
        """Whether a loan has the locks of this file, under a lease that may serve now."""
        if ino in loan.excluded:
            return False
        found = self._guard.protectors((ino,))
        return bool(found) and found[0].row in loan.leases

    @property
    def _is_lent(self) -> bool:
        """Whether the locks of all files are lent, so that no request needs the leader."""
        own = self._own_leases.volume
        if self._mode is not LockMode.LENT or own is None or self._loan.limit is not None:
            return False
        return own.row in self._loan.leases and not own.stopped

    def _end_loan(self) -> None:
        """Report the locks, because a subtree lease can only be returned afterwards.

        The lease on `/` need not wait. The leader records that loan, and asks for the report before
        it decides another session's request.
        """
        if self._state.locks_on_loan:
            self._report_now()

    @property
    def _is_standalone(self) -> bool:
        if self._mode is LockMode.FALLBACK:
            return self._clock.monotonic() < self._fallback_until
        return self._mode is LockMode.LOCAL

    # ------------------------------------------------------------------ the queues

    def _start(self, what: int, target: LockTarget, lock: RangeLock) -> PendingLockRequest:
        self._last_ticket += 1
        pending = PendingLockRequest(make_request(what, self._last_ticket, target, lock))
        if self._decides(what, target, lock):
            self._local.submit(pending)
        else:
            self._unsent.append(pending)
            self._send_wakeup.unpark_all()
        return pending

    def _requeue(self, requests: Iterable[PendingLockRequest]) -> None:
        """Put requests at the front of the queue, except those whose caller was cancelled."""
        wanted = [each for each in requests if each.request[0] == FREE or not each.abandoned]
        self._unsent.extendleft(reversed(wanted))

    def _withdraw(self, pending: PendingLockRequest) -> None:
        """Drop a cancelled request. If it is in flight, `_on_result` drops it instead."""
        if self._local.withdraw(pending):
            return
        if pending in self._unsent:
            self._unsent.remove(pending)
        elif self._blocked.pop(pending.ticket, None) is not None:
            self._leave_leader_queue(pending)

    def _leave_leader_queue(self, pending: PendingLockRequest) -> None:
        self._unsent.append(PendingLockRequest((LEAVE, *pending.request[1:])))
        self._send_wakeup.unpark_all()

    def _fail_requests(self, error: FsError) -> None:
        for pending in (*self._in_flight, *self._unsent):
            pending.resolve(error)
        self._in_flight = []
        self._unsent.clear()

    def _report_now(self) -> None:
        self._report = LockReport.DUE
        self._send_wakeup.unpark_all()

    def _on_opened(self) -> None:
        self._send_wakeup.unpark_all()
        self._poll_wakeup.unpark_all()

    def _strand(self) -> list[HeldLock]:
        """Return the locks that programs rely on, when the session is lost."""
        released = self._released.take()
        if self._mode in (LockMode.LOCAL, LockMode.FALLBACK):  # They never excluded other clients.
            return []
        locks = (*released, *self._local.table.held())
        return cover((target, lock) for target, lock in locks if not target.ino & APPEND_LOCK_BIT)

    def _take_requests(self) -> list[PendingLockRequest]:
        """Remove all undecided requests, and return them in the order of their arrival."""
        found = [*self._local.drain(), *self._in_flight, *self._blocked.values(), *self._unsent]
        found.sort(key=lambda pending: pending.ticket)
        self._unsent.clear()
        self._in_flight = []
        self._blocked = {}
        self._poll.cancel()
        return found

    def _on_fenced(self, _discard: bool, _inos: set[int]) -> None:
        """Keep the locks and the requests for the next session, if there will be one."""
        state = self._state
        if state.end_reason:
            self.forfeit(FsError(state.end_reason, errno.EIO))
            return
        if state.active:  # The volume was rolled back before this session opened.
            return
        if self._mode is LockMode.LOCAL:  # The leader has no part in these locks.
            return
        self._unsent.extend(pending for pending in self._take_requests() if not pending.abandoned)
        if self._mode is LockMode.LENT:
            self._mode = LockMode.REMOTE
        state.locks_on_loan = False
        # The next session may inherit more locks than are still held, and a report releases those.
        relied_on = self._local.table or (state.stranded is not None and state.stranded.locks)
        self._report = LockReport.DUE if relied_on else LockReport.CURRENT

    # ------------------------------------------------------------------ the request task

    async def send_requests(self) -> None:
        """Work off the unsent requests and the due reports, until cancelled."""
        state = self._state
        while True:
            due = self._report is LockReport.DUE
            if not (state.active and state.recovery.recovered and (self._unsent or due)):
                await self._send_wakeup.park()
            elif self._is_lent or (self._is_standalone and not due):
                try:
                    if self._is_lent and not state.freshness.is_fresh:
                        await state.wait_fresh(self._clock.monotonic() + state.deadline)
                        continue
                except FsError as e:
                    self._fail_requests(e)
                if self._report is LockReport.DUE:  # The report waits for the end of the loan.
                    self._report = LockReport.STALE
                while self._unsent:
                    self._local.submit(self._unsent.popleft())
            else:
                await self._send()

    async def _send(self) -> None:
        """Send a report if one is needed, or else unsent requests, and retry until the reply."""
        state = self._state
        if self._mode is not LockMode.REMOTE:  # Other sessions may have locks from now on.
            self._mode, self._report = LockMode.REMOTE, LockReport.STALE
            self._requeue(self._local.drain())
        is_report = self._report is not LockReport.CURRENT
        if is_report:
            self._report = LockReport.STALE
            self._reports_sent += 1
            items = tuple(make_request(HAVE, 0, *held) for held in self._local.table.held())
        else:
            count = min(MAX_REQUESTS, len(self._unsent))
            self._in_flight = [self._unsent.popleft() for _ in range(count)]
            items = tuple(pending.request for pending in self._in_flight)
        self._last_number += 1
        table_id = self._leader_table_id if is_report else 0
        generation = state.generation
        give_up = self._clock.monotonic() + state.deadline
        attempt = 0
        wanted = {item[2] for item in items if item[0] in GRANTING}
        may_release = is_report or self._local.table or any(item[0] == FREE for item in items)
        while state.is_current(generation):
            try:
                if may_release and state.pending.lease_kind is WriteLeaseKind.SUBTREES:
                    await self._committer.commit_pending()
                if wanted:  # The holder of a write lease may have granted locks that only it knows.
                    await self._guard.recall_writers(wanted)
                if not state.is_current(generation):
                    return
                request = lock_rpc.LockRequest(
                    volume=state.volume,
                    sid=state.sid,
                    no=self._last_number,
                    have=state.view.seq,
                    whole=table_id,
                    asks=items,
                )
                # A lease that is granted after this request is not part of the loan in its reply.
                rows = [own.row for own in self._own_leases.subtrees.values()]
                reply, limit = await self._repeated.send(request)
                state.router.note_leader(reply.leader)
                if not await self._catch_up(reply.seq, reply.entries, generation):
                    return
            except Fenced as e:
                state.lose(str(e), generation)
            except UnknownMethod:
                self._fall_back_to_local()
                return
            except DfsError as e:
                log.debug("locks of volume %s: %s", state.volume.hex(), e)
                if self._state.grace.is_over(give_up) or state.is_refused:
                    self._report = LockReport.DUE  # The outcome of the request is unknown.
                    self._fail_requests(state.router.no_quorum(state.deadline, e))
                    return
                attempt += 1
                await state.router.back_off(attempt)
            else:
                loan = reply.loan
                if reply.outcomes is None:  # The leader needs a report first, and names its table.
                    assert isinstance(loan, int)  # noqa: S101 - only outcomes come with inodes
                    self._on_report_needed(table_id=loan)
                elif is_report:
                    self._on_report_accepted()
                else:
                    self._on_results(reply.outcomes)
                    if isinstance(loan, tuple):
                        self._borrow_subtrees(rows, wanted, excluded=loan, limit=limit)
                    elif loan:
                        self._borrow_volume(epoch=loan, limit=limit)
                return

    async def _catch_up(self, seq: int, received: Entries, generation: int) -> bool:
        """Advance the view to entry `seq`; returns False if the session has ended."""
        state = self._state
        if state.is_current(generation):
            await self._follower.absorb(received)
        while state.is_current(generation):
            if state.view.seq >= seq:
                return True
            await state.freshness.request_refresh().wait()
        return False

    def _on_report_needed(self, table_id: int) -> None:
        sent = self._in_flight
        self._in_flight = []
        self._report = LockReport.DUE
        self._leader_table_id = table_id
        self._requeue(sent)

    def _on_report_accepted(self) -> None:
        self._report = LockReport.CURRENT
        if self._state.locks_on_loan:
            self._state.locks_on_loan = False
            self._state.commit_wakeup.unpark_all()
        blocked, self._blocked = self._blocked, {}  # The leader has dropped these requests.
        self._requeue(blocked.values())

    def _on_results(self, results: Sequence[LockResult]) -> None:
        sent = self._in_flight
        self._in_flight = []
        for pending, result in zip(sent, results, strict=True):
            self._on_result(pending, result)

    def _borrow_volume(self, epoch: int, limit: LoanLimit) -> None:
        """Accept the loan for the lease on `/`, whose own grant may still be on its way."""
        if self._blocked:  # The grant of a lock has not arrived yet, so the local table is wrong.
            self._report_now()
            return
        row = Lease(sid=self._state.sid, root=ROOT_INO, write=True, epoch=epoch)
        self._mode = LockMode.LENT
        self._loan = LockLoan(frozenset({row}), limit=limit)

    def _borrow_subtrees(
        self, rows: Iterable[Lease], wanted: set[int], excluded: Sequence[int], limit: LoanLimit
    ) -> None:
        """Accept the loan for these subtree leases, if it would have served the request."""
        if self._blocked or self._report is not LockReport.CURRENT or self._own_leases.is_stopping:
            return
        leases = frozenset(row for row in rows if row.write and not row.shared)
        loan = LockLoan(leases, frozenset(excluded), limit)
        if any(self._lends(loan, ino) for ino in wanted):
            self._mode = LockMode.LENT
            self._loan = loan
            self._state.locks_on_loan = True

    def _on_result(self, pending: PendingLockRequest, result: LockResult) -> None:
        what = pending.request[0]
        table = self._local.table
        target, lock = parts(NO_SESSION, pending.request)
        if what == FREE:
            table.drop(target, lock)
        elif what == LEAVE:
            if result != DONE:  # The lock was granted first. A report without it releases it.
                self._report_now()
        elif what == TEST:
            pending.decide(result)
        elif result == DONE and pending.abandoned:
            self._report_now()
        elif result == DONE:
            table.put(target, lock)
            self._repeated.note_grant(target, lock)
            pending.decide(DONE)
        else:
            if target.flock:  # Converting an `flock` lock releases the old one first.
                table.drop(target, lock)
                if not self._is_holding():
                    self._on_holding(False)
            if result != QUEUED:
                pending.decide(result)
            elif pending.abandoned:
                self._leave_leader_queue(pending)
            else:
                self._blocked[pending.ticket] = pending
                self._poll.cancel()  # The next poll includes this ticket.
                self._poll_wakeup.unpark_all()

    def _fall_back_to_local(self) -> None:
        self._mode, self._report = LockMode.FALLBACK, LockReport.STALE
        self._fallback_until = self._clock.monotonic() + FALLBACK_SECONDS
        self._requeue([*self._blocked.values(), *self._in_flight])
        self._in_flight = []
        self._blocked = {}

    # ------------------------------------------------------------------ the grant task

    async def poll_grants(self) -> None:
        """Poll the leader while requests are blocked, until cancelled."""
        state = self._state
        attempt = 0
        while True:
            if not (state.active and self._blocked and self._report is LockReport.CURRENT):
                await self._poll_wakeup.park()
                continue
            generation = state.generation
            with trio.CancelScope() as self._poll:
                try:
                    await self._poll_once()
                    attempt = 0
                except Fenced as e:
                    state.lose(str(e), generation)
                except DfsError as e:
                    log.debug("locks of volume %s: %s", state.volume.hex(), e)
                    if isinstance(e, UnknownMethod):
                        self._report_now()
                    attempt += 1
                    await state.router.back_off(attempt)

    async def _poll_once(self) -> None:
        state = self._state
        generation = self._state.generation
        reports = self._reports_sent
        request = lock_rpc.GrantedRequest(
            volume=state.volume,
            sid=state.sid,
            have=state.view.seq,
            tickets=tuple(self._blocked),
            wait=POLL_WAIT,
        )
        reply = await state.router.ask(
            lock_rpc.GRANTED, request, timeout=POLL_WAIT + ATTEMPT_TIMEOUT
        )
        state.router.note_leader(reply.leader)
        decided = reply.decided
        if decided is None and reports == self._reports_sent:  # The leader needs a report.
            self._report_now()
            await state.router.back_off(8)
        if not decided or not await self._catch_up(reply.seq, reply.entries, generation):
            return
        if state.lease_table.shared:
            waited = [self._blocked[ticket] for ticket, _ in decided if ticket in self._blocked]
            await self._guard.end_lock_wait(
                {parts(NO_SESSION, each.request)[0].ino for each in waited}
            )
        if not state.is_current(generation):
            return
        if reports != self._reports_sent or self._report is not LockReport.CURRENT:
            return  # A report omits these grants, and the leader releases what a report omits.
        for ticket, granted in decided:
            if (pending := self._blocked.pop(ticket, None)) is not None:
                if granted:
                    self._local.table.put(*parts(NO_SESSION, pending.request))
                pending.decide(DONE if granted else errno.EDEADLK)
