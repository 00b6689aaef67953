"""The recall of a volume's delegation: who waits for it, and the pressure on its holder.

One `LeaseRecall` lives as long as its home owns the ballot.  The rules and their times are those of
`dfs.metadata.leader.write_lease`; here are the tasks and the waiting.  What is looked at and what follows
from it happen without an await in between: whether a session may be told something, whether
everybody else is silent, whether the holder is.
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
from dfs.metadata.leader.waiter import AnswerWaiter
from dfs.metadata.leader.write_lease import BACKOFF_MIN, SESSION_TIMEOUT, LeaseTimers, lease_busy

log = logging.getLogger(__name__)

RECALL_WAIT = 1.0  # seconds that a request waits; a home that forwarded it waits longer than that
LOOK = 1.0  # seconds between looks at a holder that is asked to return the delegation
RETRY = 1.0  # seconds after a revocation that failed
REMEMBERED = 100  # sessions that have an heir: their requests wait for seconds at most


class LeaseRecall:
    """One volume's delegation at the home that owns the ballot; see the module's docstring."""

    def __init__(
        self,
        core: LeaderCore,
        clock: Clock,
        nursery: trio.Nursery,
        submit: Callable[[Request], Awaitable[Any]],
        alert: Callable[[SessionId], None],
    ) -> None:
        """`submit` gets a request into the journal; `alert` answers a session's watches now."""
        self.timers = LeaseTimers(clock.monotonic())
        self._core = core
        self._clock = clock
        self._nursery = nursery
        self._submit = submit
        self._alert = alert
        self._waiting: dict[AnswerWaiter, None] = {}
        self._succeeded: deque[SessionId] = deque(maxlen=REMEMBERED)
        self._unheard: dict[SessionId, bool] = {}  # whose locks are wanted; if an answer said so
        self._pressing = False
        self._over = False

    def touch(self, sid: SessionId) -> None:
        """A request of a session arrived or is answered."""
        self.timers.touch(sid, self._clock.monotonic())

    def succeeded(self, sid: SessionId) -> None:
        """A session has an heir: what it had asked for must not take the volume from him."""
        self._succeeded.append(sid)

    # ------------------------------------------------------------------------------- answering

    def lease_state(self, sid: SessionId) -> tuple[int, SessionId, bool]:
        """What an answer to `sid` says: (epoch, holder, whether something is wanted of `sid`).

        Of the holder it is the delegation, of others that they tell their locks.
        """
        core = self._core
        if sid != core.holder:
            wanted = sid in self._unheard
            if wanted:
                self._unheard[sid] = True
            return core.epoch, core.holder, wanted
        if self.recalled:
            self.timers.recall_sent = True
        return core.epoch, core.holder, self.recalled

    @property
    def recalled(self) -> bool:
        """Whether the holder shall return the delegation."""
        return self.timers.recalled_at is not None

    def request_lock_reports(self, sids: Iterable[SessionId]) -> None:
        """Have sessions tell their locks; see `dfs.metadata.leader.lock_service`."""
        for sid in sids:
            if sid not in self._unheard:
                self._unheard[sid] = False
                self._alert(sid)

    def locks_reported(self, sid: SessionId) -> None:
        """A session has."""
        self._unheard.pop(sid, None)

    def has_notice(self, sid: SessionId) -> bool:
        """Whether something is wanted of `sid`, as of `state`, and no answer has said so yet."""
        if sid == self._core.holder:
            return self.recalled and not self.timers.recall_sent
        return not self._unheard.get(sid, True)

    def grant_delay(self, sid: SessionId) -> float:
        """Seconds until `sid` may be granted the delegation if nobody stirs; 0 for now."""
        if self._core.claimant:
            return SESSION_TIMEOUT
        wait = self.timers.grant_delay(sid, self._core.sessions, self._clock.monotonic())
        return max(wait, BACKOFF_MIN) if self._waiting else wait

    def may_answer(self, sid: SessionId) -> bool:
        """Whether `sid` may be told about now, without a wait; see `admitted`."""
        core = self._core
        return not self._over and core.claimant in (0, sid) and not core.is_being_fenced(sid)

    async def wait_may_answer(self, sid: SessionId, give_up: float) -> None:
        """Wait until `sid` may be told about now: then this does not yield any more.

        That is when no other session has the delegation or is about to get it, and when nothing
        that is under way takes it from `sid`.  Returns as well when the ballot is lost.  Raises
        `Busy` at the time `give_up`.
        """
        core = self._core
        while not self._over:
            claimant = core.claimant
            if claimant in (0, sid) and not core.is_being_fenced(sid):
                return
            if claimant != sid and sid not in self._succeeded:
                self._begin_recall()
            left = give_up - self._clock.monotonic()
            if left <= 0:
                raise lease_busy(claimant)
            waiter = AnswerWaiter()
            self._waiting[waiter] = None
            try:
                with trio.move_on_after(left):
                    await waiter.wait()
            finally:
                self._waiting.pop(waiter, None)

    # -------------------------------------------------------------------------------- recalling

    def wake(self) -> None:
        """Let those who wait look again."""
        for waiter in self._waiting:
            waiter.set(True)

    def lease_changed(self) -> None:
        """The delegation changed hands."""
        self.timers.lease_changed(self._clock.monotonic())
        self.wake()

    def end(self) -> None:
        """The ballot is lost."""
        self._over = True
        self.wake()

    def _progress(self) -> int:
        session = self._core.sessions.get(self._core.holder)
        return 0 if session is None else session.no

    def _begin_recall(self) -> None:
        core = self._core
        if core.holder and self.timers.begin_recall(self._progress(), self._clock.monotonic()):
            self._alert(core.holder)
            if not self._pressing:
                self._pressing = True
                self._nursery.start_soon(self._revoke_when_due)

    async def _revoke_when_due(self) -> None:
        """Revoke the delegation when its holder is silent or does not get on."""
        core, standing = self._core, self.timers
        try:
            while not self._over and standing.recalled_at is not None:
                now = self._clock.monotonic()
                due = standing.revoke_delay(core.holder, self._progress(), now)
                if due > 0:
                    # Not less than a clock can show: a sleep that ends at once would look again.
                    await trio.sleep(min(max(due, 0.001), LOOK))
                    continue
                silence = standing.idle_time(core.holder, now)
                log.warning(
                    "session %x did not return its write lease in %.1f s and was last seen %.1f s"
                    " ago: closing the session",
                    core.holder,
                    now - standing.recalled_at,
                    silence,
                )
                try:
                    await self._submit(RevokeLease(core.epoch))
                except DfsError as e:
                    log.info("cannot revoke a write lease now: %s", e)
                    await trio.sleep(RETRY)
        finally:
            self._pressing = False
