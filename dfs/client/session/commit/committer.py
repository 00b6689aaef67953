"""The commit task of a session, and the client's half of `fsync`.

At most one `vol.commit` request is in flight. It carries either transactions that the leader
validates (`Submission`), or one batch of changes made under write leases (`LeaseBatch`). The task
also requests and returns leases, between two commits. It keeps the order in which the operations
were made, so the journal always holds a prefix of them.

Only a commit result is final. After any other reply the outcome is unknown, and the task resends
the identical request. A transaction has a deadline, at which the session counts as lost, because
the outcome can no longer be determined. A batch has none: its operations are already acknowledged,
so it is resent until the leader fences the session.
"""

import errno
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import TypedDict

import trio

from dfs.base.gc_epochs import CYCLE_BASE
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.commit.intents import IntentSender
from dfs.client.session.commit.staged_batch import StagedBatch
from dfs.client.session.commit.stall import STALLED, StallMonitor
from dfs.client.session.commit.submission import Submission, select_for_request
from dfs.client.session.commit.write_lease import LeaseBatch, WriteLeaseKind
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.client.session.leases.lease_planner import SharedWish
from dfs.client.session.leases.own_leases import OwnLease
from dfs.client.session.leases.own_oplocks import HeldOplocks
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.follower import JournalFollower
from dfs.errors import DfsError, Fenced, Forbidden, FsError, InvalidArgument, NotFound, Outdated
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.system.scheduling.future import ResultCallback, ResultWaiter, SyncCallback
from dfs.wire.methods import session_rpc
from dfs.wire.methods.session_rpc import CommitReply, CommitRequest, WireTxn

log = logging.getLogger(__name__)

BEFORE_COMMIT_TIMEOUT = 0.25  # seconds that a batch waits for the `before_commit` hook
RENEW_AFTER = 15.0  # seconds after which a delayed batch renews its chunks; less than a GC cycle


class ResultLost(FsError):
    """The session was lost while a commit was in flight."""

    def __init__(self, why: str) -> None:
        super().__init__(f"the outcome of the operation is unknown: {why}", errno.EIO)


class CommitCounts(TypedDict):
    """The counters of a `Committer`."""

    commits: int
    transactions: int
    conflicts: int
    local_conflicts: int
    resends: int


class Committer:
    """Sends a session's changes to the leader, and lets callers wait until they are durable."""

    def __init__(self, state: SessionState, follower: JournalFollower, holder: LeaseHolder) -> None:
        self.counts = CommitCounts(
            commits=0, transactions=0, conflicts=0, local_conflicts=0, resends=0
        )
        self.synced_at = float("-inf")  # when a caller last had to wait for durability
        self.stall = StallMonitor(state, self._fail_waiters)
        self.intents = IntentSender(state, self._fall_back_to_journal)
        self._state = state
        self._pending = state.pending
        self._own_leases = state.own_leases
        self._follower = follower
        self._holder = holder
        self._subtrees = holder.subtrees
        self._clock = state.clock
        self._queue: deque[Submission] = deque()
        self._submitted: list[Submission] = []  # the transactions of the request in flight
        self._wakeup = state.commit_wakeup
        self._direct_request: object | None = None  # the request of `_send_nowait` in flight
        self._sending = False  # the task has a batch in flight
        self._lingering = False  # the task sleeps in `_linger`
        state.oplocks.committing = self._oplocks_in_commits
        state.hooks.opened.append(self._on_opened)
        state.hooks.fenced.append(self._on_fenced)

    def _oplocks_in_commits(self) -> list[HeldOplocks]:
        if not (self._queue or self._submitted):
            return []
        return [submission.oplocks for submission in (*self._queue, *self._submitted)]

    def _on_opened(self) -> None:
        self._pending.last_op = self._pending.gate = 0
        if slow_requests_of(self._state.cluster.rpc).are_possible:
            self._pending.pace.start()
        self._direct_request = None
        self.stall.note_result()
        self._wakeup.unpark_all()

    def _on_fenced(self, _discard: bool, _inos: set[int]) -> None:
        self._resolve_queued(False)  # They were never sent, so they can safely run again.
        self._direct_request = None
        self.stall.note_result()

    def _resolve_queued(self, result: bool | DfsError) -> None:
        while self._queue:
            self._queue.popleft().resolve(result)

    def _fail_waiters(self, error: FsError) -> None:
        """Report full disks to every caller that can do without a commit result.

        Batches stay pending, queued transactions were never sent, and `kept` ones will be retried.
        """
        self._pending.resolve_waiters(error)
        self._resolve_queued(error)
        for submission in self._submitted:
            if submission.kept:
                submission.resolve(error)
        self._pending.notify_change()

    # ------------------------------------------------------------------ for transactions

    def submit(self, submission: Submission) -> None:
        """Queue a transaction for validation by the leader."""
        submission.after_op = self._pending.last_op
        self._queue.append(submission)
        self._wakeup.unpark_all()

    def wake(self) -> None:
        """Wake the task after a local change, unless it already waits for that batch to be due."""
        batches = self._pending.batches
        if self._sending:  # It looks at the batches again after the reply.
            return
        if not self._lingering or len(batches) > 1 or batches[0].ready:
            self._wakeup.unpark_all()

    async def wait_unblocked(self, give_up: float) -> None:
        """Wait until a stopped lease on `/` is returned and the backlog of batches has shrunk."""
        pending = self._pending
        with self._state.grace.limit(give_up):
            while self._stopped_volume_lease or pending.backlogged:
                self.stall.check()
                await pending.wait_change()
            return
        raise self._state.router.no_quorum(self._state.deadline)

    @property
    def _stopped_volume_lease(self) -> OwnLease | None:
        """The write lease on `/`, if it waits for its return."""
        own = self._own_leases.volume
        return own if own is not None and own.stopped else None

    async def outcome(self, trace: CommitTrace, deadline: float) -> bool | None:
        """See `Session.outcome`."""
        state = self._state
        give_up = self._clock.monotonic() + deadline
        while trace.in_doubt:
            state.check_may_wait()
            if trace.nonce != state.nonce and state.active:
                return trace.result_from(state.last_commits.get(trace.nonce, ()))
            if state.grace.is_over(give_up):
                raise state.router.no_quorum(deadline)
            self.stall.check()
            with trio.move_on_after(STALLED):
                await state.freshness.wait_news()
        return trace.committed

    # ------------------------------------------------------------------ the route of fsync

    async def sync(self) -> None:
        """See `Session.sync`."""
        waiter: ResultWaiter[bool] = ResultWaiter()
        if not (self.sync_with_callback(waiter.resolve) and await waiter.wait()):
            await self._commit_through_task()

    def sync_with_callback(self, then: SyncCallback) -> bool:
        """Start a sync through the intent log, or else through the journal.

        Returns False if only the task can send now. Otherwise `then` is called once, possibly
        before this returns: with True when the changes are durable, with False if the caller must
        use `sync` after all, or with an error.
        """
        pending = self._pending
        if not pending.volatile:
            if self._state.has_stranded_operations:
                return False
            then(True)
            return True
        now = self.synced_at = self._clock.monotonic()
        if self.stall.disk_full_reason or not self.intents.send(now):
            return self.commit_pending_with_callback(then)
        pending.sync_waiters.append((pending.batches[-1].last_op, then))
        self.wake()
        return True

    def start_sync(self) -> None:
        """See `Session.start_sync`."""
        if not self._pending.volatile:
            return
        if not self.stall.disk_full_reason and self.intents.send(self._clock.monotonic()):
            self.wake()
        elif not self._send_nowait():
            self._wakeup.unpark_all()

    def _fall_back_to_journal(self) -> None:
        """Let the callers that wait for a failed intent wait for the journal instead."""
        waiters = self._pending.sync_waiters
        if not waiters and self._pending.volatile:  # `start_sync` has begun it; see `is_syncing`.
            self._pending.hurry()
            self._wakeup.unpark_all()
        while waiters:
            then = waiters.popleft()[1]
            if not self.commit_pending_with_callback(then):
                then(False)

    async def commit_pending(self) -> None:
        """See `Session.commit_pending`."""
        waiter: ResultWaiter[bool] = ResultWaiter()
        if not (self.commit_pending_with_callback(waiter.resolve) and await waiter.wait()):
            await self._commit_through_task()

    def commit_pending_with_callback(self, then: SyncCallback) -> bool:
        """As `sync_with_callback`, but True is reported when the changes are in the journal."""
        pending = self._pending
        if not pending.batches:
            if self._state.has_stranded_operations:
                return False
            then(True)
            return True
        self.synced_at = self._clock.monotonic()
        waiters = pending.batches[-1].waiters
        waiters.append(ResultCallback(then))
        if self._send_nowait():
            return True
        waiters.pop()
        return False

    def _send_nowait(self) -> bool:
        """Fast path: send the oldest batch without waking the task; False if the task must."""
        state = self._state
        pending = self._pending
        if self._direct_request is not None:
            return True  # Its reply sends the next batch.
        if (
            self._sending
            or pending.in_flight is not None
            or not state.active
            or not pending.batches
            or pending.batches[0] is pending.staged
        ):
            return False
        if pending.lease_kind is WriteLeaseKind.SUBTREES:
            return False  # The reply brings entries of other sessions, which may need a fetch.
        batch = pending.close_oldest(state.view)
        request = self._batch_request(batch)
        token = self._direct_request = object()
        asked_at = self._clock.monotonic()

        def on_reply(reply: CommitReply | DfsError) -> None:
            if token is self._direct_request:  # Otherwise the session has ended in the meantime.
                self._direct_request = None
                self._on_direct_reply(batch, asked_at, reply)

        try:
            state.router.ask_with_callback(
                session_rpc.COMMIT, request, timeout=ATTEMPT_TIMEOUT, then=on_reply
            )
        except DfsError:
            self._direct_request = None
            return False
        return True

    def _on_direct_reply(
        self, batch: LeaseBatch, asked_at: float, reply: CommitReply | DfsError
    ) -> None:
        """Handle a plain success, and leave every other case to the task, which resends."""
        view = self._state.view
        pending = self._pending
        if not isinstance(reply, DfsError):
            seq = reply.seq
            unconfirmed = batch is pending.in_flight  # Otherwise a watch has brought its entry.
            in_order = view.seq == seq - 1 if unconfirmed else view.seq >= seq
            if reply.verdicts == (True,) and in_order and all(at == seq for at, _ in reply.entries):
                if unconfirmed:
                    pending.confirm(view, batch.last_op, seq)
                self.stall.note_result()
                self._note_pace(batch)
                self.counts["commits"] += 1
                self._holder.note_reply(asked_at, reply.leader, reply.lease)
                if any(b.waiters for b in pending.batches) and self._send_nowait():
                    return
                if pending.batches or self._own_leases.is_stopping:
                    self._wakeup.unpark_all()
                return
        pending.resolve_waiters(False)
        self._wakeup.unpark_all()

    async def _commit_through_task(self) -> None:
        """The general path: wait until the task has committed the newest batch.

        If the session is lost, wait for the reintegration, and fail unless it kept every change.
        """
        state = self._state
        deadline = self._state.deadline
        incomplete = state.incomplete_reintegrations
        with state.grace.limit(self._clock.monotonic() + deadline):
            while self._pending.batches:
                waiter: ResultWaiter[bool] = ResultWaiter()
                self._pending.batches[-1].waiters.append(waiter)
                self._wakeup.unpark_all()
                if await waiter.wait():
                    return
            while state.has_stranded_operations:
                state.check_may_wait()
                await self._pending.wait_change()
            state.check()
            if state.incomplete_reintegrations != incomplete:
                raise FsError("the session was lost, together with some changes", errno.EIO)
            return
        raise FsError(f"written data did not reach a quorum within {deadline:g} s", errno.EIO)

    # ------------------------------------------------------------------ the commit task

    async def run(self) -> None:
        """Send commits, and request and return leases, until cancelled."""
        state = self._state
        pending = self._pending
        holder = self._holder
        subtrees = self._subtrees
        while True:
            if not state.active or self._direct_request is not None:
                await self._wakeup.park()
            elif returns := subtrees.due_returns():
                await self._after_batches(partial(subtrees.give_back, returns))
            elif pending.lease_kind is not WriteLeaseKind.VOLUME and subtrees.wish_is_due():
                await subtrees.request()
            elif holder.should_request_file():
                await subtrees.request_file()
            elif pending.lease_kind is WriteLeaseKind.SUBTREES and self._queue:
                await self._after_batches(self._send_transactions)
            elif pending.batches:
                await self._linger()
                if pending.batches and state.active and self._direct_request is None:
                    self._sending = True
                    await self._send_batch(pending.close_oldest(state.view))
                    self._sending = False
            elif stopped := self._stopped_volume_lease:
                await holder.give_back(stopped.row.epoch)
            elif pending.lease_kind is WriteLeaseKind.VOLUME:
                self._resolve_queued(False)  # They predate the lease and run again under it.
                await self._wakeup.park()
            elif holder.lost_grant_epoch:
                await holder.give_back(holder.lost_grant_epoch)
            elif self._queue:
                await self._after_batches(self._send_transactions)
            elif holder.should_request():
                await holder.request()
            elif not subtrees.due_returns():  # The checks above may have stopped a lease.
                await self._wakeup.park()

    async def _after_batches(self, step: Callable[[], Awaitable[None]]) -> None:
        """Commit the batches so far, and then run `step`. Local operations continue meanwhile."""
        state = self._state
        pending = self._pending
        generation = self._state.generation
        await self._store_staged()
        if not state.is_current(generation):
            return
        gate = pending.cut(state.view)
        try:
            while (
                state.is_current(generation)
                and pending.batches
                and pending.batches[0].last_op < gate
            ):
                await self._send_batch(pending.batches[0])
            if state.is_current(generation):
                await step()
        finally:
            pending.gate = 0

    async def _linger(self) -> None:
        """Delay a batch that has no waiter, so that later operations coalesce into it."""
        pending = self._pending
        while (
            self._may_linger() and (left := pending.due(now := self._clock.monotonic()) - now) > 0
        ):
            self._lingering = True
            try:
                with trio.move_on_after(left):
                    await self._wakeup.park()
            finally:
                self._lingering = False
        before_commit = self._state.hooks.before_commit
        if self._may_linger() and before_commit is not None:
            batch = pending.batches[0]
            if batch.witnessed and not (batch.effects or batch.waiters):
                await self._store_staged()  # Otherwise both hooks would upload that data.
                with trio.move_on_after(BEFORE_COMMIT_TIMEOUT):
                    await before_commit(batch.keys)
        if pending.batches and pending.batches[0] is pending.staged:
            await self._store_staged()

    async def _store_staged(self) -> None:
        """Have the staged data of the open batch replaced, before the caller closes that batch."""
        state = self._state
        batch = self._pending.staged
        if batch is None or state.hooks.store_staged is None:
            return
        began = self._clock.monotonic()
        await state.hooks.store_staged(StagedBatch(self._pending, batch, state.view, self._clock))
        batch.upload_seconds += self._clock.monotonic() - began
        self._pending.end_staging(state.view, batch)

    def _may_linger(self) -> bool:
        pending = self._pending
        if not (pending.batches and self._state.active):
            return False
        if isinstance(self._subtrees.wish, SharedWish):  # A program may be waiting to join.
            return False
        if self._subtrees.file_wishes:
            return False
        blocks_transactions = pending.lease_kind is WriteLeaseKind.SUBTREES and self._queue
        return not (blocks_transactions or self._own_leases.is_stopping or self._direct_request)

    async def _send_transactions(self) -> None:
        state = self._state
        number = self._pending.gate
        group, self._queue, conflicting = select_for_request(self._queue, state.view, number)
        if without_oplocks := [s for s in group if not state.oplocks.are_granted(s.oplocks)]:
            group = [s for s in group if s not in without_oplocks]
        for submission in (*conflicting, *without_oplocks):
            self.counts["local_conflicts"] += 1
            submission.resolve(False)
        if not group:
            return
        oldest = min((s.oldest for s in group if s.oldest), default=0)
        txns = tuple((tuple(s.txn.keys), tuple(s.txn.groups), tuple(s.txn.effects)) for s in group)
        self._submitted = group
        request = self._request(number, txns, oldest, 0)
        self._pending.recorder.transactions_sending(number, [effects for _, _, effects in txns])
        traces = [(index, s.trace) for index, s in enumerate(group) if s.trace is not None]
        for index, trace in traces:
            trace.note_sending(state.nonce, number, index)
        state.last_traces = {(number, index): trace for index, trace in traces}
        state.traced_nonce = state.nonce if traces else b""
        state.traced_since = state.view.seq if traces else None
        generation = state.generation
        try:
            results = await self._send(request)
        except DfsError as e:
            outdated = isinstance(e, Outdated)
            if outdated:  # All run again, and `transact` raises for those with outdated chunks.
                log.debug("volume %s: %s", state.volume.hex(), e)
            if outdated or state.is_current(generation):  # The leader has refused the request.
                for _, trace in traces:
                    trace.note_result(False)
            for submission in group:
                submission.resolve(False if outdated else e)
            return
        finally:
            self._submitted = []
            state.traced_since = None
            self.stall.note_result()
        for index, trace in traces:
            trace.note_result(bool(results[index]))
        self.counts["transactions"] += len(group)
        self._holder.round_trips += len(group)
        for submission, committed in zip(group, results, strict=True):
            if committed and submission.abandoned and not submission.kept:
                # The cancelled caller updates no cache, so this is like another session's change.
                state.hooks.notify_changed([effect[1] for effect in submission.txn.effects])
            submission.resolve(bool(committed))

    async def _send_batch(self, batch: LeaseBatch) -> None:
        state = self._state
        generation = self._state.generation
        # A batch that `_send_nowait` has already sent must be resent unchanged.
        request = batch.request if batch is self._pending.in_flight else self._batch_request(batch)
        try:
            results = await self._send(request, batch)
        except DfsError as e:  # The journal must not skip an acknowledged operation.
            state.lose(f"the leader refused this client's changes: {e}", generation, refused=True)
            return
        self._note_pace(batch)
        if results != (True,):
            why = "the leader found a conflict in changes made under the write lease"
            state.lose(why, generation, refused=True)

    def _note_pace(self, batch: LeaseBatch) -> None:
        pending = self._pending
        if pending.pace.limit < inf:
            pending.pace.note_commit(batch.size, self._clock.monotonic(), batch.upload_seconds)
            pending.notify_change()

    def _batch_request(self, batch: LeaseBatch) -> CommitRequest:
        """Build the request for a batch, which has no reads to validate, and mark it as sent."""
        pending = self._pending
        txns = (((), (), batch.effects),)
        batch.request = self._request(batch.last_op, txns, batch.oldest, pending.epoch)
        pending.in_flight, pending.last_sent = batch, max(pending.last_sent, batch.last_op)
        pending.pace.sent_at = self._clock.monotonic()
        pending.recorder.transactions_sending(batch.last_op, ())
        pending.recorder.batch_sending(batch.number, batch.last_op)
        return batch.request

    def _request(
        self, no: int, txns: tuple[WireTxn, ...], oldest: int, epoch: int
    ) -> CommitRequest:
        """Build a request; `epoch` is that of the write lease, or 0."""
        state = self._state
        self.stall.note_request(self._clock.monotonic())
        seq = state.view.seq  # All reads were just checked up to here, so it is also their base.
        return CommitRequest(
            volume=state.volume,
            sid=state.sid,
            no=no,
            base=seq,
            have=seq,
            txns=txns,
            oldest=self._chunk_age(oldest),
            epoch=epoch,
        )

    def _chunk_age(self, oldest: int) -> int:
        """Encode a GC epoch; a clock time from before the first cycle becomes a negative age.

        The clocks of two machines cannot be compared.
        """
        if not oldest or oldest >= CYCLE_BASE:
            return oldest
        return -max(1, self._clock.elapsed_ns() - oldest)

    async def _renew_chunks(self, batch: LeaseBatch) -> CommitRequest:
        """Renew the chunks of all pending batches, and return the updated request of `batch`.

        Raises `FsError` EIO if a chunk is gone, because the changes can then never be committed.
        """
        state = self._state
        renew = self._state.hooks.renew_chunks
        by_batch = {each: each.chunks(state.view) for each in self._pending.batches}
        sizes = {
            chunk_id: size for chunks in by_batch.values() for chunk_id, size in chunks.items()
        }
        last_op = self._pending.last_op
        if not batch.chunks(state.view):  # Its later operations may have removed them all.
            batch.oldest = 0
            batch.request = batch.request._replace(oldest=0)
        if renew is not None and sizes:
            try:
                gc_epoch = await renew(sizes)
            except NotFound as e:
                raise FsError(f"{e}; the commit was delayed for too long", errno.EIO) from e
            except DfsError as e:
                log.debug("volume %s: chunks are not renewed yet: %s", state.volume.hex(), e)
                return batch.request
            for each, chunks in by_batch.items():
                if chunks and each.last_op <= last_op:  # Otherwise it may have further chunks.
                    each.oldest = gc_epoch
        batch.request = batch.request._replace(oldest=self._chunk_age(batch.oldest))
        return batch.request

    async def _send(
        self, request: CommitRequest, batch: LeaseBatch | None = None
    ) -> tuple[bool, ...]:
        """Resend one request until it has a result; raises `FsError` if it never will."""
        state = self._state
        pending = self._pending
        view = state.view
        generation = state.generation
        give_up = self._clock.monotonic() + state.deadline
        renew_at = self._clock.monotonic() + RENEW_AFTER
        attempt = rejections = 0
        while True:
            if generation != state.generation or not state.active:
                raise ResultLost("the session was lost while a commit was in flight")
            asked_at = self._clock.monotonic()
            if batch is not None and asked_at >= renew_at:
                request = await self._renew_chunks(batch)
                renew_at = self._clock.monotonic() + RENEW_AFTER
            try:
                reply = await state.router.ask(session_rpc.COMMIT, request, timeout=ATTEMPT_TIMEOUT)
                seq = reply.seq
                if generation != state.generation:
                    continue
                if (
                    batch is not None
                    and batch is pending.in_flight
                    and view.seq == seq - 1
                    and pending.lease_kind is WriteLeaseKind.VOLUME
                ):
                    pending.confirm(view, batch.last_op, seq)
                await self._follower.absorb(reply.entries)
            except Fenced as e:
                state.lose(str(e), generation)
                raise ResultLost(str(e)) from e
            except InvalidArgument as e:
                number = e.details[0] if e.details else errno.EINVAL
                raise FsError(f"commit refused: {e}", number) from e
            except Outdated as e:
                state.note_gc_cycle(e.details[0] + 1 if e.details else 0)
                if batch is None:
                    raise
                if rejections:  # The renewal has failed, and the next may upload chunks again.
                    await state.router.back_off(rejections)
                rejections += 1
                renew_at = asked_at
                continue
            except DfsError as e:
                log.debug("commit to volume %s: %s", state.volume.hex(), e)
                if isinstance(e, Forbidden) and state.router.access_denied:
                    state.lose(str(e), generation)
                    raise FsError(f"commit refused: {e}", errno.EACCES) from e
                if batch is None and (state.grace.is_over(give_up) or state.is_refused):
                    if not self.stall.disk_full_reason:
                        state.lose(f"no commit result within {state.deadline:g} s: {e}", generation)
                        raise state.router.no_quorum(state.deadline, e) from e
                    for submission in self._submitted:  # No new session could be opened: go on.
                        submission.resolve(_unknown(self.stall.disk_full_reason))
                attempt += 1
                self.counts["resends"] += 1
                await state.router.back_off(attempt)
                continue
            self.counts["commits"] += 1
            self.stall.note_result()
            while view.seq < seq and state.is_current(generation):
                await state.freshness.wait_news()  # Entries were missing; the watch task gets them.
            # Only a successful commit of the current session confirms that the view is fresh.
            if True in reply.verdicts and generation == state.generation:
                if batch is not None and batch is pending.in_flight:
                    pending.confirm(view, batch.last_op, seq)
                self._holder.note_reply(asked_at, reply.leader, reply.lease)
            return tuple(map(bool, reply.verdicts))


def _unknown(why: str) -> FsError:
    return FsError(f"the outcome of the operation is unknown: {why}", errno.EIO)
