"""The recall of the write lease: blocks other sessions, notifies the holder, and revokes.

`write_lease.py` has the rules and timeouts; this module has the tasks and the waiting. There is no
await between a check and its consequence, whether the check is that a session may be answered or
that a session has timed out.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SessionId
from dfs.errors import DfsError
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.requests import Request, RevokeLease
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.metadata.leader.waiter import AnswerWaiter
from dfs.metadata.leader.write_lease import BACKOFF_MIN, SESSION_TIMEOUT, LeaseTimers, lease_busy

log = logging.getLogger(__name__)

RECALL_WAIT = 1.0  # seconds that a request waits; shorter than a forwarding replica's timeout
POLL = 1.0  # seconds between checks of a recalled lease
RETRY = 1.0  # seconds after a revocation that failed
REMEMBERED = 100  # succeeded sessions; their requests wait for only a few seconds


class LeaseRecall:
    """The recall state of one volume during one term. It also requests lock reports."""

    def __init__(
        self,
        core: LeaderCore,
        clock: Clock,
        nursery: trio.Nursery,
        submit: Callable[[Request], Awaitable[Any]],
        alert: Callable[[SessionId], None],
    ) -> None:
        """`submit` is `LeaderTerm.execute`; `alert` makes a session's watches return at once."""
        self.timers = LeaseTimers(clock.monotonic())
        self._core = core
        self._clock = clock
        self._nursery = nursery
        self._submit = submit
        self._alert = alert
        self._waiting: dict[AnswerWaiter, None] = {}
        self._succeeded: deque[SessionId] = deque(maxlen=REMEMBERED)
        self._report_notified: dict[SessionId, bool] = {}  # must report locks -> was notified
        self._revoking = False
        self._ended = False

    def touch(self, sid: SessionId) -> None:
        """Record that a request of the session arrived or is being answered."""
        self.timers.touch(sid, self._clock.monotonic())

    def heartbeat(self, sid: SessionId) -> None:
        """Like `touch`, for a passive watch."""
        self.timers.heartbeat(sid, self._clock.monotonic())

    def succeeded(self, sid: SessionId) -> None:
        """Record that `sid` has a successor, whose lease its late requests must not recall."""
        self._succeeded.append(sid)

    def lease_state(self, sid: SessionId) -> tuple[int, SessionId, bool]:
        """Return (epoch, holder, notice) for a reply to `sid`, and mark the notice as sent.

        The notice asks the holder to return the lease, and other sessions to report their locks.
        """
        core = self._core
        if sid != core.holder:
            wanted = sid in self._report_notified
            if wanted:
                self._report_notified[sid] = True
            return core.epoch, core.holder, wanted
        if self.recalled:
            self.timers.recall_sent = True
        return core.epoch, core.holder, self.recalled

    @property
    def recalled(self) -> bool:
        """Whether the holder must return the lease."""
        return self.timers.recalled_at is not None

    def request_lock_reports(self, sids: Iterable[SessionId]) -> None:
        """Ask sessions to report their locks; see `lock_service.py`."""
        for sid in sids:
            if sid not in self._report_notified:
                self._report_notified[sid] = False
                self._alert(sid)

    def locks_reported(self, sid: SessionId) -> None:
        """Record that a session has reported its locks."""
        self._report_notified.pop(sid, None)

    def has_notice(self, sid: SessionId) -> bool:
        """Whether `lease_state` has a notice for `sid` that no reply has carried yet."""
        if sid == self._core.holder:
            return self.recalled and not self.timers.recall_sent
        return not self._report_notified.get(sid, True)

    def grant_delay(self, sid: SessionId) -> float:
        """Seconds until `sid` may get the lease if no other session sends a request."""
        if self._core.claimant:
            return SESSION_TIMEOUT
        sessions = self._core.sessions
        exclusive = sessions[sid].mode == EXCLUSIVE
        wait = self.timers.grant_delay(sid, sessions, self._clock.monotonic(), exclusive=exclusive)
        return max(wait, BACKOFF_MIN) if self._waiting else wait

    def may_answer(self, sid: SessionId) -> bool:
        """Whether `sid` may see the current state now; see `wait_may_answer`."""
        core = self._core
        return not self._ended and core.claimant in (0, sid) and not core.is_being_fenced(sid)

    async def wait_may_answer(
        self, sid: SessionId, deadline: float, *, passive: bool = False
    ) -> None:
        """Wait until `sid` may see the current state, and recall the lease if necessary.

        No other session may hold or be about to get the lease, and `sid` must not be about to be
        fenced. There is no await after the successful check. Also returns when the term ends.
        A `passive` request needs only the journal, so it disregards the lease. Raises `Busy` at the
        monotonic time `deadline`.
        """
        core = self._core
        while not self._ended:
            claimant = sid if passive else core.claimant
            if claimant in (0, sid) and not core.is_being_fenced(sid):
                return
            if claimant != sid and sid not in self._succeeded:
                self._begin_recall(sid)
            left = deadline - self._clock.monotonic()
            if left <= 0:
                raise lease_busy(claimant)
            waiter = AnswerWaiter()
            self._waiting[waiter] = None
            try:
                with trio.move_on_after(left):
                    await waiter.wait()
            finally:
                self._waiting.pop(waiter, None)

    def wake(self) -> None:
        """Make the waiting requests check their condition again."""
        for waiter in self._waiting:
            waiter.set(True)

    def lease_changed(self) -> None:
        """React to a grant, return or revocation."""
        self.timers.lease_changed(self._clock.monotonic())
        self.wake()

    def end(self) -> None:
        """Release the waiting requests, because the term has ended."""
        self._ended = True
        self.wake()

    def _progress(self) -> int:
        session = self._core.sessions.get(self._core.holder)
        return 0 if session is None else session.no

    def _begin_recall(self, by: SessionId) -> None:
        core = self._core
        if core.holder and self.timers.begin_recall(self._progress(), self._clock.monotonic(), by):
            self._alert(core.holder)
            if not self._revoking:
                self._revoking = True
                self._nursery.start_soon(self._revoke_when_due)

    async def _revoke_when_due(self) -> None:
        """Revoke the lease when its holder times out or makes no progress."""
        core, timers = self._core, self.timers
        try:
            while not self._ended and timers.recalled_at is not None:
                now = self._clock.monotonic()
                due = timers.revoke_delay(core.holder, self._progress(), now)
                if due > 0:
                    # The minimum ensures that the clock advances, or this loop would spin.
                    await trio.sleep(min(max(due, 0.001), POLL))
                    continue
                idle = timers.idle_time(core.holder, now)
                log.warning(
                    "session %x did not return its write lease in %.1f s and was last seen %.1f s"
                    " ago: closing the session",
                    core.holder,
                    now - timers.recalled_at,
                    idle,
                )
                try:
                    await self._submit(RevokeLease(core.epoch))
                except DfsError as e:
                    log.info("cannot revoke a write lease now: %s", e)
                    await trio.sleep(RETRY)
        finally:
            self._revoking = False
