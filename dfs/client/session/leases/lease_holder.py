"""The messages of the write lease on `/`: request, renewal, recall and return.

The lease is an `OwnLease` like the subtree leases, but releases before 0.3 know it too, so it has
requests of its own. It begins with the reply to `vol.delegate` and ends with that to `vol.return`.
The commit task sends both, between two commits. Every confirmed reply names the holder, and so
renews the lease.
"""

import logging

import trio

from dfs.base.ids import NO_SESSION, ROOT_INO
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.leases.leader_locality import LeaderLocality
from dfs.client.session.leases.own_leases import LeasePhase, OwnLease
from dfs.client.session.leases.subtree_leases import WHOLE_VOLUME, SubtreeLeases
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.follower import JournalFollower
from dfs.errors import DfsError, Fenced
from dfs.volume.grants.leases import Lease
from dfs.wire.methods import lease_rpc
from dfs.wire.volume_fields import SessionRequest, VolumeLeaseState

log = logging.getLogger(__name__)

REACQUIRE_DELAY = 1.0  # seconds from returning the lease until it may be requested again
ASK_AFTER = 3  # round trips after which the lease is requested
NO_LEASE = VolumeLeaseState(epoch=0, holder=NO_SESSION, wanted=False)

LeaseStatus = VolumeLeaseState  # COMPAT(0.5)


class LeaseHolder:
    """Acquires, renews and returns the write lease on `/`, and confirms the view's freshness."""

    def __init__(self, state: SessionState, follower: JournalFollower, *, delegate: bool) -> None:
        """Leases are requested only if `delegate` is true."""
        self.round_trips = 0  # that the lease would have saved since it was last requested
        self.lost_grant_epoch = 0  # of a lease whose grant was lost and that must be returned
        self._wake = state.commit_wakeup.unpark_all
        self.subtrees = SubtreeLeases(state, follower, self._wake, ask=delegate)
        self._state = state
        self._own_leases = state.own_leases
        self._delegate = delegate
        self._request_at = 0.0
        self._locality = LeaderLocality(state.cluster, state.volume, state.router)
        state.hooks.opened.append(self._on_opened)

    def _on_opened(self) -> None:
        self.round_trips = 0
        self.lost_grant_epoch = 0
        self._request_at = 0.0

    # ------------------------------------------------------------------ renewal and recall

    def note_reply(
        self,
        asked_at: float,
        leader: int | None,
        status: VolumeLeaseState,
        *,
        flushed: bool = False,
    ) -> None:
        """Process a confirmed reply to a request that was sent at the monotonic time `asked_at`.

        `flushed`: the request made any holder of `/` commit what it had acknowledged.
        """
        state = self._state
        state.router.note_leader(leader)
        if not state.active:
            return
        if status.wanted and status.holder != state.sid:
            for report_locks in state.hooks.lock_report_wanted:
                report_locks()
        own = self._own_leases.volume
        if own is None:
            self._note_without_lease(asked_at, status, flushed=flushed)
        else:
            self._note_under_lease(own, asked_at, status)

    def _note_without_lease(
        self, asked_at: float, status: VolumeLeaseState, *, flushed: bool
    ) -> None:
        state = self._state
        if self._is_recall(status) and not self.lost_grant_epoch:
            # The reply to `vol.delegate` was lost or is late, and another session waits.
            self.lost_grant_epoch = status.epoch
            self._wake()
        if flushed or status.holder in (0, state.sid):
            state.freshness.confirm(asked_at)
        else:
            state.freshness.follow(asked_at)

    def _note_under_lease(self, own: OwnLease, asked_at: float, status: VolumeLeaseState) -> None:
        state = self._state
        if status.epoch < own.row.epoch:
            return  # The leader sent this reply before the grant.
        if own.stopped and not state.pending.batches:
            # The return may have taken effect, and this reply may have overtaken the reply to it.
            # A newer epoch is then no revocation, and no change is left that could be lost.
            return
        if status.epoch > own.row.epoch or status.holder != state.sid:
            state.lose("its write lease was revoked")
            return
        if self._is_recall(status):
            self.release()
        self._renew(asked_at)

    def _is_recall(self, status: VolumeLeaseState) -> bool:
        """Whether to return the lease. A successor first redoes the changes of its predecessor."""
        state = self._state
        return status.wanted and status.holder == state.sid and state.recovery.redone

    def _renew(self, asked_at: float) -> None:
        """Renew the lease together with the view, so that it never expires while that is fresh."""
        freshness = self._state.freshness
        freshness.confirm(asked_at)
        self._own_leases.renew(freshness.confirmed_at)
        self._locality.check()

    def release(self) -> None:
        """Start to return the lease."""
        state = self._state
        own = self._own_leases.volume
        if own is not None and own.held:
            log.info("volume %s: the leader recalled the write lease", state.volume.hex())
            state.planner.note_contended((ROOT_INO,), state.clock.monotonic(), True)
            self._own_leases.release(own)

    # ------------------------------------------------------------------ requests

    async def refresh(self) -> None:
        """See `Session.refresh`."""
        state = self._state
        if self._own_leases.excludes_others(state.clock.monotonic()):
            return
        self.round_trips += 1
        if self.should_request():
            self._wake()
        await state.freshness.request_refresh().wait()

    def should_request(self) -> bool:
        """Whether to request the lease now. Own subtree leases must first be returned for it."""
        subtrees = self.subtrees
        if not self._is_due():
            return False
        if self._state.clock.monotonic() < self._request_at:
            self._postpone(self._request_at)
            return False
        for own in subtrees.own.values():
            self._own_leases.release(own)
        return not subtrees.own

    def _is_due(self) -> bool:
        subtrees = self.subtrees
        due = subtrees.wish == WHOLE_VOLUME if subtrees.plans else self.round_trips >= ASK_AFTER
        return due and self._delegate and self._state.mode == "rw"

    def should_request_file(self) -> bool:
        """Whether to serve a writer's wish now. A larger lease that is on its way serves it too."""
        subtrees = self.subtrees
        if not subtrees.file_wishes or self._own_leases.volume is not None:
            return bool(subtrees.file_wishes)
        if not subtrees.own:
            return not self.should_request()
        is_making_room = not all(own.held for own in subtrees.own.values())
        return not (is_making_room and (subtrees.wish is not None or self._is_due()))

    def _postpone(self, until: float) -> None:
        self._request_at = until
        self._state.planner.postpone(WHOLE_VOLUME, until)
        if self.subtrees.wish == WHOLE_VOLUME:
            self.subtrees.wish = None

    async def inherit(self, give_up: float) -> None:
        """Wait, at most until `give_up`, for the lease that a predecessor left to this session."""
        pending = self._state.pending
        clock = self._state.clock
        while (
            pending.lease_kind is WriteLeaseKind.NONE and (left := give_up - clock.monotonic()) > 0
        ):
            self.round_trips = ASK_AFTER
            self._wake()
            with trio.move_on_after(min(left, REACQUIRE_DELAY)):
                await pending.wait_change()

    async def request(self) -> None:
        """Request the lease once; after a refusal, set the time of the next request."""
        state = self._state
        self.round_trips = 0
        self.subtrees.wish = None
        generation = state.generation
        asked_at = state.clock.monotonic()
        try:
            reply = await state.router.ask(
                lease_rpc.DELEGATE,
                SessionRequest(state.volume, sid=state.sid),
                timeout=ATTEMPT_TIMEOUT,
            )
            if not state.is_current(generation):
                return
            if not reply.epoch:
                self._postpone(state.clock.monotonic() + reply.wait)
                return
            # Other sessions may have committed just before the grant. Operations under the lease
            # are not validated, so the lease begins only when the view has those commits.
            while state.view.seq < reply.seq and generation == state.generation:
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
            state.router.note_leader(reply.leader)
            self._begin(reply.epoch, asked_at)

    def _begin(self, epoch: int, asked_at: float) -> None:
        state = self._state
        self.lost_grant_epoch = 0
        state.planner.forget_demands()
        row = Lease(sid=state.sid, root=ROOT_INO, write=True, epoch=epoch)
        self._own_leases.volume = OwnLease(row, state.clock.monotonic())
        state.pending.grant(epoch)
        self._own_leases.expire()  # The renewals of earlier leases do not count for this one.
        self._renew(asked_at)
        log.info("volume %s: acquired the write lease, epoch %d", state.volume.hex(), epoch)

    async def give_back(self, epoch: int) -> None:
        """Return the lease of this epoch, retrying until the leader has answered."""
        state = self._state
        generation = state.generation
        if self._own_leases.volume is not None:  # Otherwise it is the `lost_grant_epoch`.
            self._own_leases.volume.enter(LeasePhase.RETURNING)

        def make_request() -> lease_rpc.ReturnRequest:
            if not state.is_current(generation):
                raise Fenced("the lease has ended with its session")
            return lease_rpc.ReturnRequest(state.volume, sid=state.sid, epoch=epoch)

        def note(error: DfsError) -> None:
            log.debug("returning the write lease of volume %s: %s", state.volume.hex(), error)

        try:
            await state.router.ask_until(
                lease_rpc.RETURN,
                make_request,
                timeout=ATTEMPT_TIMEOUT,
                hedged=False,
                final=(Fenced,),
                check=note,
            )
        except Fenced as e:
            state.lose(str(e), generation)
            return
        if state.is_current(generation):
            self._own_leases.volume = None
            state.freshness.invalidate()  # Other sessions may already have changed the volume.
            state.freshness.request_refresh()
            self._request_at = state.clock.monotonic() + REACQUIRE_DELAY
            self.lost_grant_epoch = 0
            state.pending.end()
            log.info("volume %s: returned the write lease", state.volume.hex())
