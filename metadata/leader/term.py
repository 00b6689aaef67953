"""One home's term as owner of a volume: from a take-over to the loss of the ballot.

The I/O around `dfs.metadata.leader.core.LeaderCore`: requests in, batches out, each request told its
outcome.  Concurrency contract (one trio loop; what happens between two awaits is atomic):

- Batches are formed and proposed one at a time, in `_go`: by the request that finds none in flight,
  then by the end of each proposal.  Requests that arrive meanwhile queue in the core; the next
  batch takes all of them (group commit).  No task is woken for it: each would be a pass of the
  scheduler in which the request only waits.
- A request has one outcome, which its token (`dfs.metadata.leader.waiter`) is told once: an answer, the
  error that leaves it unknown, or `OwnershipLost` when the ballot went to another home.
- Whatever is told a session is told in one piece with the look at who has the delegation
  (`LeaseRecall.wait_may_answer`); a request that may not be answered waits for its return, then fails `Busy`.
- One replay of intents runs at a time, begun by `_go` when the core holds a request back for it.
  Commits go on meanwhile, the holder's too.
- A term ends once and for all (`end`), at any await.  `confirm` and `admitted` raise then; whoever
  awaited anything else looks at `over`.
"""

from collections.abc import Callable
from functools import partial

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SYSTEM_VOLUME, SessionId
from dfs.errors import Busy, DfsError, DiskFull, Fenced, InvalidArgument, NotHome
from dfs.metadata.journal.host import JournalHandle
from dfs.metadata.leader.batches import Answer
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.lock_table import LeaderLockTable
from dfs.metadata.leader.open_orphans import OpenOrphanReports
from dfs.metadata.leader.recall import RECALL_WAIT, LeaseRecall
from dfs.metadata.leader.replay import Seal, group_into_commits, missing_intents
from dfs.metadata.leader.requests import Commit, Request
from dfs.metadata.leader.waiter import AnswerWaiter
from dfs.metadata.leader.write_lease import Delegated
from dfs.rpc.latency import Latency

PROPOSE_TIMEOUT = 4.0  # seconds, as long as majorities answer quickly
CONFIRM_TIMEOUT = 2.0


class OwnershipLost(NotHome):
    """The ballot went to another home before the outcome was known; ask again there."""


class LeaderTerm:
    """A volume while this node owns its ballot; see the module's docstring."""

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
        """`core` has seen all that is chosen.

        `alert` answers a session's watches now; `ended` is called when the term is over and all
        requests were told so.  `quorum`: how long this node waits for majorities, of any volume.
        """
        self.core = core
        self.recall = LeaseRecall(core, clock, nursery, self.execute, alert)
        self.open_orphans = OpenOrphanReports()
        self.locks = LeaderLockTable(
            (s.sid for s in core.sessions.values() if s.reports_locks), clock.time_ns()
        )
        core.on_succeeded.append(self._succeeded)
        core.intents.inherit(core)
        self.ended = False
        self._seal = seal
        self._quorum = quorum or Latency(clock.monotonic)
        self._volume = volume
        self._journal = journal
        self._clock = clock
        self._nursery = nursery
        self._on_end = ended

    def _succeeded(self, old: SessionId, heir: SessionId) -> None:
        """What is remembered of a session is its heir's; of open files that tells by itself."""
        self.recall.succeeded(old)
        self.locks.succeed(old, heir, tells=self.core.sessions[heir].reports_locks)

    def end(self, reason: str) -> None:
        """The ballot is lost: what waits has no known outcome and has to be asked elsewhere."""
        if self.ended:
            return
        self.ended = True
        lost = OwnershipLost(f"volume {self._volume.hex()}: {reason}", *self._journal.members)
        for request in self.core.abandon():
            request.token.set(lost)
        self.recall.end()
        self._on_end()

    # ------------------------------------------------------------------------------- requests

    async def execute(self, request: Request, sid: SessionId = 0) -> Answer:
        """Get a request of `sid` its outcome, if need be after another session's delegation."""
        give_up = 0.0
        while True:
            waiter = request.token = AnswerWaiter()
            if type(request) is Commit and not request.writing:
                await self.confirm_leadership()
                self._answer_confirmed(request)
            else:
                self.submit(request)
            try:
                return await waiter.wait()
            except Delegated:
                give_up = give_up or self._clock.monotonic() + RECALL_WAIT
            await self.wait_may_answer(sid, give_up)

    def submit(self, request: Request) -> None:
        """Queue a request, which has a token, and let it go at once if nothing is in flight."""
        self.core.submit(request)
        self._propose_next()

    async def confirm_leadership(self) -> None:
        """A majority confirms, from now on, that the ballot is ours; raises if it does not."""
        began = self._clock.monotonic()
        try:
            await self._journal.confirm(self._quorum.stretch(CONFIRM_TIMEOUT))
        except NotHome as e:
            self.end(str(e))
        finally:
            # A timeout counts too.  Waiting longer here delays no failover: callers decide on that.
            self._quorum.note(self._clock.monotonic() - began)
        self._check()

    async def wait_may_answer(self, sid: SessionId, give_up: float) -> None:
        """Wait until `sid` may be told about now; see `LeaseRecall.wait_may_answer`."""
        await self.recall.wait_may_answer(sid, give_up)
        self._check()

    def _check(self) -> None:
        if self.ended:
            raise OwnershipLost(f"volume {self._volume.hex()} has another leader")

    # ------------------------------------------------------------------------------- the batches

    def apply_entry(self, seq: int, entry: bytes) -> SessionId:
        """Take the next chosen entry and answer the requests that it proves.

        Returns the holder of the delegation if all of them are commits of its own, else 0.  Raises
        `Corrupt` for an entry that is not ours to understand: the term cannot go on then.
        """
        core = self.core
        epoch, own = core.epoch, 0
        answers = core.apply_entry(seq, entry)
        holder = core.holder
        if holder and answers and all(type(r) is Commit and r.sid == holder for r, _ in answers):
            own = holder
        for request, answer in answers:
            request.token.set(answer)
        if core.epoch != epoch:
            self.recall.lease_changed()
        return own

    def _propose_next(self) -> None:
        """Form the next batch and propose it, unless one is in flight or nothing waits."""
        core = self.core
        while not self.ended and not core.in_flight:
            self.recall.wake()  # what was queued or in flight may have come to nothing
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
                ended = partial(self._on_proposal_done, core.batches_proposed)
                self._journal.propose_with_callback(
                    formed.payload, self._quorum.stretch(PROPOSE_TIMEOUT), ended
                )
                return  # its end goes on from here, perhaps it has already

    def _on_proposal_done(self, number: int, outcome: int | DfsError) -> None:
        """The proposal of batch `number` has ended; what it proved was answered by `absorb`."""
        core = self.core
        if self.ended:
            return
        if isinstance(outcome, NotHome):
            self.end(str(outcome))
        elif isinstance(outcome, DiskFull):
            for request in core.retract():
                request.token.set(outcome)
        elif isinstance(outcome, InvalidArgument):  # a config out of turn; it was not proposed
            for request in core.retract():
                request.token.set(Busy(str(outcome)))
        elif isinstance(outcome, DfsError):
            self._nursery.start_soon(self._wait_until_decided, outcome)
            return
        elif core.in_flight and core.batches_proposed == number:
            self.end("the journal did not report its own entry")
        self._propose_next()

    async def _wait_until_decided(self, error: DfsError) -> None:
        """A proposal takes too long: tell who waits, and wait for the journal to decide it.

        No batch may be formed before that: it could be judged without the undecided one.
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
        """Answer what is only known once the ballot is confirmed."""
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
        """Get into the journal what witnesses hold, then go on with what waits for that."""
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
        sid, epoch = core.holder, core.epoch
        found = await self._seal(self._volume, self._journal.members, generation)
        await (
            self.confirm_leadership()
        )  # what witnesses have forgotten is in the journal as it is known here
        if not sid or core.epoch != epoch:
            return  # it was returned, which the holder does when the journal has everything
        wanted = missing_intents(
            found, epoch, core.sessions[sid].no, system=self._volume == SYSTEM_VOLUME
        )
        for no, effects in group_into_commits(wanted):
            waiter, request = (
                AnswerWaiter(),
                Commit(sid, no, core.seq, (((), (), effects),), 0, epoch),
            )
            request.token = waiter
            self._check()
            self.submit(request)
            try:
                await waiter.wait()
            except Fenced:
                return  # likewise
