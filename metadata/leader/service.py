"""What sessions ask of a volume's home, each as one method that returns the answer of `vol.*`.

What is told is decided and put together without an await in between, at the end of each method:
the ballot is known to have been ours since the request arrived, no other session has the
delegation, and the asking one is not about to lose it.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SYSTEM_VOLUME, SessionId
from dfs.errors import Busy, Corrupt, DfsError, Fenced, InvalidArgument
from dfs.metadata.leader import deletion
from dfs.metadata.leader.batches import Answer, CommitResults
from dfs.metadata.leader.checkpointer import Checkpointer
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.exclusion import Excluded, in_use
from dfs.metadata.leader.lock_service import LockService
from dfs.metadata.leader.recall import RECALL_WAIT
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.requests import (
    MANY,
    Close,
    Commit,
    Delete,
    Flush,
    GrantLease,
    Mark,
    Open,
    Replay,
    ReturnLease,
    Rollback,
    Succeed,
    check_commit,
    check_effects,
    parse_commit,
)
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm, OwnershipLost
from dfs.metadata.leader.waiter import AnswerCallback
from dfs.metadata.leader.write_lease import SESSION_TIMEOUT, Delegated
from dfs.volume.validation import validate

log = logging.getLogger(__name__)

MAX_WATCH = 0.5  # seconds that a long poll waits
LONG_WATCH = 3.0  # seconds that a watch may wait; sessions ask for that while the home is slow
MAX_BACKLOG = 64 << 20  # bytes of effects that wait
SESSION_TTL = 24 * 3600.0  # seconds without a beat
GIVEN_UP = 256  # nonces of closed sessions that are remembered; copies of opens come within seconds
EXPIRY_LOOK = 10.0  # seconds between looks for sessions that are silent


class VolumeService:
    """Serves the sessions of a volume at its home; the caller sees to it that `home` is ready.

    Every method raises `OwnershipLost` when the ballot is lost before the outcome is known,
    `NoQuorum` when no majority answers, and `Busy` when it is to be asked again, unless it says
    otherwise.
    """

    def __init__(
        self, home: VolumeReplica, checkpoints: Checkpointer, clock: Clock, nursery: trio.Nursery
    ) -> None:
        """Nothing waits; `checkpoints` are those of `home`."""
        self.replica = home
        self._checkpoints = checkpoints
        self._clock = clock
        self._nursery = nursery
        self._backlog = 0  # bytes of effects in commits without an outcome
        self._holder_has = (0, 0)  # (session that held the delegation last, entries it has)
        self._flushed: dict[SessionId, int] = {}  # the newest call that each has followed
        self._reported = trio.Event()  # that one more has
        self.locks = LockService(home, clock, self._close_for)
        # A copy of an open that arrives after the close would make a session that has no client.
        self._given_up: deque[bytes] = deque(maxlen=GIVEN_UP)
        self._look_at = 0.0  # when to look for silent sessions

    async def open(self, request: Open, *, force: bool = False) -> tuple[Any, ...]:
        """Open a session, or find the one of that nonce; the answer of `vol.open`.

        Raises `InUse` while a session that is heard of keeps it out, unless `force` ends those;
        `VolumeDeleted`.
        """
        return (await self.recover_session(request, force=force))[:-1]

    async def recover_session(self, request: Open, *, force: bool = False) -> tuple[Any, ...]:
        """`open`, in the place of the sessions that `request` names; as `vol.succeed`."""
        sid = request.sid
        home, term, give_up = (
            self.replica,
            self.replica.current_term(),
            self._clock.monotonic() + RECALL_WAIT,
        )
        term.recall.touch(sid)
        while request.nonce not in self._given_up:
            try:
                sid = await term.execute(request, sid)
                break
            except Excluded:
                await self._close_conflicting(term, request, force=force)
        if request.nonce in self._given_up:
            await self._close_by_nonce(term, request.nonce)
            raise Fenced("the client has closed this session already: open another one")
        term.recall.touch(sid)
        outcomes = tuple([await term.execute(Succeed(sid, old)) for old in request.before])
        await term.wait_may_answer(sid, give_up)
        term.recall.touch(sid)
        core = term.core
        if sid not in core.sessions:
            raise Busy(
                f"session {sid} was closed in favor of another session while it was opening: try"
                " again"
            )
        tail = home.entries_after(core.covered, core.seq)
        if tail is None:
            raise Corrupt(f"volume {home.volume.hex()}: entries after its checkpoint are missing")
        return sid, core.seq, core.covered, core.root, tail, home.number, core.params, outcomes

    async def _close_conflicting(self, term: LeaderTerm, request: Open, *, force: bool) -> None:
        """Close the sessions that are in the way of another, if all are silent or by force.

        Raises `InUse` if one is not.  There is no await between the look at them and the queueing
        of their end, from which on they are told nothing.
        """
        found, mode = term.core.conflicting_sessions(request), request.mode
        for rival, heard_ago in () if force else self._responsive(term, found):
            await term.confirm_leadership()
            raise in_use(self._name(term.core), mode, rival, heard_ago)
        await self._close_for(term, found, f"an open of mode {mode}")

    def _name(self, core: LeaderCore) -> str:
        return core.params.get("name") or self.replica.volume.hex()

    def _responsive(
        self, term: LeaderTerm, found: tuple[SessionRecord, ...]
    ) -> list[tuple[SessionRecord, float | None]]:
        """Those that may live, and how many seconds ago each was heard of, if that is known."""
        standing, now = term.recall.timers, self._clock.monotonic()
        return [
            (session, standing.last_seen_ago(session.sid, now))
            for session in found
            if standing.idle_time(session.sid, now) <= SESSION_TIMEOUT
        ]

    async def _close_for(
        self, term: LeaderTerm, found: tuple[SessionRecord, ...], why: str
    ) -> None:
        if found:
            sids = tuple(session.sid for session in found)
            volume = self.replica.volume.hex()
            log.warning("volume %s: closing sessions %s for %s", volume, sids, why)
            await term.execute(Close(sids))

    async def delete(self, sid: SessionId, name: str, *, force: bool) -> tuple[Any, ...]:
        """End the volume for ever; fine if it has ended; the answer of `vol.delete`.

        Raises `InUse` while a session that is heard of has it open, unless `force` ends those.
        """
        term = self.replica.current_term()
        while True:
            try:
                await term.execute(Delete(sid, name, force=force))
                break
            except Excluded as e:
                if living := self._responsive(term, e.rivals):
                    await term.confirm_leadership()
                    raise deletion.in_use(self._name(term.core), living) from None
                await self._close_for(term, e.rivals, "the deletion of the volume")
        if left := deletion.client_sessions(
            term.core.sessions.values()
        ):  # from here on nobody opens it
            await term.execute(Close(tuple(session.sid for session in left)))
        return ()

    async def roll_back(self, sid: SessionId, root: bytes, *, force: bool) -> tuple[Any, ...]:
        """Have the volume hold what an older tree of it holds; the answer of `vol.rollback`.

        Raises `InUse` while a session besides `sid` is heard of, unless `force` ends those.
        """
        term = self.replica.current_term()
        term.recall.touch(sid)
        while True:
            try:
                await term.execute(Rollback(sid, root), sid)
                break
            except Excluded as e:
                if not force and (living := self._responsive(term, e.rivals)):
                    await term.confirm_leadership()
                    raise deletion.in_use(self._name(term.core), living) from None
                await self._close_for(term, e.rivals, "a rollback of the volume")
        return term.core.seq, self.replica.number

    async def commit(self, args: tuple[Any, ...]) -> tuple[Any, ...]:
        """Judge and commit transactions; the answer of `vol.commit`."""
        # Sessions have one commit under way, so another that overtakes this one is not of its own.
        check_commit(args)
        for _ in check_effects(args, system=self.replica.volume == SYSTEM_VOLUME):
            await trio.lowlevel.checkpoint()
        request, have = parse_commit(args)
        if request.writing:
            await self._checkpoints.throttle(request.size)
        term = self.replica.current_term()
        if self._backlog > MAX_BACKLOG:
            raise Busy(
                f"{self._backlog} bytes of commits are queued for volume {self.replica.volume.hex()}"
            )
        term.recall.touch(request.sid)
        self._backlog += request.size
        mark = term.core.batches_proposed
        try:
            seq, verdicts = await term.execute(request, request.sid)
        finally:
            self._backlog -= request.size
        return await self._commit_reply(term, request, have, mark, seq, verdicts)

    async def _commit_reply(
        self,
        term: LeaderTerm,
        request: Commit,
        have: int,
        mark: int,
        seq: int,
        verdicts: CommitResults,
    ) -> tuple[Any, ...]:
        """The answer to a commit that was judged; `mark`: batches launched when it arrived."""
        home, core, sid = self.replica, term.core, request.sid
        if request.writing and not _proven(core, mark, sid, verdicts):
            await term.confirm_leadership()
        if True in verdicts or core.is_being_fenced(sid):
            await term.wait_may_answer(sid, self._clock.monotonic() + RECALL_WAIT)
        term.recall.touch(sid)
        news = home.entries_after(have, seq)
        # A caller so far behind that entries are gone sees from `seq` that it misses some, and
        # catches up by a watch; its verdicts are final all the same.
        news = () if news is None else news
        return request.no, seq, verdicts, news, home.number, term.recall.lease_state(sid)

    def commit_with_callback(
        self, args: tuple[Any, ...], then: Callable[[tuple[Any, ...] | DfsError], None]
    ) -> bool:
        """`commit` without a task in the common case; whether it was begun.

        If so, `then` is called once, perhaps before this returns: with the answer of `vol.commit`,
        in the very step that proved it unless something else has to be waited for, or with what
        `commit` would raise.  Raises `InvalidArgument`.
        """
        home = self.replica
        term = home.current_term()
        core, recall = term.core, term.recall
        if check_commit(args) > MANY or not self._checkpoints.unthrottled(core):
            return False
        for _, _, effects in args[4]:
            validate(effects, system=home.volume == SYSTEM_VOLUME)
        request, have = parse_commit(args)
        if not request.writing or self._backlog > MAX_BACKLOG:
            return False
        sid, size, mark = request.sid, request.size, core.batches_proposed
        recall.touch(sid)
        if request.epoch:
            self._holder_has = (sid, have)
        self._backlog += size

        def decided(outcome: Answer) -> None:
            self._backlog -= size
            if isinstance(outcome, Delegated):  # it has to wait for its turn
                self._nursery.start_soon(finish, self.commit(args))
            elif isinstance(outcome, DfsError):
                then(outcome)
            else:
                seq, verdicts = outcome
                # The holder of the delegation knows what it wrote: no need to send it back.
                own = request.epoch and have == seq - 1
                news = () if own else home.tail.between(have, seq)
                told = not term.ended and _proven(core, mark, sid, verdicts)
                if told and news is not None and recall.may_answer(sid):
                    recall.touch(sid)
                    then((request.no, seq, verdicts, news, home.number, recall.lease_state(sid)))
                else:  # something has to be waited for
                    tell = self._commit_reply(term, request, have, mark, seq, verdicts)
                    self._nursery.start_soon(finish, tell)

        async def finish(rest: Awaitable[tuple[Any, ...]]) -> None:
            try:
                then(await rest)
            except DfsError as e:
                then(e)

        request.token = AnswerCallback(decided)
        term.submit(request)
        return True

    async def watch(
        self, sid: SessionId, have: int, wait: float, held: tuple[int, ...] | None = None
    ) -> tuple[Any, ...]:
        """Wait up to `wait` seconds for entries after `have`; the answer of `vol.watch`.

        `held`: orphans that the session has open, None if it does not tell.
        """
        home, term = self.replica, self.replica.current_term()
        core, recall = term.core, term.recall
        recall.touch(sid)
        if held is not None and sid in core.sessions:
            term.open_orphans.report(sid, have, held, core.sessions)
        mark, start = core.batches_proposed, self._clock.monotonic()
        if sid in core.sessions:
            await term.wait_may_answer(sid, start + MAX_WATCH)
            if have >= core.seq and wait > 0 and not recall.has_notice(sid):
                await home.wait_for_entry(sid, wait)
        if core.batches_chosen <= mark:  # see `_proven`
            await term.confirm_leadership()
        if sid in core.sessions:
            await term.wait_may_answer(sid, self._clock.monotonic() + MAX_WATCH)
        if sid not in core.sessions:
            raise deletion.session_ended(sid, core.params, core.deletion)
        recall.touch(sid)
        if self._holder_has[0] == sid:  # most of what it lacked when it asked is its own work
            have = max(have, self._holder_has[1])
        found = home.entries_after(have, core.seq)
        if found is not None:
            return core.seq, found, None, home.number, recall.lease_state(sid)
        found = home.entries_after(core.covered, core.seq) or ()
        return core.seq, found, (core.covered, core.root), home.number, recall.lease_state(sid)

    async def open_orphans(self, sid: SessionId, seq: int) -> tuple[Any, ...]:
        """What is known of files that lost their names up to entry `seq`; `vol.held`."""
        term = self.replica.current_term()
        standing = term.recall.timers
        term.recall.touch(sid)
        await term.confirm_leadership()
        now = self._clock.monotonic()
        users = deletion.client_sessions(term.core.sessions.values())
        found = term.open_orphans.usage(seq, users, lambda s: standing.idle_time(s, now))
        return *found, self.replica.number

    async def sync(self) -> tuple[Any, ...]:
        """The last committed sequence number; the answer of `vol.sync`."""
        term, give_up = self.replica.current_term(), self._clock.monotonic() + RECALL_WAIT
        await term.confirm_leadership()
        await term.wait_may_answer(0, give_up)
        return term.core.seq, self.replica.number

    async def grant_lease(self, sid: SessionId) -> tuple[Any, ...]:
        """Give a session the delegation if all others are silent; the answer of `vol.delegate`."""
        home, term = self.replica, self.replica.current_term()
        core, recall = term.core, term.recall
        recall.touch(sid)
        session = core.sessions.get(sid)
        if session is not None and not session.writes:
            raise InvalidArgument(
                f"session {sid} is read-only: only writers can get the write lease"
            )
        if session is None or core.claimant == sid:
            await term.confirm_leadership()
        else:
            wait = recall.grant_delay(sid)
            if wait > 0:
                return 0, 0, wait, home.number
            await term.execute(GrantLease(sid), sid)
        await term.wait_may_answer(sid, self._clock.monotonic() + RECALL_WAIT)
        if sid not in core.sessions:
            raise deletion.session_ended(sid, core.params, core.deletion)
        if core.holder != sid:
            raise Busy(
                f"the write lease of volume {home.volume.hex()} is changing hands: try again"
            )
        recall.touch(sid)
        return core.epoch, core.seq, 0.0, home.number

    async def return_lease(self, sid: SessionId, epoch: int) -> tuple[Any, ...]:
        """End a delegation, if it has not ended; the answer of `vol.return`.

        Who was too late has to know: it would commit what it has written over what others have.
        """
        term = self.replica.current_term()
        core = term.core
        await term.execute(ReturnLease(sid, epoch), sid)
        if sid not in core.sessions:
            raise deletion.session_ended(sid, core.params, core.deletion)
        return core.seq, self.replica.number

    async def permit(self, epoch: int) -> tuple[Any, ...]:
        """Let a witness take the intents of an epoch; the answer of `vol.permit`."""
        term = self.replica.current_term()
        await term.confirm_leadership()
        core = term.core
        return core.intents.permit(core, epoch), self.replica.journal.members, core.gc_cycle

    async def replay(self, epoch: int, upto: int) -> tuple[Any, ...]:
        """Have the journal hold what matters of the intents up to one; `vol.replay`."""
        term = self.replica.current_term()
        core = term.core
        holder = core.sessions.get(core.holder)
        if (epoch, upto) > (core.epoch, holder.no if holder else 0):
            await term.confirm_leadership()
            await term.execute(Replay())
        return ()

    async def mark(self, number: int) -> tuple[Any, ...]:
        """Keep a state, and begin a round of the collector here; the answer of `vol.mark`."""
        term = self.replica.current_term()
        core, until = term.core, self._clock.monotonic() + MAX_WATCH
        number = await term.execute(Mark(number))
        marked = core.marked
        self._checkpoints.tick(self._clock.monotonic())
        while core.covered < marked and (left := until - self._clock.monotonic()) > 0:
            await self.replica.wait_for_entry(0, left)
            if term.ended:
                raise OwnershipLost(f"volume {self.replica.volume.hex()} has another leader")
        writers = [s for s in deletion.client_sessions(core.sessions.values()) if s.writes]
        if number:  # sessions that tell no round hold the collector up, but not once they are dead
            older = tuple(s for s in writers if not s.reports_gc_cycle)
            living = {s.sid for s, _ in self._responsive(term, older)}
            dead = tuple(s for s in older if s.sid not in living)
            await self._close_for(term, dead, "the collector")
            writers = [s for s in writers if s not in dead]
        told = tuple((s.name, s.reports_gc_cycle) for s in writers)
        # Stamps never go back, so a clock that was ahead once would date all later snapshots.
        state = core.covered, core.root, min(core.stamp, self._clock.time_ns())
        return number, marked, *state, told, self.replica.number

    async def recent_writers(self) -> tuple[Any, ...]:
        """Who wrote lately; the answer of `vol.wrote`."""
        core = self.replica.current_term().core
        both = (tuple(wrote.values()) for wrote in (core.previous_writers, core.writers))
        return *both, self.replica.number

    async def flush(self, call: int) -> tuple[Any, ...]:
        """Ask all sessions to commit what they hold back, or wait for them; `vol.flush`."""
        term, until = self.replica.current_term(), self._clock.monotonic() + MAX_WATCH
        call = call or await term.execute(Flush())
        while True:
            self._flushed = {s: at for s, at in self._flushed.items() if s in term.core.sessions}
            left = tuple(
                (s.sid, s.name)
                for s in deletion.client_sessions(term.core.sessions.values())
                if s.writes and self._flushed.get(s.sid, 0) < call
            )
            if not left or self._clock.monotonic() >= until:
                await term.confirm_leadership()
                return call, left, self.replica.number
            with trio.move_on_after(until - self._clock.monotonic()):
                await self._reported.wait()

    async def flushed(self, sid: SessionId, call: int) -> tuple[Any, ...]:
        """A session has committed what it held back; the answer of `vol.flushed`."""
        self.replica.current_term().recall.touch(sid)
        self._flushed[sid] = max(call, self._flushed.get(sid, 0))
        reported, self._reported = self._reported, trio.Event()
        reported.set()
        return ()

    async def close(self, sids: tuple[SessionId, ...]) -> tuple[Any, ...]:
        """End sessions; fine if they are over."""
        term = self.replica.current_term()
        self._given_up.extend(term.core.sessions[s].nonce for s in sids if s in term.core.sessions)
        await term.execute(Close(sids))
        return ()

    async def withdraw(self, nonce: bytes) -> tuple[Any, ...]:
        """End the session of an open whose client has given up; the answer of `vol.withdraw`."""
        term = self.replica.current_term()
        self._given_up.append(nonce)
        await term.execute(Close(()))  # waits for an open that is on its way into the journal
        await self._close_by_nonce(term, nonce)
        return ()

    async def _close_by_nonce(self, term: LeaderTerm, nonce: bytes) -> None:
        if (sid := term.core.nonces.get(nonce)) is not None:
            await term.execute(Close((sid,)))

    # ------------------------------------------------------------------------- silent sessions

    def tick(self, now: float) -> None:
        """Start what is due: closing silent sessions, a checkpoint."""
        term = self.replica.term
        if term is None or not self.replica.journal.is_leader:
            return
        if now >= self._look_at:
            self._look_at = now + EXPIRY_LOOK
            if _expired(term, now):
                self._nursery.start_soon(self._expire, term)
        self._checkpoints.tick(now)

    async def _expire(self, term: LeaderTerm) -> None:
        sids = _expired(term, self._clock.monotonic())
        if term.ended or not sids:
            return
        volume = self.replica.volume.hex()
        log.info("volume %s: closing the expired sessions %s", volume, sids)
        try:
            await term.execute(Close(sids))
        except DfsError as e:
            log.info("volume %s: cannot close sessions now: %s", volume, e)


def _expired(term: LeaderTerm, now: float) -> tuple[SessionId, ...]:
    """Sessions that are silent for long, and all that a deletion left open."""
    core = term.core
    if core.deletion is not None:
        return tuple(session.sid for session in deletion.client_sessions(core.sessions.values()))
    return term.recall.timers.expired(core.sessions, SESSION_TTL, now)


def _proven(core: LeaderCore, mark: int, sid: SessionId, verdicts: CommitResults) -> bool:
    """Whether verdicts may be told a session as they are; `mark`: batches launched at the request.

    An entry that was proposed since proves, like a Confirm, that the ballot was ours.  Other
    outcomes come from memory: final, but a client takes a `True` for a word about now, and the
    holder of the delegation any answer.
    """
    return core.batches_chosen > mark or (core.holder != sid and True not in verdicts)
