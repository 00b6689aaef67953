"""Waiting for lease holders: flushes, recalls and revocations.

`write_lease.py` has the rules and timeouts; this module has the tasks and the waiting. There is no
await between a check and its consequence, whether the check is that a session may be answered or
that a session has timed out.

In a *flush*, a holder commits the operations that it has acknowledged, and keeps its lease. In a
*recall*, it must also return the lease. A *revocation* closes the session of a holder that does not
obey a recall. The leader's demands travel as *notices* in the replies to a session's long polls
(*watches*), and a *ticket* numbers each demand (`notices.py`).

A *row* is one lease in the lease table. That table is `partitioned` while subtree leases exist, and
its `holder` has the write lease on `/`. Session ID 0 stands for no session.
"""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from enum import Enum, auto

import trio

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, ROOT_INO, Ino, SessionId
from dfs.errors import Busy, DfsError
from dfs.metadata.leader.clients.open_orphans import REPORT_TIMEOUT
from dfs.metadata.leader.commit.requests import Close, Request, RevokeLease
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.notices import HolderNotices
from dfs.metadata.leader.leases.turns import FileTurns
from dfs.metadata.leader.leases.write_lease import (
    BACKOFF_MIN,
    SESSION_TIMEOUT,
    LeaseTimers,
    lease_busy,
)
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.system.scheduling.future import ResultWaiter
from dfs.volume.grants.leases import Lease, LeaseNeed
from dfs.wire.methods.watch_rpc import LeaseNotice, Need
from dfs.wire.volume_fields import VolumeLeaseState

log = logging.getLogger(__name__)

RECALL_WAIT = 1.0  # seconds that a request waits; shorter than a forwarding replica's timeout
POLL_INTERVAL = 1.0  # seconds between checks of a recalled lease
RETRY_DELAY = 1.0  # seconds after a revocation that failed
OUTAGE = 10.0  # seconds without any request; a client that can reach the leader is never that quiet
MAX_SUCCEEDED = 100  # succeeded sessions; their requests wait for only a few seconds


class Access(Enum):
    """Which leases of other sessions block a request."""

    JOURNAL = auto()  # None, because the request needs only the journal.
    CHECKED = auto()  # The write lease on `/`. The client itself respects subtree leases.
    UNSHARED = auto()  # COMPAT(0.3): that lease, and the shared ones.
    READ = auto()  # All write leases.
    WRITE = auto()  # All leases.


class LeaseRecall:
    """The recall state of one volume during one term. It also requests lock reports."""

    def __init__(
        self,
        core: LeaderCore,
        clock: Clock,
        nursery: trio.Nursery,
        submit: Callable[[Request], Awaitable[object]],
        alert: Callable[[SessionId], None],
        begin_absence: Callable[[SessionId], None],
    ) -> None:
        """`submit` is `LeaderTerm.execute`; `alert` makes a session's watches return at once."""
        self.timers = LeaseTimers(clock.monotonic())
        self.notices = HolderNotices(clock.time_ns())
        self._turns = FileTurns()
        self._core = core
        self._table = core.leases
        self._clock = clock
        self._nursery = nursery
        self._submit = submit
        self._alert = alert
        self._begin_absence = begin_absence
        self._waiting: dict[ResultWaiter[bool], None] = {}
        self._succeeded: deque[SessionId] = deque(maxlen=MAX_SUCCEEDED)
        self._report_notified: dict[SessionId, bool] = {}  # must report locks -> was notified
        self._revoking: set[SessionId] = set()  # holders that `_revoke_when_due` watches
        self._ended = False
        self._contact_at = self._wanted_at = clock.monotonic()  # the last request, and recall
        self._returned_at: dict[SessionId, float] = {}  # sessions whose clients were cut off lately
        self._return_expected_until = -math.inf
        if core.absences.ends:  # The previous leader has expected these clients.
            self._return_expected_until = clock.monotonic() + REPORT_TIMEOUT
            # Only that leader knew which of the other clients were cut off with them.
            self._returned_at = dict.fromkeys(core.sessions, clock.monotonic())

    def touch(self, sid: SessionId) -> None:
        """Record that a request of the session arrived or is being answered."""
        self.timers.touch(sid, self._note_contact(sid))
        self.end_turn(sid)

    def end_turn(self, sid: SessionId) -> None:
        """Let the next session have the files for which it was the turn of `sid`."""
        if self._turns:
            self._turns.served(sid, self._clock.monotonic())
            self.wake()

    def heartbeat(self, sid: SessionId) -> None:
        """Like `touch`, for a passive watch."""
        self.timers.heartbeat(sid, self._note_contact(sid))

    def note_sending(self, sid: SessionId) -> None:
        """Record a session's report that its writes cross a slow link."""
        has_write_lease = sid in self._table.writers
        self.timers.note_sending(sid, self._clock.monotonic(), has_write_lease=has_write_lease)

    def busy_error(self, holder: SessionId) -> Busy:
        """The error for a request that has waited for a holder in vain."""
        is_sending = self.timers.is_sending(holder, self._clock.monotonic())
        return lease_busy(holder, is_sending=is_sending)

    def _note_contact(self, sid: SessionId) -> float:
        """Return the time. The first session to return from an outage must not evict the others."""
        now = self._clock.monotonic()
        if now - self._contact_at > OUTAGE and self.timers.last_seen_ago(sid, now) is not None:
            self.timers.restart(now)
        self._contact_at = now
        if self.timers.silence(sid, now) > OUTAGE and sid in self._core.sessions:
            self.note_return(sid)
        return now

    def note_return(self, sid: SessionId) -> None:
        """Record that the session's client reaches the leader again."""
        now = self._clock.monotonic()
        returns = self._returned_at.items()
        self._returned_at = {other: at for other, at in returns if now - at < SESSION_TIMEOUT}
        self._returned_at[sid] = now

    def was_cut_off(self, sid: SessionId) -> bool:
        """Whether the session's client is cut off, or has been within `SESSION_TIMEOUT`."""
        now = self._clock.monotonic()
        has_just_returned = now - self._returned_at.get(sid, -math.inf) < SESSION_TIMEOUT
        return has_just_returned or self.timers.silence(sid, now) > OUTAGE

    def succeeded(self, sid: SessionId) -> None:
        """Record that `sid` has a successor, whose lease its late requests must not recall."""
        self._succeeded.append(sid)

    # ------------------------------------------------------------------ what replies tell

    def lease_state(self, sid: SessionId) -> VolumeLeaseState:
        """Describe the write lease on `/` in a reply to `sid`, and mark its notice as sent.

        The notice asks the holder of `/` to return it, and other sessions to report their locks.
        """
        core = self._core
        if sid != core.holder:
            must_report = sid in self._report_notified
            if must_report:
                self._report_notified[sid] = True
            return VolumeLeaseState(core.epoch, holder=core.holder, wanted=must_report)
        recall = self.timers.recalls.get(sid)
        if recall is not None:
            recall.sent = True
        return VolumeLeaseState(core.epoch, holder=core.holder, wanted=recall is not None)

    def notice(self, sid: SessionId) -> LeaseNotice:
        """What a reply to `vol.tail` asks of a lease holder."""
        recall = self.timers.recalls.get(sid)
        return self.notices.for_holder(sid, {} if recall is None else recall.roots)

    @property
    def recalled(self) -> bool:
        """Whether the holder of `/` must return its lease."""
        return self._core.holder in self.timers.recalls

    def request_lock_reports(self, sids: Iterable[SessionId]) -> None:
        """Ask sessions to report their locks; see `../locking/lock_service.py`."""
        for sid in sids:
            if sid not in self._report_notified:
                self._report_notified[sid] = False
                self._alert(sid)

    def locks_reported(self, sid: SessionId) -> None:
        """Record that a session has reported its locks."""
        self._report_notified.pop(sid, None)

    def has_notice(self, sid: SessionId) -> bool:
        """Whether a reply to `sid` would carry a notice that the session does not have yet."""
        if self.notices.is_unanswered(sid):
            return True
        if sid == self._core.holder:
            return self.recalled and not self.timers.recalls[sid].sent
        return not self._report_notified.get(sid, True)

    # ------------------------------------------------------------------ grants

    def grant_delay(self, sid: SessionId) -> float:
        """Seconds until `sid` may get the write lease on `/`, if no other session is active."""
        if self._core.lessee:
            return SESSION_TIMEOUT
        sessions = self._core.sessions
        exclusive = sessions[sid].mode == EXCLUSIVE
        wait = self.timers.grant_delay(sid, sessions, self._clock.monotonic(), exclusive=exclusive)
        return max(wait, BACKOFF_MIN) if self._waiting or self._table.partitioned else wait

    def recall_abandoned(self) -> None:
        """Recall the subtree leases of long-dead sessions, which block leases above them."""
        now = self._clock.monotonic()
        if now - self._contact_at > OUTAGE:
            return  # These leases block no client, and their holders may all be cut off together.
        table = self._table
        for holder in table.by_session if table.partitioned else ():
            if self.timers.idle_time(holder, now) > REPORT_TIMEOUT:
                self._recall(table.of(holder))

    def may_grant_subtree(
        self, sid: SessionId, root: Ino, *, write: bool, shared: bool = False
    ) -> bool:
        """Whether a subtree lease would not be recalled at once."""
        sessions = self._core.sessions
        if any(session.mode == EXCLUSIVE for session in sessions.values()):
            return False
        if self._turns.wait_time(root, sid, self._clock.monotonic()):
            return False
        others = [other for other in sessions if other != sid] if write else ()
        return self.timers.may_grant_subtree(root, others, self._clock.monotonic(), shared=shared)

    # ------------------------------------------------------------------ waiting

    def may_answer(self, sid: SessionId, access: Access) -> bool:
        """Whether `wait_may_answer` would return at once."""
        blocked = self._ended or self._blocker(sid, access)
        return not blocked and not self._core.is_being_fenced(sid)

    def _blocker(self, sid: SessionId, access: Access) -> SessionId:
        """A session whose lease or pending grant blocks the request, or 0."""
        if access is Access.JOURNAL:
            return NO_SESSION
        lessee = self._core.lessee
        if lessee not in (0, sid):
            return lessee
        if access is Access.CHECKED or not self._table.partitioned:
            return NO_SESSION
        return next((row.sid for row in self._blocking_rows(sid, access)), NO_SESSION)

    def _blocking_rows(self, sid: SessionId, access: Access) -> list[Lease]:
        table = self._table
        if access is Access.CHECKED and not table.holder:
            return []
        if access is Access.UNSHARED and not table.holder:
            return [row for rows in table.shared.values() for row in rows.values()]
        holders = table.by_session if access is Access.WRITE else table.writers
        rows = (row for other in holders if other != sid for row in table.of(other))
        return [row for row in rows if row.write or access is Access.WRITE]

    async def wait_may_answer(self, sid: SessionId, deadline: float, access: Access) -> None:
        """Wait until no lease blocks `sid`, and recall those that do.

        Also, `sid` must not be about to be fenced. There is no await after the successful check.
        Returns too when the term ends. Raises `Busy` at the monotonic time `deadline`.
        """
        while not (self._ended or self.may_answer(sid, access)):
            if (blocker := self._blocker(sid, access)) and sid not in self._succeeded:
                self._recall(self._blocking_rows(sid, access), sid)
                if self._table.partitioned:
                    self.timers.pause_subtree_grants(self._clock.monotonic())
            await self._wait(deadline, blocker)

    async def satisfy(
        self, sid: SessionId, needs: Sequence[Need], deadline: float, *, shared: bool = False
    ) -> None:
        """Wait until the other holders of these roots have flushed or returned their leases.

        A flush puts everything into the journal that was acknowledged before this call. A holder
        that does not flush in time is recalled, which ends in a revocation if it is dead. Returns
        when the term ends, and raises `Busy` at the monotonic time `deadline`. The holders of
        shared leases flush only with `shared`, because readers name their oplocks instead.
        """
        file = next((want for _, want, need in needs if need == LeaseNeed.TURN), None)
        if file is None:
            await self._satisfy(sid, needs, deadline, shared=shared)
            return
        turns = self._turns
        is_called = False
        turns.begin_wait(file, sid)
        try:
            while not (is_called or self._ended):
                await self._satisfy(sid, needs, deadline, turn_for=file)
                now = self._clock.monotonic()
                # Another task of the session may have got the lease. Those ahead then wait for its
                # return, and that waits for the commit which has sent this request.
                is_holder = self._table.writer_at(file) == sid
                if is_holder or not (ahead := turns.wait_time(file, sid, now)):
                    is_called = True
                elif now < deadline:
                    await self._wait_until(min(deadline, now + ahead))
                else:
                    raise Busy("other sessions have asked for the file earlier: try again")
        finally:
            turns.end_wait(file, sid, self._clock.monotonic(), is_called=is_called)
            self.wake()

    async def _satisfy(
        self,
        sid: SessionId,
        needs: Sequence[Need],
        deadline: float,
        *,
        shared: bool = False,
        turn_for: Ino | None = None,
    ) -> None:
        table = self._table
        notices = self.notices
        core = self._core
        tickets: dict[SessionId, int] = {}  # A successor inherits its predecessor's roots.
        due: dict[SessionId, int] = {}  # the operation up to which a holder must commit
        while not self._ended:
            late = self._clock.monotonic() >= deadline
            blocker = NO_SESSION
            for root, want, need in needs:
                for row in [r for r in table.at(root).values() if r.sid != sid]:
                    holder = row.sid
                    if need != LeaseNeed.RECALL:
                        # The leases on one root are of one kind, so none needs a flush.
                        if not row.write or (row.shared and not shared):
                            break
                        if holder in tickets and holder not in due:
                            due |= notices.answer(holder, tickets[holder])
                        if holder in due and core.sessions[holder].no >= due[holder]:
                            continue
                    blocker = holder
                    if need == LeaseNeed.RECALL or late or not self._flushes(holder):
                        if sid not in self._succeeded:
                            self._recall([row], sid, want, in_turn=root == turn_for)
                    elif holder not in tickets:
                        share = (root, want) if need == LeaseNeed.SHARE else None
                        tickets[holder] = self.post_ticket(holder, share, _files_in(needs))
            if not blocker:
                return
            if late:
                raise self.busy_error(blocker)
            await self._wait_until(deadline)

    async def flush_all(self, sid: SessionId, deadline: float) -> None:
        """`satisfy`, for a flush of all subtree write leases."""
        if self._table.partitioned:
            rows = self._blocking_rows(sid, Access.READ)
            needs = [(root, 0, LeaseNeed.FLUSH) for root in dict.fromkeys(row.root for row in rows)]
            await self.satisfy(sid, needs, deadline, shared=True)

    def post_ticket(
        self, holder: SessionId, share: tuple[Ino, Ino] | None = None, files: Collection[Ino] = ()
    ) -> int:
        """Ask a holder to flush; see `HolderNotices.post`."""
        ticket = self.notices.post(holder, share, files)
        self._alert(holder)
        return ticket

    def recall_shared(self, holders: Iterable[SessionId], by: SessionId) -> None:
        """Recall the shared leases of these sessions."""
        if by not in self._succeeded:
            self._recall([row for sid in holders for row in self._table.of(sid) if row.shared], by)

    async def wait_for_change(self, deadline: float) -> None:
        """Wait for `wake` or the monotonic time `deadline`. Raises `Busy` if the term has ended."""
        await self._wait_until(deadline)
        if self._ended:
            raise Busy("the volume has another leader: try again")

    def _flushes(self, holder: SessionId) -> bool:
        """Whether the holder understands notices. COMPAT(0.2): older ones only know recalls."""
        return holder != self._table.holder or self.timers.is_passive(holder)

    def acknowledge(self, sid: SessionId, ticket: int, op: int) -> None:
        """Record a holder's answer to a notice; see `HolderNotices.acknowledge`."""
        if self.notices.acknowledge(sid, ticket, op):
            self.wake()

    async def _wait(self, deadline: float, blocker: SessionId) -> None:
        if deadline <= self._clock.monotonic():
            raise self.busy_error(blocker)
        await self._wait_until(deadline)

    async def _wait_until(self, deadline: float) -> None:
        waiter: ResultWaiter[bool] = ResultWaiter()
        self._waiting[waiter] = None
        try:
            with trio.move_on_after(max(0.0, deadline - self._clock.monotonic())):
                await waiter.wait()
        finally:
            self._waiting.pop(waiter, None)

    def wake(self) -> None:
        """Make the waiting requests check their condition again."""
        for waiter in self._waiting:
            waiter.set(True)

    def leases_changed(self) -> None:
        """React to a grant, return or revocation."""
        held = self._table.by_session
        self.timers.leases_changed(held, self._clock.monotonic())
        self.notices.retain(held)
        self.wake()

    def end(self) -> None:
        """Release the waiting requests, because the term has ended."""
        self._ended = True
        self.wake()

    # ------------------------------------------------------------------ recall and revocation

    def _progress(self, holder: SessionId) -> int:
        """The number of the holder's last request in the journal, or 0 if its session is closed."""
        session = self._core.sessions.get(holder)
        return 0 if session is None else session.no

    def _recall(
        self,
        rows: Iterable[Lease],
        by: SessionId = NO_SESSION,
        want: Ino = 0,
        *,
        in_turn: bool = False,
    ) -> None:
        """Recall leases for session `by`, which needs the inode `want`. Each is 0 if unknown."""
        now = self._wanted_at = self._clock.monotonic()
        for row in rows:
            holder = row.sid
            progress = self._progress(holder)
            if self.timers.begin_recall(row, progress, now, by, want, in_turn=in_turn):
                if holder != self._table.holder:
                    self.notices.post(holder)
                self._alert(holder)
                if holder not in self._revoking:
                    self._revoking.add(holder)
                    self._nursery.start_soon(self._revoke_when_due, holder)

    def expect_return(self, sid: SessionId) -> None:
        """Record that the leader is about to end a session whose client may only be paused."""
        if sid in self._core.sessions:
            self._begin_absence(sid)
            self._return_expected_until = self._clock.monotonic() + REPORT_TIMEOUT

    @property
    def expects_return(self) -> bool:
        """Whether such a client may still return, and need the files that it has open."""
        return self._clock.monotonic() < self._return_expected_until

    async def _revoke_when_due(self, holder: SessionId) -> None:
        """Close a recalled holder's session when it times out or makes no progress."""
        core = self._core
        timers = self.timers
        try:
            while not self._ended and (recall := timers.recalls.get(holder)) is not None:
                now = self._clock.monotonic()
                delay = timers.revoke_delay(holder, self._progress(holder), now)
                if now - max(self._contact_at, self._wanted_at) > OUTAGE:
                    delay = POLL_INTERVAL  # The client that wanted the lease is cut off too.
                if delay > 0:
                    # The minimum ensures that the clock advances, or this loop would spin.
                    await trio.sleep(min(max(delay, 0.001), POLL_INTERVAL))
                    continue
                is_volume_lease = holder == core.holder and ROOT_INO in recall.roots
                log.warning(
                    "session %x did not return its %s in %.1f s and was last seen %.1f s ago:"
                    " closing the session",
                    holder,
                    "write lease" if holder in core.leases.writers else "read lease",
                    now - recall.began_at,
                    timers.idle_time(holder, now),
                )
                self.expect_return(holder)
                try:
                    await self._submit(
                        RevokeLease(core.epoch) if is_volume_lease else Close((holder,))
                    )
                except DfsError as e:
                    log.info("cannot revoke a lease now: %s", e)
                    # The journal accepts nothing, so the holder could not commit either.
                    timers.restart_recall(holder, self._clock.monotonic())
                    await trio.sleep(RETRY_DELAY)
        finally:
            self._revoking.discard(holder)


def _files_in(needs: Sequence[Need]) -> list[Ino]:
    """The files whose buffered writes a reader needs."""
    return [want for _, want, need in needs if want and need == LeaseNeed.FLUSH]
