"""One term of leadership: the I/O around `LeaderCore`, from a take-over until the ballot is lost.

A commit enters at `execute` or `submit`. `_propose_next` forms a batch and gives it to the journal.
When a majority has synced the entry, the journal calls `VolumeReplica._on_chosen`, and
`apply_entry` answers the requests. Everything runs on one trio loop, under these rules:

- One batch is in flight at a time. The next one takes all requests that were queued meanwhile
  (group commit). It is proposed from the journal's callback, to save a pass of the scheduler.
- A request's token (a future) receives exactly one outcome: an answer, an error that leaves the
  result unknown, or `OwnershipLost`.
- A reply is built atomically with the check of the leases (`wait_may_answer`). A request that
  may not be answered waits for the recall, and fails with `Busy` if that takes too long.
- One replay of intents runs at a time. Commits, including the holder's, continue meanwhile.
- The term can `end` at any await, and never resumes. `confirm_leadership` and `wait_may_answer`
  then raise, and new requests fail. After any other await, the caller must check `ended`.

*Intents* are the changes that a lease holder has synced directly to the journal's members, the
*witnesses*. A *replay* first *seals* the witnesses, so that they accept no more intents of that
generation, and then commits those that the journal lacks (`commit/generations.py`).
"""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import overload

import trio

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, SYSTEM_VOLUME, SessionId
from dfs.errors import Busy, DfsError, DiskFull, Fenced, InvalidArgument, NoQuorum, NotHome
from dfs.metadata.journal.host import JournalHandle
from dfs.metadata.leader.clients.open_orphans import OpenOrphanReports
from dfs.metadata.leader.commit.batches import Answer, CommitOutcome
from dfs.metadata.leader.commit.replay import (
    SEAL_TIMEOUT,
    Intent,
    Seal,
    group_into_commits,
    missing_intents,
)
from dfs.metadata.leader.commit.requests import (
    Commit,
    Configure,
    Flush,
    Mark,
    Open,
    Request,
    Succeed,
    Survey,
)
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.oplock_service import OplockService
from dfs.metadata.leader.leases.recall import RECALL_WAIT, Access, LeaseRecall
from dfs.metadata.leader.leases.write_lease import Delegated
from dfs.metadata.leader.locking.history_keeper import LockHistoryKeeper
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.sessions import Outcome
from dfs.rpc.latency import Latency
from dfs.system.scheduling.future import ResultWaiter
from dfs.volume.entries import knows_oplocks

PROPOSE_TIMEOUT = 4.0  # seconds, as long as majorities answer quickly
CONFIRM_TIMEOUT = 2.0


class OwnershipLost(NotHome):
    """Leadership was lost before the outcome was known. Resend the request to the new leader."""


def access_of(request: Request) -> Access:
    """Which leases of other sessions block a request."""
    if isinstance(request, Configure):
        return Access.WRITE
    if isinstance(request, Open) and not knows_oplocks(request.nonce):
        return Access.UNSHARED
    if type(request) is not Commit or request.checked:
        return Access.CHECKED
    return Access.WRITE if request.writing else Access.READ


class LeaderTerm:
    """A volume during the period in which this node leads it."""

    def __init__(
        self,
        volume: bytes,
        core: LeaderCore,
        journal: JournalHandle,
        clock: Clock,
        nursery: trio.Nursery,
        alert: Callable[[SessionId], None],
        ended: Callable[[], None],
        seal: Seal,
        quorum: Latency | None = None,
    ) -> None:
        """`core` must have applied all chosen entries.

        `alert` makes a session's watches return. `ended` is called after the term has ended and all
        requests have failed. `quorum` is this node's latency to majorities, over all volumes.
        """
        self.core = core
        self.open_orphans = OpenOrphanReports()
        self.locks = LeaderLockTable(
            (s.sid for s in core.sessions.values() if s.reports_locks),
            clock.time_ns(),
            clock.monotonic,
            self._was_cut_off,
        )
        self.history_keeper = LockHistoryKeeper(core, self.locks, self.submit, self.execute)
        self.recall = LeaseRecall(
            core, clock, nursery, self.execute, alert, self.history_keeper.begin_absence
        )
        self.oplocks = OplockService(core, self.recall, clock)
        core.on_succeeded.append(self._succeeded)
        core.intents.inherit(core)
        core.sums.inherit(core.stamp)
        self.ended = False
        self._seal = seal
        self._sealing_since = inf
        self._quorum = quorum or Latency(clock.monotonic)
        self._volume = volume
        self._journal = journal
        self._clock = clock
        self._nursery = nursery
        self._on_end = ended

    @property
    def waits_for_link(self) -> bool:
        """Whether requests wait for an entry or for intents that cross a slow link.

        A seal outlasts its timeout only while its replies move.
        """
        is_sealing = self._clock.monotonic() > self._sealing_since + SEAL_TIMEOUT
        return is_sealing or self._journal.waits_for_link

    def _was_cut_off(self, sid: SessionId) -> bool:
        return self.recall.was_cut_off(sid)

    def _succeeded(self, old: SessionId, successor: SessionId) -> None:
        """Move a session's in-memory state to its successor, which reports its own orphans."""
        self.recall.succeeded(old)
        if self.recall.was_cut_off(old):
            self.recall.note_return(successor)
        self.oplocks.succeeded(successor)
        self.locks.succeed(old, successor, tells=self.core.sessions[successor].reports_locks)

    def end(self, reason: str) -> None:
        """End the term. Pending requests fail with `OwnershipLost`; their outcome is unknown."""
        if self.ended:
            return
        self.ended = True
        lost = OwnershipLost(f"volume {self._volume.hex()}: {reason}", *self._journal.members)
        for request in self.core.abandon():
            request.token.set(lost)
        self.recall.end()
        self._on_end()

    # ------------------------------------------------------------------------------- requests

    @overload
    async def execute(self, request: Commit, sid: SessionId = NO_SESSION) -> CommitOutcome: ...
    @overload
    async def execute(self, request: Succeed, sid: SessionId = NO_SESSION) -> Outcome: ...
    @overload
    async def execute(self, request: Open, sid: SessionId = NO_SESSION) -> SessionId: ...
    @overload
    async def execute(self, request: Flush | Mark | Survey, sid: SessionId = NO_SESSION) -> int: ...
    @overload
    async def execute(self, request: Request, sid: SessionId = NO_SESSION) -> object: ...

    async def execute(self, request: Request, sid: SessionId = NO_SESSION) -> object:
        """Submit a request of `sid` and return its answer, recalling the lease if necessary."""
        deadline = 0.0  # It is set when a lease blocks the request for the first time.
        while True:
            waiter: ResultWaiter[Answer] = ResultWaiter()
            request.token = waiter
            if type(request) is Commit and not request.writing:
                await self.confirm_leadership()
                self._answer_confirmed(request)
            else:
                self.submit(request)
            try:
                return await waiter.wait()
            except Delegated:
                deadline = deadline or self._clock.monotonic() + RECALL_WAIT
            await self.wait_may_answer(sid, deadline, access_of(request))

    def submit(self, request: Request) -> None:
        """Queue a request whose token is set, and propose it at once if no batch is in flight."""
        if self.ended:
            request.token.set(OwnershipLost(f"volume {self._volume.hex()} has another leader"))
            return
        if type(request) is Commit and not request.epoch:
            self.recall.timers.note_write(request.sid, self._clock.monotonic())
        self.core.submit(request)
        self._propose_next()

    async def confirm_leadership(self) -> None:
        """Check with a majority that this node still leads; raise otherwise."""
        began = self._clock.monotonic()
        try:
            await self._journal.confirm(self._quorum.stretch(CONFIRM_TIMEOUT))
        except NotHome as e:
            self.end(str(e))
        except NoQuorum:  # No session can renew or return its leases now.
            self.recall.timers.restart(self._clock.monotonic())
            raise
        finally:
            # A timeout counts too.  Waiting longer here delays no failover: callers decide on that.
            self._quorum.note(self._clock.monotonic() - began)
        self._raise_if_ended()

    async def wait_may_answer(
        self, sid: SessionId, deadline: float, access: Access = Access.READ
    ) -> None:
        """Wait until no lease blocks `sid`; see `LeaseRecall.wait_may_answer`."""
        await self.recall.wait_may_answer(sid, deadline, access)
        self._raise_if_ended()

    def _raise_if_ended(self) -> None:
        if self.ended:
            raise OwnershipLost(f"volume {self._volume.hex()} has another leader")

    # ------------------------------------------------------------------------------- the batches

    def apply_entry(self, seq: int, entry: bytes) -> SessionId:
        """Apply the next chosen entry, and answer the requests that it proves.

        Returns the lease holder if all those requests are its commits, otherwise 0. Raises
        `Corrupt` for an entry that this version cannot read; the term must then end.
        """
        core = self.core
        table = self.core.leases
        epoch = table.epoch
        committing_holder = NO_SESSION
        answers = core.apply_entry(seq, entry)
        if len(answers) == 1 and type(only := answers[0][0]) is Commit:
            committing_holder = only.sid if only.sid in table.writers else NO_SESSION
        for request, answer in answers:
            request.token.set(answer)
        if table.epoch != epoch:
            self.oplocks.table.retain(table.sharers)
            self.recall.leases_changed()
        return committing_holder

    def _propose_next(self) -> None:
        """Form the next batch and propose it, unless one is in flight or nothing waits."""
        core = self.core
        while not self.ended and not core.in_flight:
            self.recall.wake()  # a pending grant or close may have been dropped
            if core.idle:
                return
            formed = core.form_batch(self._clock.time_ns())
            for request, answer in formed.answers:
                request.token.set(answer)
            if formed.confirm:
                self._nursery.start_soon(self._confirm_and_answer, formed.confirm)
            if core.intents.waiting and not core.intents.replaying:
                self._nursery.start_soon(self._replay, core.intents.seal(core))
            if formed.payload is not None:
                on_done = partial(self._on_proposal_done, core.batches_proposed)
                self._journal.propose_with_callback(
                    formed.payload, self._quorum.stretch(PROPOSE_TIMEOUT), on_done
                )
                return  # `_on_proposal_done` continues, and may already have run

    def _on_proposal_done(self, number: int, outcome: int | DfsError) -> None:
        """Handle the end of batch `number`. If it was chosen, `apply_entry` has answered it."""
        core = self.core
        if self.ended:
            return
        if isinstance(outcome, NotHome):
            self.end(str(outcome))
        elif isinstance(outcome, DiskFull):
            for request in core.retract():
                request.token.set(outcome)
        elif isinstance(outcome, InvalidArgument):  # an out-of-order CONFIG, not proposed
            for request in core.retract():
                request.token.set(Busy(str(outcome)))
        elif isinstance(outcome, DfsError):
            self._nursery.start_soon(self._wait_until_decided, outcome)
            return
        elif core.in_flight and core.batches_proposed == number:
            self.end("the journal did not report its own entry")
        self._propose_next()

    async def _wait_until_decided(self, error: DfsError) -> None:
        """Fail the waiting requests until the journal decides a proposal that has timed out.

        No batch may be formed before that, because its validation would miss the undecided entry.
        """
        core = self.core
        while not self.ended and core.in_flight:
            if not self._journal.is_leader:
                self.end(str(error))
                return
            for request in core.take_pending():
                request.token.set(error)
            await trio.sleep(0.05)
        self._propose_next()

    async def _confirm_and_answer(self, requests: list[Request]) -> None:
        """Confirm leadership, then answer the requests that depend on it."""
        try:
            await self.confirm_leadership()
        except DfsError as e:
            for request in requests:
                request.token.set(e)
            return
        for request in requests:
            self._answer_confirmed(request)

    def _answer_confirmed(self, request: Request) -> None:
        answer = self.core.answer_confirmed(request)
        if answer is None:
            self._propose_next()
        else:
            request.token.set(answer)

    # ------------------------------------------------------------------------------- the intents

    async def _replay(self, generation: int) -> None:
        """Commit the witnesses' intents, then resume the requests that waited for them."""
        core = self.core
        try:
            await self._commit_intents(generation)
        except DfsError as e:
            for request in core.intents.end(done=False):
                request.token.set(e)
        else:
            core.replayed()
        self._propose_next()

    async def _commit_intents(self, generation: int) -> None:
        core = self.core
        writers = [*core.leases.writers.items()]
        self._sealing_since = self._clock.monotonic()
        try:
            found = await self._seal(self._volume, self._journal.members, generation)
        finally:
            self._sealing_since = inf
        await self.confirm_leadership()  # this core then has all that witnesses have discarded
        for sid, epoch in writers:  # in any order, because their leases and oplocks are disjoint
            await self._commit_intents_of(sid, epoch, found)

    async def _commit_intents_of(self, sid: SessionId, epoch: int, found: list[Intent]) -> None:
        core = self.core
        if core.leases.writers.get(sid) != epoch:
            return  # a holder returns its leases only when the journal has everything
        wanted = missing_intents(
            found, epoch, core.sessions[sid].no, system=self._volume == SYSTEM_VOLUME
        )
        for no, effects in group_into_commits(wanted):
            waiter: ResultWaiter[Answer] = ResultWaiter()
            # The commit has one transaction without reads. With `oldest` 0, the age of its chunks
            # is not checked.
            request = Commit(sid, no, core.seq, (((), (), effects),), 0, epoch)
            request.token = waiter
            self._raise_if_ended()
            self.submit(request)
            try:
                await waiter.wait()
            except Fenced:
                return  # The lease has ended meanwhile; see the check above.
