"""Opening and reopening sessions, and receiving the journal entries of other clients.

A *watch* is a long poll for entries, and also the session's heartbeat. A *refresh* is a watch that
returns at once. A majority confirms each reply, so both keep the view fresh.

Beside other sessions, watches are *passive* (`vol.tail`): they leave all leases with their holders,
and do not keep the view fresh for what others' write leases cover. A refresh makes a holder of `/`
flush its changes, and a `look` names what it needs from which holders.

Watches cannot keep the view fresh when the leader is slow, and those of idle sessions would take
its CPU time from busy ones. A session then sends fewer and longer watches and refreshes on demand.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import NamedTuple, NoReturn

import trio

from dfs.base.ids import ROOT_INO, SessionId
from dfs.client.hard.outages import DEADLINE
from dfs.client.session.commit.exclusive_names import CLOCK_MARGIN, outlast_lone_holder
from dfs.client.session.commit.stall import wait_until_disks_full
from dfs.client.session.commit.stranded import ReintegrationResult
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.leases.lease_holder import NO_LEASE, LeaseHolder
from dfs.client.session.requests import closing
from dfs.client.session.router import ATTEMPT_TIMEOUT, blocker_is_alive
from dfs.client.session.state import SessionPhase, SessionState
from dfs.client.session.view.feed import Entries
from dfs.client.session.view.follower import JournalFollower
from dfs.client.session.view.quick_look import QuickLook
from dfs.client.session.view.resting import RestTimer
from dfs.env import Priority
from dfs.errors import (
    Corrupt,
    DeadlineExceeded,
    DfsError,
    Fenced,
    Forbidden,
    FsError,
    InUse,
    InvalidArgument,
    NotFound,
    UnknownMethod,
    VolumeDeleted,
)
from dfs.rpc.latency import SLOW
from dfs.volume import entries
from dfs.volume.grants.evictions import self_eviction
from dfs.volume.grants.leases import LeaseNeed
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import session_rpc, watch_rpc

log = logging.getLogger(__name__)

WATCH_WAIT = 0.5  # seconds that the leader may hold a watch
LONG_WAIT = 3.0  # the same for a slow leader; two of these fit well into a lease
VERY_SLOW = 1.0  # seconds of latency above which even watches without entries are spaced out
FRAME = 0.02  # seconds between watches that bring new entries
DENIED_PAUSE = 3.0  # seconds between attempts after access was denied
NO_FOLLOW_SECONDS = 10.0  # seconds until a request that the leader did not know is tried again
HOLDER_WAIT = 1.0  # seconds for which the leader may hold a look, until lease holders answer
REDUNDANT_WATCH_DELAY = 0.05  # seconds between watches whose entries the view already had
SHORT_SESSION = 1.0  # seconds; a command that ends sooner needs no connection for its watches
MAX_LAST_COMMITS = 1000  # ended sessions; a commit of an older one has an unknown outcome

Need = watch_rpc.Need
_OpenReply = session_rpc.OpenReply | session_rpc.SucceedReply
_JournalReply = (
    watch_rpc.WatchReply | watch_rpc.TailReply | watch_rpc.LookReply | watch_rpc.ClaimReply
)
_KEPT_CHANGES = (
    "; reads fail too, and unsynced changes are kept until write access returns: to read meanwhile,"
    " mount the volume elsewhere with --read-only"
)
_FLUSH_WHOLE = (ROOT_INO, 0, int(LeaseNeed.FLUSH))


class Watcher:
    """Runs the watch task and the refresh task. No other code opens a session."""

    def __init__(
        self,
        state: SessionState,
        follower: JournalFollower,
        holder: LeaseHolder,
        name: str,
        *,
        force: bool,
    ) -> None:
        """`name` identifies the client to other users of the volume; see `Session` for `force`."""
        self.sparse = False  # whether the watches are too far apart to keep the view fresh
        self.resting = False  # see `Session.set_resting`
        self.rest = RestTimer(state)
        self._rested = False  # during the last watch
        self._force = force
        self._state = state
        self.follower = follower
        self._holder = holder
        self._subtrees = holder.subtrees
        self.quick_look = QuickLook(state)
        self._looks: dict[frozenset[Need], _Look] = {}  # in flight
        self._name = name
        self._mode = "rwx" if state.exclusive else state.mode
        self._clock = state.clock
        self._created_at = state.clock.monotonic()
        self._nonce = b""  # of an open request whose outcome is still unknown
        self._failing_since: float | None = None  # with errors that no outage explains
        self._unknown_until = dict.fromkeys(
            (watch_rpc.TAIL.name, watch_rpc.FOLLOW.name), float("-inf")
        )

    # ------------------------------------------------------------------ opening

    async def open(self, reintegrated: ReintegrationResult | None = None) -> None:
        """Open a session. Full disks are reported early instead of at the deadline."""
        state = self._state
        give_up = self._clock.monotonic() + state.deadline
        is_new_writer = state.mode == "rw" and not (state.generation or state.recovery.since)
        reply: tuple[float, _OpenReply] | DfsError

        async def ask(scope: trio.CancelScope) -> None:
            nonlocal reply
            try:
                reply = await self._ask_open(give_up)
            except DfsError as e:
                reply = e
            scope.cancel()

        async def detect_full_disks(scope: trio.CancelScope) -> None:
            nonlocal reply
            reply = await wait_until_disks_full(state)
            scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, nursery.cancel_scope)
            nursery.start_soon(detect_full_disks, nursery.cancel_scope)
        if isinstance(reply, NotFound | InUse | InvalidArgument | Forbidden | Fenced):
            self._nonce = b""  # The request was refused, so it opened no session.
        if isinstance(reply, DfsError):
            raise reply
        asked_at, session = reply
        reported = session.last_commits if isinstance(session, session_rpc.SucceedReply) else ()
        commits = tuple(
            map(state.recovery.checked_outcome, state.recovery.predecessors, reported, strict=False)
        )
        last_commits = dict(zip(state.recovery.predecessors, commits, strict=False))
        if reintegrated is not None:
            if (keeper := reintegrated.lock_keeper) and not last_commits.get(keeper):
                if commits or state.stranded is None or state.stranded.locks:
                    await self._abandon(session.sid, "the session was lost again")
                # COMPAT(0.1): its leader has no succession, and no sites that a gap could let in.
                await closing.withdraw(state.router, state.volume, self._mode, keeper)
            if reintegrated.has_unchecked_writes():
                await self._abandon(session.sid, "programs wrote to files")
            state.check()
            state.end_reintegration(reintegrated)
        state.last_commits.update(last_commits)
        state.last_commits = dict([*state.last_commits.items()][-MAX_LAST_COMMITS:])
        state.settle_recorded_commits()  # before a handoff log passes to the new session
        state.nonce = self._nonce
        state.traced_nonce = b""
        self._nonce = b""
        state.recovery.note_admitted(session.seq)
        state.recovery.note_session_id(session.sid)
        state.recovery.after_open(commits)
        self._subtrees.renew(asked_at)  # for those that it inherits
        self.follower.begin(session.sid, session.root, session.covered, session.params.copy())
        # Notify before the next await: the session is open even if its tree is unreadable.
        for opened in state.hooks.opened:
            opened()
        if state.generation > 1:
            state.hooks.notify_changed(None)
        await self.follower.absorb(session.entries)
        if state.view.seq >= session.seq:
            self._holder.note_reply(asked_at, session.leader, NO_LEASE)
        else:  # A long tail arrives in parts, and `watch` fetches the rest.
            state.router.note_leader(session.leader)
            # The leader also withholds the last entry after it has waited for a holder in vain.
            if is_new_writer and self._clock.monotonic() - asked_at >= HOLDER_WAIT / CLOCK_MARGIN:
                await outlast_lone_holder()

    async def _abandon(self, sid: SessionId, why: str) -> NoReturn:
        """Close a new session whose reintegration must be repeated, and raise `FsError`.

        This client had locks or buffered writes at a time at which it had no session. Another
        client may have had the locks or changed the files, so no program may use the new session.
        """
        state = self._state
        self._nonce = b""
        state.recovery.predecessors = ()
        await closing.close(state.router, state.volume, sid)
        raise FsError(f"{why} before the new session was open", errno.EIO)

    async def withdraw(self) -> None:
        """End the session that an unanswered open request may have created.

        The successor of a dead process is left open: the next successor needs its record.
        """
        state = self._state
        if self._nonce and (state.generation or not state.recovery.predecessors):
            await closing.withdraw(state.router, state.volume, self._mode, self._nonce)

    async def _ask_open(self, give_up: float) -> tuple[float, _OpenReply]:
        """Retry the open request; returns the send time of the answered attempt, and the reply."""
        state = self._state
        if not self._nonce:  # Otherwise reuse it, to find a session that the last request opened.
            prefix = entries.REPORTS_LOCKS + entries.KNOWS_OPLOCKS
            self._nonce = prefix + state.cluster.random.randbytes(16 - len(prefix))
            state.recovery.before_open(self._nonce)
        nonce = self._nonce
        mode = self._mode
        if state.traced_nonce and not state.active and not state.recovery.predecessors:
            # Succeeding the lost session is the way to learn the result of its last commit.
            state.recovery.succeed(state.traced_nonce, state.sid)
        volume = state.volume
        name = self._name
        before = state.recovery.predecessors
        since = state.recovery.since
        retries = _OpenRetries(state, give_up)
        must_be_last_writer = state.exclusive and (state.generation or state.recovery.resumes)
        if self._force and not must_be_last_writer:
            return await retries.ask(
                session_rpc.TAKE, session_rpc.TakeRequest(volume, nonce=nonce, name=name)
            )
        if since:
            with suppress(UnknownMethod):  # COMPAT(0.4)
                resume = session_rpc.ResumeRequest(
                    volume, mode=mode, nonce=nonce, name=name, before=before, since=since
                )
                return await retries.ask(session_rpc.RESUME, resume)
        if must_be_last_writer:
            raise self_eviction(
                "the exclusive session has ended, and the volume's leader is too old to rule out"
                " another writer: mount again"
            )
        if since or before:
            with suppress(UnknownMethod):  # A plain open waits for the predecessors to expire.
                succeed = session_rpc.SucceedRequest(
                    volume, mode=mode, nonce=nonce, name=name, before=before
                )
                return await retries.ask(session_rpc.SUCCEED, succeed)
        request = session_rpc.OpenRequest(volume, mode=mode, nonce=nonce, name=name)
        return await retries.ask(session_rpc.OPEN, request, may_be_unknown=False)

    # ------------------------------------------------------------------ following

    async def watch(self) -> None:
        """Follow the journal, and replace the session when it is lost, until cancelled."""
        state = self._state
        attempt = 0
        timed_out = False
        while True:
            if not state.active:
                if state.eviction is not None or state.fenced:
                    # Other clients then need not wait for its leases.
                    await closing.close(state.router, state.volume, state.sid)
                if state.phase is not SessionPhase.OPENING:
                    await trio.sleep_forever()
                try:
                    reintegrated = await state.reintegrate()
                    if state.phase is SessionPhase.OPENING:
                        await self.open(reintegrated)
                except VolumeDeleted as e:
                    state.volume_deleted(e)
                except DfsError as e:
                    state.end_if_evicted(e)  # A reintegration has a router of its own.
                    if state.eviction is not None:
                        continue
                    volume = state.volume.hex()
                    denied = isinstance(e, Forbidden)  # An open has then asked every replica.
                    waiting = _KEPT_CHANGES if denied and state.stranded is not None else ""
                    log.warning("volume %s cannot be opened again: %s%s", volume, e, waiting)
                    self._note_lasting_error(e)
                    if denied:
                        state.freshness.deny(str(e))
                    await trio.sleep(DENIED_PAUSE if denied else 1)
                continue
            generation = state.generation
            try:
                await self._watch_once(long=timed_out and attempt > 1)
                attempt = 0
                self._failing_since = None
            except Fenced as e:
                state.lose(str(e), generation)
            except DfsError as e:
                log.debug("watch of volume %s: %s", state.volume.hex(), e)
                attempt, timed_out = attempt + 1, isinstance(e, DeadlineExceeded)
                self.rest.note_failure()
                self._rested = False
                self._note_lasting_error(e)
                if self._note_denial(e):
                    await trio.sleep(DENIED_PAUSE)
                await state.router.back_off(attempt)
                if state.router.latency > SLOW:
                    await self._yield_to_others()

    async def _watch_once(self, *, long: bool) -> None:
        """Send one watch and pause; `long` forces a long watch even if the leader seems fast."""
        state = self._state
        latency = state.router.latency
        resting = self.rest.is_due() or self.resting
        # Staying fresh takes two short watches.
        self.sparse = resting or self._rested or latency > SLOW / 2
        self._rested = resting
        if long or latency > SLOW:
            reply = await self._poll(LONG_WAIT, timeout=LONG_WAIT + ATTEMPT_TIMEOUT)
        elif resting:  # With a shorter timeout, the leader would shorten the wait.
            reply = await self._poll(LONG_WAIT, timeout=LONG_WAIT + 1.5)
        else:
            reply = await self._poll(WATCH_WAIT, timeout=WATCH_WAIT + 1.0)
        if reply is None:
            return
        # The leader would return each watch at once, with the same ticket.
        await self._subtrees.buffers.wait_answered(WATCH_WAIT)
        # A lease holder keeps watching, because it must renew the lease and hear recalls.
        holds_lease = state.pending.lease_kind is not WriteLeaseKind.NONE or self._subtrees.own
        idle = not holds_lease and state.view.seq >= reply.seq
        if idle and latency > (SLOW if reply.received else VERY_SLOW):
            await self._yield_to_others()
        elif not state.recovery.redone and state.lease_table.writers:
            # The leader repeats its notices until they are answered.
            await trio.sleep(REDUNDANT_WATCH_DELAY)
        elif reply.received and not (
            reply.passive and state.lease_table.writers
        ):  # or the leader paces
            # Let entries accumulate, for longer if commit replies had already brought them all.
            await trio.sleep(REDUNDANT_WATCH_DELAY if reply.known >= reply.seq else FRAME)

    async def _yield_to_others(self) -> None:
        """Pause for at most 5 s to relieve a slow leader, which expires a session after 15 s."""
        state = self._state
        epoch = state.pending.epoch
        with trio.move_on_after(state.cluster.random.uniform(1, 2) * state.router.latency):
            while state.pending.epoch <= epoch:  # Other sessions may wait for a new holder.
                await state.pending.wait_change()

    def _note_denial(self, error: DfsError) -> bool:
        """Return whether access to the volume is denied, and if so fail the waiting callers."""
        denied = isinstance(error, Forbidden) and self._state.router.access_denied
        if denied:
            self._state.freshness.deny(str(error))
        return denied

    def _note_lasting_error(self, error: DfsError) -> None:
        """Fail the callers of a hard session as a deadline would, unless the cause is an outage.

        Other causes are an exclusive session that has taken over, or a lost part of the tree.
        """
        state = self._state
        now = self._clock.monotonic()
        if not (state.hard and isinstance(error, InUse | FsError | Corrupt | Forbidden)):
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
        elif now > self._failing_since + DEADLINE:
            state.freshness.deny(str(error), errno.EIO)
            state.pending.notify_change()

    async def serve_refreshes(self) -> None:
        """Serve the callers of `Freshness.request_refresh`, until cancelled."""
        state = self._state
        while True:
            # A caller that arrives after the request was sent needs the next request.
            waiting = await state.freshness.take_refresh_requests()
            while waiting:
                error = await self._refresh(waiting[0][0] + state.deadline)
                # A timeout fails only the callers whose own deadline has passed.
                ends = (asked + state.deadline for asked, _ in waiting)
                expired = sum(map(state.grace.is_over, ends)) if error else 0
                served = expired or len(waiting)
                for _, waiter in waiting[:served]:
                    waiter.resolve(error or True)
                del waiting[:served]

    async def look(self, needs: Sequence[Need]) -> None:
        """Bring the view up to date, after the holders of these leases have done what is needed.

        Only callers with the same needs share a request, so a slow holder delays no others. Raises
        `FsError` EIO.
        """
        state = self._state
        key = frozenset(_without_hint(need) for need in needs)
        give_up = self._clock.monotonic() + state.deadline
        earlier = self._looks.get(key)  # It was sent before this call, so it proves nothing.
        while (running := self._looks.get(key)) is not None:
            with state.grace.limit(give_up):
                await running.ended.wait()
            if running.succeeded and running is not earlier:
                return
            if not running.ended.is_set() or state.grace.is_over(give_up):
                raise state.router.no_quorum(state.deadline)
        own = self._looks[key] = _Look()
        try:
            if (error := await self._refresh(give_up, needs)) is not None:
                raise error
            own.succeeded = True
        finally:
            del self._looks[key]
            own.ended.set()

    @property
    def awaits_holder(self) -> bool:
        """Whether an operation waits for another session that holds a lease."""
        return any(self._looks)

    async def _refresh(self, give_up: float, needs: Sequence[Need] = ()) -> FsError | None:
        """Bring the view up to date; returns the error if that fails."""

        async def poll() -> bool:
            reply = await self._poll(0.0, timeout=ATTEMPT_TIMEOUT, needs=needs)
            return reply is not None and self._state.view.seq >= reply.seq

        return await self.retry(poll, give_up)

    async def retry(self, ask: Callable[[], Awaitable[bool]], give_up: float) -> FsError | None:
        """Repeat a request until `ask` returns True; returns the error if that fails."""
        state = self._state
        self.rest.note_use()
        attempt = 0
        while True:
            try:
                if not state.active or state.freshness.denied:
                    await state.wait_fresh(give_up)
                generation = state.generation
                if await ask():
                    return None
            except FsError as e:
                return e
            except DfsError as e:
                log.debug("sync of volume %s: %s", state.volume.hex(), e)
                if self._note_denial(e):
                    continue
                if state.grace.is_over(give_up):
                    return state.router.no_quorum(state.deadline, e)
                if isinstance(e, Fenced):
                    state.lose(str(e), generation)
                attempt += 1
                await state.router.back_off(attempt)

    async def _poll(
        self, wait: float, *, timeout: float, needs: Sequence[Need] = ()
    ) -> _AppliedReply | None:
        """Send a watch and apply its reply; returns None if the session has ended meanwhile."""
        state = self._state
        generation = state.generation
        asked_at = self._clock.monotonic()
        flush = not wait or state.freshness.is_awaited
        reply = await self._send_watch(wait, timeout, needs, flush=flush)
        return await self.apply_reply(reply, generation, asked_at, flushed=flush)

    async def apply_reply(
        self,
        reply: _JournalReply,
        generation: int,
        asked_at: float | None,
        *,
        flushed: bool = False,
    ) -> _AppliedReply | None:
        """The second half of `_poll`. An unconfirmed reply has no `asked_at` and renews nothing."""
        state = self._state
        seq = reply.seq
        reset = reply.reset
        notice = None if isinstance(reply, watch_rpc.WatchReply) else reply.notice
        if not state.is_current(generation):
            return None
        known = state.view.seq
        if reset is not None and reset.covered > known:
            self.follower.jump(reset.root, reset.covered)
        await self.follower.absorb(reply.entries)
        if asked_at is not None and state.view.seq >= seq and state.is_current(generation):
            self._holder.note_reply(asked_at, reply.leader, reply.lease, flushed=flushed)
            if notice is not None and state.active:
                self._subtrees.note_reply(asked_at, notice, self._holder.release)
        accesses = reply.accesses if isinstance(reply, watch_rpc.TailReply) else None
        if accesses and state.hooks.adopt_accesses is not None:
            state.hooks.adopt_accesses(accesses)
        return _AppliedReply(seq, known, received=reply.entries, passive=notice is not None)

    async def _send_watch(
        self, wait: float, timeout: float, needs: Sequence[Need], *, flush: bool
    ) -> _JournalReply:
        """Request new entries, and report the open orphans if the session has peers.

        The orphans must match the `seq` in the request, so there is no await between the two.
        """
        state = self._state
        shared = state.open_sessions.has_peers(state.sid)
        # A lone reader waits passively too, or it would keep the lease on `/` from a new writer.
        passive = shared or state.lease_table.partitioned or (wait and state.mode == "ro")
        if passive and self._is_known(watch_rpc.TAIL.name):
            if not (wait or needs) and (reply := await self.quick_look.send(self.open_orphans())):
                return reply
            if flush and all(root != ROOT_INO for root, _, _ in needs):
                needs = (*needs, _FLUSH_WHOLE)
            waits = wait or (HOLDER_WAIT if needs != (_FLUSH_WHOLE,) else 0.0)
            tail = watch_rpc.TailRequest(
                volume=state.volume,
                sid=state.sid,
                have=state.view.seq,
                wait=wait,
                held=self.open_orphans(),
                echo=self._subtrees.answer(),
                needs=(*needs,),
            )
            try:
                return await self._ask(watch_rpc.TAIL, tail, timeout + waits - wait, wait, waits)
            except UnknownMethod:  # COMPAT(0.1), COMPAT(0.2)
                self._note_unknown(watch_rpc.TAIL.name)
            except InvalidArgument:  # COMPAT(0.3): the node does not accept a release of oplocks.
                if state.sid in state.lease_table.sharers:
                    state.lose("a replica was downgraded to a release without shared leases")
                raise
        if shared and self._is_known(watch_rpc.FOLLOW.name):
            try:
                follow = watch_rpc.FollowRequest(
                    volume=state.volume,
                    sid=state.sid,
                    have=state.view.seq,
                    wait=wait,
                    held=self.open_orphans(),
                )
                return await self._ask(watch_rpc.FOLLOW, follow, timeout, wait, wait)
            except UnknownMethod:  # COMPAT(0.1)
                self._note_unknown(watch_rpc.FOLLOW.name)
        watch = watch_rpc.WatchRequest(state.volume, sid=state.sid, have=state.view.seq, wait=wait)
        return await self._ask(watch_rpc.WATCH, watch, timeout, wait, wait)

    def _ask[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        timeout: float,
        wait: float,
        waits: float,
    ) -> Awaitable[ReplyT]:
        """Send a poll that may `wait` for entries. `waits` includes a wait for lease holders."""
        router = self._state.router
        if not waits:  # A caller waits for a refresh: hedge it.
            return router.ask_any(method, request, timeout=timeout)
        is_renewal = wait and self._clock.monotonic() > self._created_at + SHORT_SESSION
        priority = Priority.LEASE if is_renewal else Priority.NORMAL
        return router.ask(method, request, timeout=timeout, waits=waits, priority=priority)

    def _is_known(self, method: str) -> bool:
        return self._clock.monotonic() >= self._unknown_until[method]

    def _note_unknown(self, method: str) -> None:
        self._unknown_until[method] = self._clock.monotonic() + NO_FOLLOW_SECONDS
        self._subtrees.note_unsupported()
        if self._subtrees.own:  # Such a leader lets other sessions write what they cover.
            self._state.lose("a replica was downgraded to a release without subtree leases")

    def open_orphans(self) -> tuple[int, ...]:
        """The orphans of the view that are open here, for a request that names its `seq`."""
        if not self._state.recovery.recovered:
            return (0,)  # Any file may be open.
        source = self._state.hooks.open_orphans
        return () if source is None else source()


def _without_hint(need: Need) -> Need:
    """The wanted inode of a recall only helps the holder to choose its next lease."""
    root, _, kind = need
    return (root, 0, kind) if kind in (LeaseNeed.SHARE, LeaseNeed.RECALL) else need


class _OpenRetries:
    """The attempts of one open, which share a deadline and a backoff across their methods."""

    def __init__(self, state: SessionState, give_up: float) -> None:
        self._state = state
        self._give_up = give_up
        self._began = state.clock.monotonic()
        self._attempts = count(1)

    async def ask[RequestT: WireTuple, ReplyT: WireTuple](
        self, method: Method[RequestT, ReplyT], request: RequestT, *, may_be_unknown: bool = True
    ) -> tuple[float, ReplyT]:
        """Return the send time of the answered attempt, and the reply.

        If the method `may_be_unknown` to an older leader, `UnknownMethod` is raised at once.
        """
        state = self._state
        router = state.router
        asked_at = self._began

        def make_request() -> RequestT:
            nonlocal asked_at
            asked_at = state.clock.monotonic()
            return request

        def check(error: DfsError) -> None:
            state.check()
            if isinstance(error, UnknownMethod) and may_be_unknown:
                raise error
            if isinstance(error, Forbidden) and router.access_denied:
                raise error
            now = state.clock.monotonic()
            late = now > self._give_up
            if isinstance(error, InUse) and (late or blocker_is_alive(error, self._began, now)):
                raise error
            if late and state.grace.is_over(self._give_up):
                raise router.no_quorum(state.deadline, error) from error

        reply = await router.ask_until(
            method,
            make_request,
            timeout=2 * ATTEMPT_TIMEOUT,
            final=(NotFound, InvalidArgument, Fenced),
            check=check,
            attempts=self._attempts,
        )
        return asked_at, reply


class _Look:
    """A request of `Watcher.look` that other callers can wait for."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.succeeded = False


class _AppliedReply(NamedTuple):
    """`seq` is the volume's newest entry, and `known` was the view's before the reply."""

    seq: int
    known: int
    received: Entries
    passive: bool
