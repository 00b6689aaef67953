"""Runs a session's transactions: locally under a write lease, or else through the leader."""

import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from dfs.client.session.commit.change_recorder import Ranges
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.commit.committer import Committer, ResultLost
from dfs.client.session.commit.submission import Submission
from dfs.client.session.commit.write_lease import WriteLeaseKind
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.client.session.leases.own_oplocks import HeldOplocks
from dfs.client.session.state import SessionState
from dfs.client.session.view.follower import JournalFollower
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.errors import DfsError, FsError, Outdated
from dfs.volume import items
from dfs.volume.trees.tree import Missing
from dfs.volume.validation import sets_limits
from dfs.volume.view import Tally, Txn

Change = tuple[bytes, bytes | None]  # a key and its new value; None deletes the key
INHERIT = 5.0  # seconds that `redo` waits for the predecessor's write lease
FASTER = 3  # conflicts after which `run` awaits `turn`


class TransactionRunner:
    """The implementation of `Session.transact` and its variants, in the caller's task."""

    def __init__(
        self,
        state: SessionState,
        follower: JournalFollower,
        holder: LeaseHolder,
        guard: LeaseGuard,
        committer: Committer,
    ) -> None:
        self._state = state
        self._follower = follower
        self._holder = holder
        self._guard = guard
        self._committer = committer
        self._clock = state.clock
        self._freshness = state.freshness
        self._pending = state.pending
        self._own_leases = state.own_leases
        self._untallied: dict[Tally, CommitTrace] = {}  # of the submitted transactions

    async def run[T](
        self,
        op: Callable[[Txn], T],
        oldest: int,
        sent: CommitTrace | None = None,
        turn: Callable[[], Awaitable[None]] | None = None,
        *,
        kept: bool = False,
    ) -> T:
        """See `Session.transact`."""
        pending = self._pending
        own_leases = self._own_leases
        began = self._clock.monotonic()
        give_up = began + self._state.deadline
        stale_at = 0.0
        conflicts = 0
        while True:
            if own_leases.subtrees or own_leases.use(own_leases.volume, self._clock.monotonic()):
                self._require_recent_chunks(oldest)
                if pending.backlogged:
                    await self._committer.wait_unblocked(give_up)
                    continue
                try:
                    if done := self._try_locally(op, oldest):
                        return done[0]
                except Missing as e:
                    await self._follower.fetch(e.hashes)
                    continue
            if not self._freshness.is_fresh:
                # The leader validates reads of an older view, but a lease must be valid right now.
                stale_at = stale_at or self._clock.monotonic()
                since = stale_at if self._state.hard else began
                if pending.lease_kind is WriteLeaseKind.VOLUME:
                    await self._state.wait_fresh(give_up)
                else:
                    await self._state.wait_fresh(give_up, since)
                if pending.lease_kind is WriteLeaseKind.VOLUME or (
                    own_leases.subtrees and self._freshness.age <= FRESH_SECONDS
                ):
                    continue  # The reply may have renewed the leases.
            self._require_recent_chunks(oldest)
            if pending.lease_kind is WriteLeaseKind.VOLUME:
                # The lease has stopped, and no validated commit may precede its return.
                await self._committer.wait_unblocked(give_up)
                continue
            if kept and self._state.hooks.write_buffers is not None and self._is_unrenewed():
                # The return of the lease waits for this commit of buffered writes. They are
                # acknowledged already, and the leader fences them if it has revoked the lease.
                try:
                    if done := self._try_locally(op, oldest, expired=True):
                        return done[0]
                except Missing as e:
                    await self._follower.fetch(e.hashes)
                    continue
            # Without a lease, the leader validates the transaction.
            txn = self._state.view.begin()
            error: DfsError | None = None
            try:
                result = op(txn)
            except Missing as e:
                await self._follower.fetch(e.hashes)
                continue
            except DfsError as e:
                error = e
                txn.effects.clear()
            if txn.effects and self._state.mode != "rw" and not sets_limits(txn.effects):
                raise FsError("volume is mounted read-only", errno.EROFS)
            if (oplocks := await self._make_way(txn, give_up)) is None:
                continue
            # The leader only confirms an error. In a trace, that would look like a commit.
            trace = sent if error is None else None
            if trace is None and txn.effects:
                trace = pending.recorder.trace_next_commit() or CommitTrace()
            submission = Submission(txn, oldest, kept=kept, trace=trace, oplocks=oplocks)
            self._committer.submit(submission)
            if await self._wait_and_tally(submission, give_up):
                if error is not None:
                    raise error
                return result
            conflicts += 1
            self._committer.counts["conflicts"] += 1
            if self._state.grace.is_over(give_up):
                raise self._not_committed(conflicts)
            if turn is not None and conflicts == FASTER:
                await turn()
            elif conflicts > 4:  # Other clients commit faster than one round trip: add jitter.
                await trio.sleep(self._state.cluster.random.uniform(0, 0.002 * min(conflicts, 50)))

    def _is_unrenewed(self) -> bool:
        """Whether subtree leases have expired although the leader answers, as in a long recall."""
        own_leases = self._own_leases
        return bool(own_leases.subtrees) and self._clock.monotonic() > own_leases.valid_until

    def _not_committed(self, attempts: int) -> FsError:
        state = self._state
        return FsError(
            f"a change of volume {state.volume.hex()} was not committed within {state.deadline:g} s"
            f" (attempts: {attempts}), because other clients kept changing the same items or the"
            " leader was slow: check `dfs health`, and try again",
            errno.EIO,
        )

    def tally_early(self, is_in_view: Callable[[CommitTrace], bool]) -> None:
        """See `Session.tally_view`."""
        for tally, trace in [*self._untallied.items()]:
            if is_in_view(trace):
                self._apply_once(tally)

    def _apply_once(self, tally: Tally) -> None:
        if self._untallied.pop(tally, None) is not None:
            tally.applied()
            tally.journaled(self._state.view.seq)

    async def _wait_and_tally(self, submission: Submission, give_up: float) -> bool:
        """`_wait_for_result`, and apply the tally of a transaction that has changed something."""
        tally = submission.txn.tally
        if tally is None or submission.trace is None or not submission.txn.effects:
            return await self._wait_for_result(submission, give_up)
        self._untallied[tally] = submission.trace
        try:
            if committed := await self._wait_for_result(submission, give_up):
                self._apply_once(tally)
            return committed
        finally:
            self._untallied.pop(tally, None)

    async def _wait_for_result(self, submission: Submission, give_up: float) -> bool:
        """Return whether a submitted transaction has committed.

        The leader may close the session while the request or its reply is on the way. The
        reintegration then reads the result from the journal, so the caller need not notice.
        """
        try:
            return bool(await submission.wait())
        except ResultLost:
            if self._state.stranded is None and not self._state.active:
                raise
            trace = submission.trace
            if trace is None:  # It changes nothing.
                return False
            committed = await self._committer.outcome(trace, give_up - self._clock.monotonic())
            if committed is None:
                raise
            trace.note_result(committed)
            return committed

    def _require_recent_chunks(self, oldest: int) -> None:
        if 0 < oldest < self._state.min_gc_epoch:
            raise Outdated("a GC cycle has started since the chunks were stored")

    def _try_locally[T](
        self, op: Callable[[Txn], T], oldest: int, *, wake: bool = True, expired: bool = False
    ) -> tuple[T] | None:
        """`LeaseGuard.try_locally`, and `wake` the commit task if that has changed anything."""
        last_op = self._pending.last_op
        done = self._guard.try_locally(op, oldest, expired=expired)
        if wake and self._pending.last_op != last_op:
            self._committer.wake()
        return done

    async def _make_way(self, txn: Txn, give_up: float) -> HeldOplocks | None:
        """The oplocks with which to submit `txn`. None: this has waited, so it runs again."""
        state = self._state
        if not state.leases_known:
            if outdated := self._state.lease_table.partitioned:
                await self._holder.refresh()
            return None if outdated else {}
        try:
            if obstacles := self._guard.obstacles(txn):
                if self._state.grace.is_over(give_up):
                    raise state.router.no_quorum(self._state.deadline)
                await self._guard.clear(obstacles, give_up, self._committer.stall.check)
                return None
            oplocks = await self._guard.shared.oplocks_for(txn) if state.lease_table.shared else {}
        except Missing as e:
            await self._follower.fetch(e.hashes)
            return None
        if oplocks is None and self._state.grace.is_over(give_up):
            raise state.router.no_quorum(state.deadline)
        txn.keys[items.LEASES_KEY] = None
        return oplocks

    def run_nowait[T](
        self, op: Callable[[Txn], T], oldest: int, *, settling: bool
    ) -> tuple[T] | None:
        """See `Session.transact_nowait`."""
        pending = self._pending
        if pending.lease_kind is WriteLeaseKind.NONE or pending.backlogged:
            return None
        # Under subtree leases, a sync cannot send a batch without the commit task.
        wake = pending.lease_kind is WriteLeaseKind.SUBTREES or not settling
        try:
            return self._try_locally(op, oldest, wake=wake)
        except Missing:
            return None

    async def redo(self, done: Sequence[tuple[int, Ranges, Sequence[Change]]]) -> None:
        """Apply a predecessor's operations; see `Session.redo`."""
        generation = self._state.generation

        def replay(ranges: Ranges, changes: Sequence[Change], txn: Txn) -> None:
            # It reads nothing, so in a later session it would overwrite other clients' changes.
            if not self._state.is_current(generation):
                raise FsError("the session that inherited the changes was lost", errno.EIO)
            for start, end in ranges:
                txn.delete_range(start, end)
            for key, value in changes:
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value)

        if done:
            await self._holder.inherit(self._clock.monotonic() + INHERIT)
        in_subtrees = self._pending.lease_kind is WriteLeaseKind.SUBTREES
        for oldest, ranges, changes in done:
            op = partial(replay, ranges, changes)
            if in_subtrees:
                self._require_recent_chunks(oldest)
                await self._guard.redo(op, oldest, generation)
            else:
                await self.run(op, oldest)
