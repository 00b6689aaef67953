"""Committer: the one task of a session that changes the volume.

One request is in flight at most.  What it carries depends on who may write: transactions that the
home judges (`Submission`), or, while the session holds the volume's delegation, batches of what was
done here already (`WriteLease`).  The switch from one to the other happens here, between two
requests, so a transaction is never judged by both rules.

Who syncs has witnesses take what was done (`IntentSender`), and its batch lingers on.  Where they do
not, he waits for the batch (`settle`): that is sent at once if nothing is in flight, and its answer
tells all who waited for it, so no task has to be woken for either (`_launch`).  What is not as
simple as that, above all an answer that did not come, is left to the task, with the request as it
was sent.

A *verdict* is final.  Anything else than a verdict means "unknown", so the identical request is
sent again, to any home.  A transaction that somebody waits for has a deadline: then the session is
over, because whether its last request took effect can no longer be learned, and a new one is opened
in its place.  A batch has none; its operations were acknowledged, and only `Fenced` ends the hope.

While the homes' disks are full (`StallMonitor`) those are told who need no verdict: who waits for a batch,
which is kept and goes on being sent; whose transaction never left the queue; and who keeps what the
transaction commits, and commits it again.
"""

import errno
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import trio

from dfs.base.gc_epochs import CYCLE_BASE
from dfs.client.session.intents import IntentSender
from dfs.client.session.lease_holder import LeaseHolder
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.stall import StallMonitor
from dfs.client.session.state import SessionState
from dfs.client.session.submission import Submission, select_for_request
from dfs.client.session.waiter import ResultCallback, ResultWaiter
from dfs.client.session.write_lease import LeaseBatch
from dfs.errors import DfsError, Fenced, Forbidden, FsError, InvalidArgument, NotFound, Outdated

log = logging.getLogger(__name__)

SPILL = 0.25  # seconds that a batch waits for `before_commit`
RENEW = 15.0  # seconds of waiting after which chunks are renewed: less than a round takes

BeforeCommit = Callable[[Collection[bytes]], Awaitable[None]]


class Committer:
    """The queue of transactions, the request in flight, and the task that sends."""

    def __init__(self, standing: SessionState, holder: LeaseHolder) -> None:
        """Nothing to commit."""
        self.counts = dict.fromkeys(
            ("commits", "transactions", "conflicts", "local_conflicts", "resends"), 0
        )
        self.settled_at = float("-inf")  # when somebody last waited for stable storage
        self.stall = StallMonitor(standing.cluster, standing.volume, standing.router, self._refuse)
        self.before_commit: BeforeCommit | None = None  # see `Session.before_commit`
        self.intents = IntentSender(standing, self._settle_syncs)
        self._standing = standing
        self._delegation = standing.lease
        self._holder = holder
        self._clock = standing.clock
        self._queue: deque[Submission] = deque()
        self._judged: list[Submission] = []  # the transactions in the request in flight
        self._work = holder.work
        self._flight: object | None = None  # a request without the task is under way
        self._sending = False  # the task has a request under way
        self._lingering = False
        standing.on_opened.append(self._opened)
        standing.on_fenced.append(self._lost)

    def _opened(self) -> None:
        self._delegation.no = 0
        self._flight = None
        self.stall.decided()
        self._work.unpark_all()

    def _lost(self, _held: bool, _inos: set[int]) -> None:
        # Transactions that never left the queue are as good as never run: run them again.
        while self._queue:
            self._queue.popleft().resolve(False)
        self._flight = None
        self.stall.decided()

    # ------------------------------------------------------------------ what is to be committed

    def submit(self, submission: Submission) -> None:
        """Queue a transaction to be judged."""
        self._queue.append(submission)
        self._work.unpark_all()

    def wake(self) -> None:
        """An operation was done here: let its batch be sent, in time.

        A batch that has been given time for company already needs no turn for each that comes.
        """
        batches = self._delegation.batches
        if not self._lingering or len(batches) > 1 or batches[0].ripe:
            self._work.unpark_all()

    def sync_with_callback(self, then: Callable[[bool | DfsError], None]) -> bool:
        """`sync` without a task that waits; as `commit_pending_with_callback`."""
        held = self._delegation
        if not held.frail:
            then(True)
            return True
        now = self.settled_at = self._clock.monotonic()
        if self.stall.full or not self.intents.send(now):
            return self.commit_pending_with_callback(then)
        held.syncs.append((held.no, then))
        self.wake()
        return True

    async def sync(self) -> None:
        """Wait until all that was done here is durable; raises `FsError`."""
        waiter = ResultWaiter()
        if not (self.sync_with_callback(waiter.resolve) and await waiter.wait()):
            await self._wait_settled()

    def _settle_syncs(self) -> None:
        """Witnesses have failed: who waits for them waits for the journal."""
        syncs = self._delegation.syncs
        while syncs:
            then = syncs.popleft()[1]
            if not self.commit_pending_with_callback(then):
                then(False)

    def commit_pending_with_callback(self, then: Callable[[bool | DfsError], None]) -> bool:
        """`settle` without a task that waits; whether it was begun.

        If so `then` is called once, perhaps before this returns: with True once all that was done
        here is in the journal, with False if that is to be waited for, or with an error.
        """
        held = self._delegation
        if not held.batches:
            then(True)
            return True
        self.settled_at = self._clock.monotonic()
        waiters = held.batches[-1].waiters
        waiters.append(ResultCallback(then))
        if self._launch():
            return True
        waiters.pop()
        return False

    async def commit_pending(self) -> None:
        """Wait until all that was done here is in the journal; raises `FsError`."""
        waiter = ResultWaiter()
        if not (self.commit_pending_with_callback(waiter.resolve) and await waiter.wait()):
            await self._wait_settled()

    async def _wait_settled(self) -> None:
        held = self._delegation
        if not held.batches:
            return
        waiter = ResultWaiter()
        held.batches[-1].waiters.append(waiter)
        self._work.unpark_all()
        deadline = self._standing.deadline
        with trio.move_on_after(deadline):
            await waiter.wait()
            return
        raise FsError(f"written data did not reach a quorum within {deadline:g} s", errno.EIO)

    def _refuse(self, error: FsError) -> None:
        """Tell an error to all who need not know whether what they wait for will take effect."""
        for batch in self._delegation.batches:
            waiters, batch.waiters = batch.waiters, []
            for waiter in waiters:
                waiter.resolve(error)
        while self._queue:
            self._queue.popleft().resolve(error)
        for submission in self._judged:
            if submission.kept:
                submission.resolve(error)
        self._delegation.stir()

    # ------------------------------------------------------------------ without the task

    def start_sync(self) -> None:
        """Send what a sync will wait for, or see that it is sent in time."""
        if not self._delegation.frail:
            return
        if not self.stall.full and self.intents.send(self._clock.monotonic()):
            self.wake()
        elif not self._launch():
            self._work.unpark_all()

    def _launch(self) -> bool:
        """Send the oldest batch unless one is on its way; False: that is for the task to do.

        If not, everybody who waits for a batch is told: True once it is in the journal, False when
        it is left to the task after all, or the error when the session is lost.
        """
        standing, held = self._standing, self._delegation
        if self._flight is not None:
            return True
        if self._sending or held.sent is not None or standing.over or not held.batches:
            return False
        batch = held.first(standing.view)
        request = self._request_of(batch)
        flight = self._flight = object()
        asked_at = self._clock.monotonic()

        def answered(answer: Any) -> None:
            if flight is self._flight:  # else the session has ended meanwhile
                self._flight = None
                self._landed(batch, asked_at, answer)

        try:
            standing.router.ask_with_callback(
                "vol.commit", request, timeout=ATTEMPT_TIMEOUT, then=answered
            )
        except DfsError:
            self._flight = None
            return False
        return True

    def _landed(self, batch: LeaseBatch, asked_at: float, answer: Any) -> None:
        """What was sent without the task was answered; never called for a session that is over."""
        standing, held = self._standing, self._delegation
        if not isinstance(answer, DfsError):
            _, seq, verdicts, received, owner, state = answer
            ours = batch is held.sent  # else its entry came by a watch
            at = standing.view.seq
            alone = all(other == seq for other, _ in received)  # no entry came in between
            if verdicts == (True,) and alone and (at == seq - 1 if ours else at >= seq):
                if ours:
                    held.confirm(standing.view, batch.last, seq)
                self.stall.decided()
                self.counts["commits"] += 1
                self._holder.heard(asked_at, owner, state)
                if any(b.waiters for b in held.batches) and self._launch():
                    return
                if held.batches or held.recalled:
                    self._work.unpark_all()
                return
        for waiting in held.batches:
            waiters, waiting.waiters = waiting.waiters, []
            for waiter in waiters:
                waiter.resolve(False)
        self._work.unpark_all()

    # ------------------------------------------------------------------ the task

    async def run(self) -> None:
        """Until cancelled."""
        standing, held, holder = self._standing, self._delegation, self._holder
        while True:
            if standing.over or self._flight is not None:
                await self._work.park()
            elif held.batches:
                await self._linger()
                if held.batches and not standing.over and self._flight is None:
                    self._sending = True
                    await self._send_batch(held.first(standing.view))
                    self._sending = False
            elif held.recalled:
                await holder.give_back(held.epoch)
            elif held.held:
                while self._queue:  # from before the grant
                    self._queue.popleft().resolve(False)
                await self._work.park()
            elif holder.stray:
                await holder.give_back(holder.stray)
            elif self._queue:
                await self._send_transactions()
            elif holder.wants():
                await holder.ask()
            else:
                await self._work.park()

    async def _linger(self) -> None:
        """Give a batch that nobody waits for a little company, and time to get smaller."""
        held = self._delegation
        while self._idle() and (left := held.due(now := self._clock.monotonic()) - now) > 0:
            self._lingering = True
            try:
                with trio.move_on_after(left):
                    await self._work.park()
            finally:
                self._lingering = False
        if self._idle() and self.before_commit is not None:
            batch = held.batches[0]
            if batch.witnessed and not (batch.effects or batch.waiters):
                with trio.move_on_after(SPILL):
                    await self.before_commit(batch.keys)

    def _idle(self) -> bool:
        """Whether there is a batch, and nothing but its time says when it is sent."""
        held = self._delegation
        return bool(held.batches) and not (held.recalled or self._standing.over or self._flight)

    async def _send_transactions(self) -> None:
        batch, self._queue, lost = select_for_request(self._queue, self._standing.view)
        for submission in lost:
            self.counts["local_conflicts"] += 1
            submission.resolve(False)
        if not batch:
            return
        oldest = min((s.oldest for s in batch if s.oldest), default=0)
        txns = tuple((tuple(s.txn.keys), tuple(s.txn.groups), tuple(s.txn.effects)) for s in batch)
        self._judged = batch
        no = self._delegation.no = self._delegation.no + 1
        standing, request = self._standing, self._request(no, txns, oldest, 0)
        traced = [(index, s.sent) for index, s in enumerate(batch) if s.sent is not None]
        for index, sent in traced:
            sent.note_sending(standing.nonce, no, index)
        standing.doubtful = standing.nonce if traced else b""
        generation = standing.generation
        try:
            verdicts = await self._send(request)
        except Outdated as e:  # whoever is not concerned tries again, the others are told
            log.debug("volume %s: %s", standing.volume.hex(), e)
            for _, sent in traced:
                sent.note_result(False)
            for submission in batch:
                submission.resolve(False)
            return
        except DfsError as e:
            if generation == standing.generation and not standing.over:  # it was refused
                for _, sent in traced:
                    sent.note_result(False)
            for submission in batch:
                submission.resolve(e)
            return
        finally:
            self._judged = []
            self.stall.decided()
        for index, sent in traced:
            sent.note_result(bool(verdicts[index]))
        self.counts["transactions"] += len(batch)
        self._holder.round_trips += len(batch)
        for submission, verdict in zip(batch, verdicts, strict=True):
            submission.resolve(bool(verdict))

    async def _send_batch(self, batch: LeaseBatch) -> None:
        standing, generation = self._standing, self._standing.generation
        # One that was sent already, and not answered, is to be sent as it was.
        request = batch.request if batch is self._delegation.sent else self._request_of(batch)
        try:
            verdicts = await self._send(request, batch)
        except DfsError as e:  # nothing that was acknowledged may be left out
            standing.lose(f"the leader refused this client's changes: {e}", generation)
            return
        if verdicts != (True,):
            why = "the leader found a conflict in changes made under the write lease"
            standing.lose(why, generation)

    def _request_of(self, batch: LeaseBatch) -> tuple[Any, ...]:
        """The next request, of what was done here; the batch counts as sent from now on.

        Nothing is judged, so it names no reads.
        """
        held = self._delegation
        request = self._request(batch.last, (((), (), batch.effects),), batch.oldest, held.epoch)
        batch.request, held.sent = request, batch
        held.unsaved.batch_sending(batch.number, batch.last)
        return request

    def _request(self, no: int, txns: tuple[Any, ...], oldest: int, epoch: int) -> tuple[Any, ...]:
        """A request of the session; `epoch`: of the delegation, if that is what permits it.

        Every read was just found unchanged up to the view's seq: that is its base.
        """
        standing = self._standing
        self.stall.requested(self._clock.monotonic())
        seq = standing.view.seq
        return (standing.volume, standing.sid, no, seq, seq, txns, self._told(oldest), epoch)

    def _told(self, oldest: int) -> int:
        """What a commit says of its chunks: their stamp, or, before the first round, their age.

        Clocks of other machines may tell anything.
        """
        if not oldest or oldest >= CYCLE_BASE:
            return oldest
        return -max(1, self._clock.elapsed_ns() - oldest)

    async def _renewed(self, batch: LeaseBatch) -> tuple[Any, ...]:
        """Renew the chunks of all that waits; the request of `batch` that says so.

        Raises `FsError` EIO if one is gone: then what was done here cannot be committed.
        """
        standing, held = self._standing, self._delegation
        waiting = {each: each.chunks(standing.view) for each in held.batches}
        named = {chunk_id: size for chunks in waiting.values() for chunk_id, size in chunks.items()}
        if standing.renew is not None and named:
            try:
                stamp = await standing.renew(named)
            except NotFound as e:
                raise FsError(f"{e}; the commit was delayed for too long", errno.EIO) from e
            except DfsError as e:
                log.debug("volume %s: chunks are not renewed yet: %s", standing.volume.hex(), e)
                return batch.request
            for each, chunks in waiting.items():
                if chunks:
                    each.oldest = stamp
        request = batch.request
        batch.request = (*request[:6], self._told(batch.oldest), *request[7:])
        return batch.request

    async def _send(
        self, request: tuple[Any, ...], batch: LeaseBatch | None = None
    ) -> tuple[bool, ...]:
        """Send one request until there is a verdict; raises `FsError` when there will be none."""
        standing, held = self._standing, self._delegation
        view, generation = standing.view, standing.generation
        give_up = self._clock.monotonic() + standing.deadline
        renew_at = self._clock.monotonic() + RENEW
        attempt = 0
        while True:
            if generation != standing.generation or standing.over:
                raise _unknown("the session was lost while a commit was in flight")
            asked_at = self._clock.monotonic()
            if batch is not None and asked_at >= renew_at:
                request = await self._renewed(batch)
                renew_at = self._clock.monotonic() + RENEW
            try:
                _, seq, verdicts, received, owner, state = await standing.router.ask(
                    "vol.commit", request, timeout=ATTEMPT_TIMEOUT
                )
                if generation != standing.generation:
                    continue
                if batch is not None and batch is held.sent and view.seq == seq - 1:
                    held.confirm(view, batch.last, seq)
                await standing.absorb(received)
            except Fenced as e:
                standing.lose(str(e), generation)
                raise _unknown(str(e)) from e
            except InvalidArgument as e:
                number = e.details[0] if e.details else errno.EINVAL
                raise FsError(f"commit refused: {e}", number) from e
            except Outdated as e:
                standing.note_gc_cycle(e.details[0] + 1 if e.details else 0)
                if batch is None:
                    raise
                renew_at = asked_at
                continue
            except DfsError as e:
                log.debug("commit to volume %s: %s", standing.volume.hex(), e)
                if isinstance(e, Forbidden) and standing.router.access_denied:
                    standing.lose(str(e), generation)
                    raise FsError(f"commit refused: {e}", errno.EACCES) from e
                if batch is None and self._clock.monotonic() > give_up and self.stall.full:
                    for submission in self._judged:
                        submission.resolve(_unknown(self.stall.full))
                elif batch is None and self._clock.monotonic() > give_up:
                    why = f"no commit result within {standing.deadline:g} s: {e}"
                    standing.lose(why, generation)
                    raise standing.router.no_quorum(standing.deadline, e) from e
                attempt += 1
                self.counts["resends"] += 1
                await standing.router.back_off(attempt)
                continue
            self.counts["commits"] += 1
            self.stall.decided()
            while view.seq < seq and generation == standing.generation and not standing.over:
                # The tail was cut: the watch task resets the view.
                await standing.freshness.wait_news()
            # An answer without a commit says nothing about now, one to an older session neither.
            if True in verdicts and generation == standing.generation:
                if batch is not None and batch is held.sent:
                    held.confirm(view, batch.last, seq)
                self._holder.heard(asked_at, owner, state)
            return tuple(map(bool, verdicts))


def _unknown(why: str) -> FsError:
    return FsError(f"the outcome of the operation is unknown: {why}", errno.EIO)
