"""The client's side of the write lease on `/`: request, renewal, recall and return.

Every confirmed reply names the lease holder and renews its lease. The commit task requests and
returns the lease between two commits. `WriteLease` keeps the changes made under it. Releases before
0.3 know only this lease, so it has requests of its own; `SubtreeLeases` handles all others.
"""

import logging
from functools import partial

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.follower import JournalFollower
from dfs.client.session.freshness import FRESH_SECONDS
from dfs.client.session.leader_locality import LeaderLocality
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.subtree_leases import WHOLE_VOLUME, SubtreeLeases
from dfs.client.session.write_lease import LEASE_SECONDS
from dfs.errors import DfsError, Fenced

log = logging.getLogger(__name__)

REACQUIRE_DELAY = 1.0  # seconds from returning the lease until it may be requested again
ASK_AFTER = 3  # round trips after which the lease is requested

# (epoch, the holder's session ID, wanted). For the holder, `wanted` is a recall. For any other
# session it means that the leader wants a lock report.
LeaseStatus = tuple[int, int, bool]
NO_LEASE = (0, 0, False)


class LeaseHolder:
    """Acquires, renews and returns the write lease, and keeps the view's freshness up to date."""

    def __init__(self, state: SessionState, follower: JournalFollower, *, delegate: bool) -> None:
        """Leases are requested only if `delegate` is true."""
        self.round_trips = 0  # that the lease would have saved since it was last requested
        self.unclaimed_epoch = 0  # of a lease whose grant was lost and that must be returned
        self.commit_wakeup = trio.lowlevel.ParkingLot()  # where the commit task sleeps
        self.subtrees = SubtreeLeases(state, follower, self.commit_wakeup.unpark_all, ask=delegate)
        self._state = state
        self._lease = state.lease
        self._delegate = delegate
        self._request_at = 0.0
        self._locality = LeaderLocality(state.cluster, state.volume, state.router)
        state.hooks.opened.append(self._on_opened)

    def _on_opened(self) -> None:
        self.round_trips = self.unclaimed_epoch = 0
        self._request_at = 0.0

    def note_reply(
        self, asked_at: float, leader: int | None, status: LeaseStatus, *, flushed: bool = False
    ) -> None:
        """Process a confirmed reply to a request that was sent at the monotonic time `asked_at`.

        `flushed`: the request made any holder of `/` commit what it had acknowledged.
        """
        state = self._state
        state.router.note_leader(leader)
        if not state.active:
            return
        renewed = self._note_status(*status)
        if renewed:
            state.freshness.confirm(asked_at)
            self._locality.check()
        elif state.active and not self._lease.held:
            if flushed or status[1] in (0, state.sid):
                state.freshness.confirm(asked_at)
            else:
                state.freshness.follow(asked_at)

    def _note_status(self, epoch: int, holder: int, wanted: bool) -> bool:
        """Act on a `LeaseStatus`; returns whether it renews this session's lease."""
        state, lease = self._state, self._lease
        ours = holder == state.sid
        if wanted and not ours:
            for report_locks in state.hooks.lock_report_wanted:
                report_locks()
        wanted = wanted and state.recovery.redone  # A successor first redoes its changes.
        if not lease.held:
            if ours and wanted and not self.unclaimed_epoch:
                self.unclaimed_epoch = epoch
                self.commit_wakeup.unpark_all()
            return False
        if epoch < lease.epoch or (lease.recalled and not lease.batches):
            return False  # The reply predates the grant, or the lease is being returned.
        if epoch > lease.epoch or not ours:
            state.lose("its write lease was revoked")
            return False
        if wanted:
            self.release()
        return True

    def release(self) -> None:
        """Start to return the lease."""
        state, lease = self._state, self._lease
        if lease.held and not lease.wanted:
            lease.wanted = True
            state.planner.note_contended((ROOT_INO,), state.clock.monotonic(), True)
            if state.hooks.lease_recall is None:
                self._recall(lease.epoch)
            else:
                state.hooks.lease_recall(partial(self._recall, lease.epoch))

    def _recall(self, epoch: int) -> None:
        """Block new operations under this lease, and let the commit task return it."""
        lease = self._lease
        if lease.held and epoch == lease.epoch and not lease.recalled:
            lease.recalled = True
            log.info("volume %s: the leader recalled the write lease", self._state.volume.hex())
            self.commit_wakeup.unpark_all()

    async def refresh(self) -> None:
        """See `Session.refresh`."""
        freshness = self._state.freshness
        if self._lease.excludes_others and freshness.is_fresh:
            return
        self.round_trips += 1
        if self.should_request():
            self.commit_wakeup.unpark_all()
        await freshness.request_refresh().wait()

    def should_request(self) -> bool:
        """Whether to request the lease now. Own subtree leases must first be returned for it."""
        subtrees = self.subtrees
        due = subtrees.wish == WHOLE_VOLUME if subtrees.plans else self.round_trips >= ASK_AFTER
        if not (due and self._delegate and self._state.mode == "rw"):
            return False
        if self._state.clock.monotonic() < self._request_at:
            self._postpone(self._request_at)
            return False
        for own in subtrees.own.values():
            subtrees.release(own)
        return not subtrees.own

    def _postpone(self, until: float) -> None:
        self._request_at = until
        self._state.planner.postpone(WHOLE_VOLUME, until)
        if self.subtrees.wish == WHOLE_VOLUME:
            self.subtrees.wish = None

    async def inherit(self, give_up: float) -> None:
        """Wait, at most until `give_up`, for the lease that a predecessor left to this session."""
        lease, clock = self._lease, self._state.clock
        while not lease.epoch and (left := give_up - clock.monotonic()) > 0:
            self.round_trips = ASK_AFTER
            self.commit_wakeup.unpark_all()
            with trio.move_on_after(min(left, REACQUIRE_DELAY)):
                await lease.wait_change()

    async def request(self) -> None:
        """Request the lease once; after a refusal, set the time of the next request."""
        state = self._state
        self.round_trips, self.subtrees.wish = 0, None
        generation, asked_at = state.generation, state.clock.monotonic()
        try:
            epoch, seq, wait, leader = await state.router.ask(
                "vol.delegate", (state.volume, state.sid), timeout=ATTEMPT_TIMEOUT
            )
            if not state.is_current(generation):
                return
            if not epoch:
                self._postpone(state.clock.monotonic() + wait)
                return
            while state.view.seq < seq and generation == state.generation:
                await self.refresh()
        except Fenced as e:
            state.lose(str(e), generation)
            return
        except DfsError as e:
            # If the leader did grant it, the next request finds that out, or the leader revokes it.
            log.debug("write lease of volume %s: %s", state.volume.hex(), e)
            self._request_at = state.clock.monotonic() + ATTEMPT_TIMEOUT
            return
        if state.is_current(generation):
            self.unclaimed_epoch = 0
            state.planner.forget_demands()
            self._lease.grant(epoch)
            self._start_timer(asked_at, leader)
            log.info("volume %s: acquired the write lease, epoch %d", state.volume.hex(), epoch)

    def _start_timer(self, asked_at: float, leader: int | None) -> None:
        """Count the lease from the time of the request, as every renewal does."""
        self._state.router.note_leader(leader)
        self._state.freshness.limit = LEASE_SECONDS
        self._state.freshness.confirm(asked_at)
        self._locality.check()

    async def give_back(self, epoch: int) -> None:
        """Return the lease of this epoch, retrying until the leader has answered."""
        state, generation = self._state, self._state.generation
        self._lease.returning = self._lease.held
        state.freshness.limit = FRESH_SECONDS
        attempt = 0
        while state.is_current(generation):
            try:
                args = (state.volume, state.sid, epoch)
                await state.router.ask("vol.return", args, timeout=ATTEMPT_TIMEOUT)
            except Fenced as e:
                state.lose(str(e), generation)
                return
            except DfsError as e:
                log.debug("returning the write lease of volume %s: %s", state.volume.hex(), e)
                attempt += 1
                await state.router.back_off(attempt)
            else:
                break
        if state.is_current(generation):
            state.freshness.invalidate()  # Other sessions may already have changed the volume.
            state.freshness.request_refresh()
            self._request_at = state.clock.monotonic() + REACQUIRE_DELAY
            self.unclaimed_epoch = 0
            self._lease.end()
            log.info("volume %s: returned the write lease", state.volume.hex())
