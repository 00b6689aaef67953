"""The leader's implementation of the `vol.*` requests, with one method for each.

Each method builds its reply at its end, with no await after these checks: this node has led since
the request arrived, no lease of another session blocks the request (`recall.Access`), and the
caller is not being fenced.

docs/reference/rpc.md describes the arguments and replies. `have` is the last journal entry that the
session has, and `replica.number` in a reply tells the client which node leads. Session ID 0 stands
for a caller without a session. `recall.touch` records that a session is alive.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf
from typing import NamedTuple

import trio

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, SYSTEM_VOLUME, SessionId
from dfs.errors import Busy, Corrupt, DfsError, Fenced, InUse, InvalidArgument
from dfs.metadata.leader import deletion
from dfs.metadata.leader.checkpoints.checkpointer import Checkpointer
from dfs.metadata.leader.clients import eviction
from dfs.metadata.leader.clients.client_service import ClientService
from dfs.metadata.leader.clients.exclusion import (
    Excluded,
    in_use,
)
from dfs.metadata.leader.clients.format_gate import FormatPermit, VolumeFormatGate, unknown_permit
from dfs.metadata.leader.commit.batches import CommitOutcome, CommitResults
from dfs.metadata.leader.commit.requests import (
    EFFECTS_PER_YIELD,
    Close,
    Commit,
    Delete,
    Evict,
    FenceHost,
    Flush,
    Mark,
    Open,
    Replay,
    Rollback,
    Succeed,
    check_commit,
    check_effects,
    parse_commit,
)
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.lease_service import LeaseService
from dfs.metadata.leader.leases.recall import RECALL_WAIT, Access
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT, Delegated
from dfs.metadata.leader.locking.lock_service import LockService
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.sessions import EXCLUSIVE, READ_ONLY, Outcome, SessionRecord
from dfs.metadata.leader.term import LeaderTerm, OwnershipLost
from dfs.metadata.leader.view.watch_service import MAX_WATCH, WatchService
from dfs.system.scheduling.future import ResultCallback
from dfs.volume.entries import JOURNALED, SAME
from dfs.volume.grants.evictions import FINAL_COMMITS, WRITERS_KNOWN_AFTER
from dfs.volume.grants.sharing import EVERYTHING
from dfs.volume.records.session_kinds import SessionKind
from dfs.volume.validation import validate
from dfs.wire.methods.intent_rpc import PermitReply
from dfs.wire.methods.session_rpc import (
    KEEP_LOCK_HISTORY,
    STILL_SENDING,
    CommitReply,
    CommitRequest,
    FlushReply,
    FrozenReply,
    FrozenRequest,
    HeldReply,
    OpenReply,
    SucceedReply,
    WritingRequest,
)
from dfs.wire.methods.volume_rpc import EvictReply, MarkReply, WritingSession, WroteReply
from dfs.wire.volume_fields import SeqReply

log = logging.getLogger(__name__)

MAX_BACKLOG = 64 << 20  # bytes of effects that wait
SESSION_TTL = 24 * 3600.0  # seconds without a request after which a session is closed
# Seconds of silence after which a flush no longer waits for a session. Its leases have long ended.
FLUSH_SILENCE = 3 * SESSION_TIMEOUT
# Seconds of silence after which a barrier closes a mount's session. A `--survive` mount has 60 s to
# replace a dead process, whose buffered writes end with its session.
MOUNT_SILENCE = 60.0 + SESSION_TIMEOUT
CLOSED_NONCES = 256  # nonces of closed sessions that are kept; resent opens come within seconds
EXPIRY_LOOK = 10.0  # seconds between checks for expired sessions


class _FrozenTree(NamedTuple):
    """The checkpoint of a block volume whose file system was frozen for the flush `call`."""

    call: int = 0
    seq: int = 0
    root: bytes = b""


class VolumeService:
    """Serves the sessions of one volume. The caller ensures that `replica` is the leader.

    Every method may raise `OwnershipLost` if leadership is lost before the outcome is known,
    `NoQuorum` if no majority answers, and `Busy` if the request must be resent.
    """

    def __init__(
        self,
        replica: VolumeReplica,
        checkpoints: Checkpointer,
        clock: Clock,
        nursery: trio.Nursery,
        format_permit: FormatPermit = unknown_permit,
    ) -> None:
        self.replica = replica
        self._checkpoints = checkpoints
        self._clock = clock
        self._nursery = nursery
        self._backlog = 0  # bytes of effects in commits without an outcome
        self._flushed: dict[SessionId, int] = {}  # the newest flush that each session completed
        self._writing: dict[SessionId, WritingRequest] = {}  # the newest one of each session
        self._frozen = _FrozenTree()
        self._reported = trio.Event()  # set when a session completes a flush
        self.watches = WatchService(replica, clock)
        self.leases = LeaseService(replica, clock)
        self.locks = LockService(replica, clock, self._close_for)
        self.clients = ClientService(replica, clock)
        self.format_gate = VolumeFormatGate(replica.volume, format_permit)
        # A resent open that arrives after the close would create a session without a client.
        self._closed_nonces: deque[bytes] = deque(maxlen=CLOSED_NONCES)
        self._expiry_check_at = 0.0  # when to check for expired sessions

    async def open(self, request: Open, *, force: bool = False) -> OpenReply:
        """Serve `vol.open`: open a session, or find the one with that nonce.

        Raises `InUse` if a responsive session blocks the open, unless `force` closes that session.
        Raises `VolumeDeleted`.
        """
        # The last field has the outcomes of the predecessors, which `vol.open` does not return.
        reply = await self.recover_session(request, force=force)
        return OpenReply(*reply[:-1])

    async def recover_session(self, request: Open, *, force: bool = False) -> SucceedReply:
        """Serve `vol.succeed`: `open`, and replace the sessions in `request.before`."""
        sid = request.sid
        replica = self.replica
        term = self.replica.current_term()
        deadline = self._clock.monotonic() + RECALL_WAIT
        if request.kind is SessionKind.YIELDING and request.mode != READ_ONLY:
            self._require_no_absent_owner(term)
        term.recall.touch(sid)
        while request.nonce not in self._closed_nonces:
            try:
                sid = await term.execute(request, sid)
                break
            except Excluded:
                await self._close_conflicting(term, request, force=force)
        # The client may have closed or withdrawn the session while this open was waiting.
        if request.nonce in self._closed_nonces:
            await self._close_by_nonce(term, request.nonce)
            raise Fenced("the client has closed this session already: open another one")
        term.recall.touch(sid)
        if request.mode == "rwx":  # An exclusive mount leaves its locks to the kernel.
            term.locks.retain(term.core.sessions)
            term.locks.history.note_gap()
        outcomes = tuple([await _succeed(term, sid, old, request) for old in request.before])
        if request.since and not any(outcomes):  # The client's previous session had ended.
            term.recall.note_return(sid)
        self.format_gate.note(term, sid, knows_format_6=request.knows_format_6)
        core = term.core
        flushed = True
        if sid not in core.leases.writers:  # Two successors would wait for each other.
            try:
                await term.recall.flush_all(sid, deadline)
            except Delegated:  # A hung holder must not keep the client from other directories.
                flushed = False
        await term.wait_may_answer(sid, deadline, Access.CHECKED)
        term.recall.touch(sid)
        if sid in core.evicted:  # The reply would date the client's admission after its fence.
            raise deletion.session_ended(sid, core.params, core.deletion)
        if sid not in core.sessions:
            raise Busy(
                f"session {sid} was closed in favor of another session while it was opening: try"
                " again"
            )
        tail = replica.entries_after(core.covered, core.seq)
        if tail is None:
            raise Corrupt(
                f"volume {replica.volume.hex()}: entries after its checkpoint are missing"
            )
        if not flushed:
            # COMPAT(0.2): an older client takes a complete reply as fresh. Without the last entry
            # it must first send a watch, which waits for the holders.
            tail = tail[:-1]
        params = core.params
        if request.mode == EXCLUSIVE and request.since:
            params = {**params, WRITERS_KNOWN_AFTER: core.writers_known_after}
            params[FINAL_COMMITS] = core.final_commits.of(request.before)
        return SucceedReply(
            sid=sid,
            seq=core.seq,
            covered=core.covered,
            root=core.root,
            entries=tail,
            leader=replica.number,
            params=params,
            last_commits=outcomes,
        )

    def _require_no_absent_owner(self, term: LeaderTerm) -> None:
        """Raise `InUse` while an exclusive client whose session was closed may still return.

        Any commit would keep the next process of a `--survive` mount from replaying its log.
        """
        if term.core.final_commits.ended and term.recall.expects_return:
            text = f"volume {self._name(term.core)} waits for its exclusive client: try again later"
            raise InUse(text, 0, None)

    async def _close_conflicting(self, term: LeaderTerm, request: Open, *, force: bool) -> None:
        """Close the sessions that block an open; raise `InUse` if one is responsive.

        There is no await between the liveness check and queueing the close, after which those
        sessions get no replies.
        """
        rivals = term.core.conflicting_sessions(request)
        mode = request.mode
        if rivals and request.kind is SessionKind.YIELDING:
            raise in_use(self._name(term.core), mode, rivals[0], None)
        # The first responsive rival fails the open.
        for rival, heard_ago in () if force else self._responsive(term, rivals):
            await term.confirm_leadership()
            raise in_use(self._name(term.core), mode, rival, heard_ago)
        is_housekeeping = request.kind.is_housekeeping
        for rival in rivals:
            if rival.mode != EXCLUSIVE or is_housekeeping:  # Any other writer keeps it out.
                term.recall.expect_return(rival.sid)
        await self._close_for(term, rivals, f"an open of mode {mode}")

    def _name(self, core: LeaderCore) -> str:
        return core.params.get("name") or self.replica.volume.hex()

    def _responsive(
        self, term: LeaderTerm, found: tuple[SessionRecord, ...]
    ) -> list[tuple[SessionRecord, float | None]]:
        """The sessions that have not timed out, with the seconds since each was seen, if known."""
        timers = term.recall.timers
        now = self._clock.monotonic()
        return [
            (session, timers.last_seen_ago(session.sid, now))
            for session in found
            if timers.idle_time(session.sid, now) <= SESSION_TIMEOUT
            and session.kind is not SessionKind.YIELDING
        ]

    async def _close_for(
        self, term: LeaderTerm, found: tuple[SessionRecord, ...], why: str
    ) -> None:
        if found:
            sids = tuple(session.sid for session in found)
            volume = self.replica.volume.hex()
            log.warning("volume %s: closing sessions %s for %s", volume, sids, why)
            await term.execute(Close(sids))

    async def delete(self, sid: SessionId, name: str, *, force: bool) -> tuple[()]:
        """Serve `vol.delete`, which is idempotent.

        Raises `InUse` if a responsive session is open, unless `force` closes the sessions.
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
        if left := deletion.client_sessions(term.core.sessions.values()):  # no session can open now
            await term.execute(Close(tuple(session.sid for session in left)))
        return ()

    async def roll_back(self, sid: SessionId, root: bytes, *, force: bool) -> SeqReply:
        """Serve `vol.rollback`: reset the volume to an older tree.

        Raises `InUse` if another responsive session is open, unless `force` closes it.
        """
        term = self.replica.current_term()
        term.recall.touch(sid)
        while True:
            try:
                await term.execute(Rollback(sid, root, force), sid)
                break
            except Excluded as e:
                if not force and (living := self._responsive(term, e.rivals)):
                    await term.confirm_leadership()
                    raise deletion.in_use(self._name(term.core), living) from None
                await self._close_for(term, e.rivals, "a rollback of the volume")
        return SeqReply(seq=term.core.seq, leader=self.replica.number)

    async def commit(self, args: CommitRequest) -> CommitReply:
        """Serve `vol.commit`: validate transactions and commit the accepted ones.

        This is the general route. `commit_with_callback` is the fast path for small commits.
        """
        # A session sends one commit at a time, so yielding here cannot reorder its commits.
        check_commit(args)
        for _ in check_effects(args, system=self.replica.volume == SYSTEM_VOLUME):
            await trio.lowlevel.checkpoint()
        request, have = parse_commit(args)
        if request.writing:
            await self._checkpoints.throttle(request.size)
        term = self.replica.current_term()
        if self._backlog > MAX_BACKLOG:
            volume = self.replica.volume.hex()
            raise Busy(f"{self._backlog} bytes of commits are queued for volume {volume}")
        term.recall.touch(request.sid)
        self._backlog += request.size
        mark = term.core.batches_proposed
        try:
            seq, results = await term.execute(request, request.sid)
        finally:
            self._backlog -= request.size
        return await self._commit_reply(term, request, have, mark, seq, results)

    async def _commit_reply(
        self,
        term: LeaderTerm,
        request: Commit,
        have: int,
        mark: int,
        seq: int,
        results: CommitResults,
    ) -> CommitReply:
        """Build the reply to a decided commit; `mark` is `batches_proposed` at its arrival."""
        replica = self.replica
        core = term.core
        sid = request.sid
        if request.writing and not _proven(core, mark, sid, results):
            await term.confirm_leadership()
        if True in results or core.is_being_fenced(sid):
            deadline = self._clock.monotonic() + RECALL_WAIT
            await term.wait_may_answer(sid, deadline, _reply_access(request))
        term.recall.touch(sid)
        missed = replica.entries_for(sid, have, seq)
        # If the entries are trimmed, the caller sees the gap from `seq` and catches up with a
        # watch. Its commit results are final anyway.
        missed = () if missed is None else missed
        return CommitReply(
            no=request.no,
            seq=seq,
            verdicts=results,
            entries=missed,
            leader=replica.number,
            lease=term.recall.lease_state(sid),
        )

    def commit_with_callback(
        self, args: CommitRequest, then: Callable[[CommitReply | DfsError], None]
    ) -> bool:
        """Start a commit without a task; return False if the caller must use `commit` instead.

        `then` is called once, possibly before this returns, with the reply or with the error that
        `commit` would raise. Usually that happens in the step in which the entry is chosen. Raises
        `InvalidArgument`.
        """
        replica = self.replica
        term = replica.current_term()
        core = term.core
        recall = term.recall
        if check_commit(args) > EFFECTS_PER_YIELD or not self._checkpoints.unthrottled(core):
            return False
        for _, _, effects in args.txns:
            validate(effects, system=replica.volume == SYSTEM_VOLUME, leased=args.epoch > 0)
        request, have = parse_commit(args)
        if not request.writing or self._backlog > MAX_BACKLOG:
            return False
        sid = request.sid
        size = request.size
        mark = core.batches_proposed
        recall.touch(sid)
        self.watches.note_holder_has(sid, have, core)
        self._backlog += size

        def decided(outcome: CommitOutcome | DfsError) -> None:
            self._backlog -= size
            if isinstance(outcome, Delegated):  # it must wait for the recall of the lease
                self._nursery.start_soon(finish, self.commit(args))
            elif isinstance(outcome, DfsError):
                then(outcome)
            else:
                seq, results = outcome
                # The holder of `/` does not need its own entry back.
                lacks_only_own = request.epoch and have == seq - 1 and core.holder == sid
                missed = () if lacks_only_own else replica.entries_for(sid, have, seq, cached=True)
                proven = not term.ended and _proven(core, mark, sid, results)
                if proven and missed is not None and recall.may_answer(sid, _reply_access(request)):
                    recall.touch(sid)
                    then(
                        CommitReply(
                            no=request.no,
                            seq=seq,
                            verdicts=results,
                            entries=missed,
                            leader=replica.number,
                            lease=recall.lease_state(sid),
                        )
                    )
                else:  # the reply has to wait
                    reply = self._commit_reply(term, request, have, mark, seq, results)
                    self._nursery.start_soon(finish, reply)

        async def finish(rest: Awaitable[CommitReply]) -> None:
            try:
                then(await rest)
            except DfsError as e:
                then(e)

        request.token = ResultCallback(decided)
        term.submit(request)
        return True

    async def open_orphans(self, sid: SessionId, seq: int) -> HeldReply:
        """Serve `vol.held`: report the use of the orphans that were removed up to entry `seq`."""
        term = self.replica.current_term()
        timers = term.recall.timers
        term.recall.touch(sid)
        await term.confirm_leadership()
        now = self._clock.monotonic()
        users = deletion.client_sessions(term.core.sessions.values())
        if not seq:  # A session without peers asks this way, and sends no reports.
            users = tuple(session for session in users if session.sid != sid)
        found = term.open_orphans.usage(seq, users, lambda s: timers.idle_time(s, now))
        if term.recall.expects_return:  # That client's last report may lack its newest orphans.
            found = found._replace(told=False)
        return HeldReply(
            all_read=found.read, all_report=found.told, inos=found.inos, leader=self.replica.number
        )

    async def sync(self) -> SeqReply:
        """Serve `vol.sync`: return the last committed sequence number."""
        term = self.replica.current_term()
        deadline = self._clock.monotonic() + RECALL_WAIT
        await term.confirm_leadership()
        await term.recall.flush_all(NO_SESSION, deadline)
        await term.wait_may_answer(NO_SESSION, deadline, Access.CHECKED)
        return SeqReply(seq=term.core.seq, leader=self.replica.number)

    async def permit(self, epoch: int) -> PermitReply:
        """Serve `vol.permit`: allow a witness to store the intents of a lease epoch."""
        term = self.replica.current_term()
        await term.confirm_leadership()
        core = term.core
        generation = core.intents.permit(core, epoch)
        return PermitReply(generation, members=self.replica.journal.members, cycle=core.gc_cycle)

    async def replay(self, epoch: int, upto: int) -> tuple[()]:
        """Serve `vol.replay`: ensure that the journal no longer needs the intents up to `upto`."""
        term = self.replica.current_term()
        core = term.core
        holders = (core.sessions[sid] for sid, e in core.leases.writers.items() if e == epoch)
        if epoch > core.epoch or any(upto > holder.no for holder in holders):
            await term.confirm_leadership()
            await term.execute(Replay())
        return ()

    async def mark(self, number: int) -> MarkReply:
        """Serve `vol.mark`: get a tree of the current state, and possibly begin a GC cycle.

        A positive `number` is the cycle to begin, and `dfs.volume.entries` has the other values.
        The caller repeats the request until the reply's `covered` has reached `marked`.
        """
        if number < JOURNALED:  # In the journal, such a number would mean another kind of entry.
            raise InvalidArgument(f"the round of a checkpoint is {number}, but the least is -3")
        term = self.replica.current_term()
        core = term.core
        until = self._clock.monotonic() + MAX_WATCH
        if number == SAME and core.leases.partitioned:
            await _flush_for_snapshot(term)
        request = Mark(SAME, with_intents=False) if number == JOURNALED else Mark(number)
        number = await term.execute(request)
        marked = core.marked
        # If the MARK is an earlier caller's, a repetition of this request adds the next one.
        wanted = max(marked, core.last_data) if request.round == SAME else marked
        self._checkpoints.tick(self._clock.monotonic())
        while core.covered < marked and (left := until - self._clock.monotonic()) > 0:
            await self.replica.wait_for_entry(NO_SESSION, left)
            if term.ended:
                raise OwnershipLost(f"volume {self.replica.volume.hex()} has another leader")
        writers = [s for s in deletion.client_sessions(core.sessions.values()) if s.writes]
        if number:  # sessions that report no GC cycle block the GC, so dead ones are closed
            unreporting = tuple(s for s in writers if not s.reports_gc_cycle)
            living = {s.sid for s, _ in self._responsive(term, unreporting)}
            dead = tuple(s for s in unreporting if s.sid not in living)
            await self._close_for(term, dead, "the collector")
            writers = [s for s in writers if s not in dead]
        described = tuple(WritingSession(s.name, s.reports_gc_cycle) for s in writers)
        # Entry timestamps never decrease, so a clock that was once ahead would misdate all later
        # snapshots.
        stamp = min(core.stamp, self._clock.time_ns())
        return MarkReply(
            cycle=number,
            marked=wanted,
            covered=core.covered,
            root=core.root,
            stamp=stamp,
            writers=described,
            leader=self.replica.number,
        )

    async def recent_writers(self) -> WroteReply:
        """Serve `vol.wrote`: name the sessions that wrote in the last two GC cycles."""
        core = self.replica.current_term().core
        return WroteReply(
            previous=tuple(core.previous_writers.values()),
            current=tuple(core.writers.values()),
            leader=self.replica.number,
        )

    async def barrier(self, call: int) -> FlushReply:
        """Serve `vol.barrier`: a flush that every writer either answers or does not survive."""
        term = self.replica.current_term()
        now = self._clock.monotonic()
        silent = tuple(
            session
            for session in deletion.client_sessions(term.core.sessions.values())
            if session.writes and self._flushed.get(session.sid, 0) < call
            if term.recall.timers.idle_time(session.sid, now) > _barrier_timeout(session)
        )
        for session in silent:
            term.recall.expect_return(session.sid)
        await self._close_for(term, silent, "an update from another site")
        return await self.flush(call, max_silence=inf)

    async def flush(self, call: int, max_silence: float = FLUSH_SILENCE) -> FlushReply:
        """Serve `vol.flush`: ask all sessions to commit their buffered writes, or wait for them.

        `call` is 0 to begin a flush, or else the sequence number of the FLUSH entry that began it.
        The reply lists the writers that have not completed that flush.
        """
        term = self.replica.current_term()
        until = self._clock.monotonic() + MAX_WATCH
        call = call or await term.execute(Flush())
        while True:
            self._flushed = {s: at for s, at in self._flushed.items() if s in term.core.sessions}
            idle_time, now = term.recall.timers.idle_time, self._clock.monotonic()
            unflushed = tuple(
                (s.sid, s.name)
                for s in deletion.client_sessions(term.core.sessions.values())
                if s.writes and self._flushed.get(s.sid, 0) < call
                if idle_time(s.sid, now) <= max_silence
            )
            if not unflushed or self._clock.monotonic() >= until:
                await term.confirm_leadership()
                is_sending = term.recall.timers.is_sending
                sending = tuple(sid for sid, _ in unflushed if is_sending(sid, now))
                listed = (self._writing.get(sid) for sid, _ in unflushed)
                writing = tuple((w.sid, w.inodes) for w in listed if w and w.call >= call)
                frozen = self._frozen
                return FlushReply(
                    call,
                    unflushed=unflushed,
                    leader=self.replica.number,
                    sending=sending or None,
                    writing=writing or None,
                    frozen=(frozen.seq, frozen.root) if frozen.call >= call else None,
                )
            with trio.move_on_after(max(0.0, until - self._clock.monotonic())):
                await self._reported.wait()

    async def flushed(self, sid: SessionId, call: int) -> tuple[()]:
        """Serve `vol.flushed`: record that a session has completed a flush, or is sending."""
        recall = self.replica.current_term().recall
        recall.touch(sid)
        if call == STILL_SENDING:
            recall.note_sending(sid)
            return ()
        self._flushed[sid] = max(call, self._flushed.get(sid, 0))
        reported = self._reported
        self._reported = trio.Event()
        reported.set()
        return ()

    async def frozen(self, request: FrozenRequest) -> FrozenReply:
        """Serve `vol.frozen`: checkpoint the current state, and remember it for a flush.

        A copy of the request can arrive after the thaw, so the first checkpoint of a flush stays.
        """
        term = self.replica.current_term()
        await term.confirm_leadership()
        if request.sid not in term.core.sessions:
            raise Fenced(f"session {request.sid} is closed")
        if request.call > term.core.seq:  # It would answer later flushes with an outdated tree.
            raise InvalidArgument(f"no flush has the number {request.call}")
        tree = await self.mark(SAME)
        is_complete = tree.covered >= min(tree.marked, request.seq)
        if is_complete and request.call > self._frozen.call:
            self._frozen = _FrozenTree(request.call, tree.covered, tree.root)
        return FrozenReply(done=self._frozen.call >= request.call)

    async def writing(self, request: WritingRequest) -> tuple[()]:
        """Serve `vol.writing`: record the files that a session has yet to flush."""
        sessions = self.replica.current_term().core.sessions
        if request.call >= self._writing.get(request.sid, request).call:
            known = self._writing | {request.sid: request}
            self._writing = {sid: known[sid] for sid in known if sid in sessions}
        return ()

    async def close(self, sids: tuple[SessionId, ...]) -> tuple[()]:
        """Serve `vol.close`, which is idempotent."""
        term = self.replica.current_term()
        closing = [term.core.sessions[sid] for sid in sids if sid in term.core.sessions]
        self._closed_nonces.extend(session.nonce for session in closing)
        await term.execute(Close(sids))
        term.locks.retain(term.core.sessions)
        for session in closing:
            term.locks.history.stop_awaiting(session.sid)
        return ()

    async def evict(self, client: bytes, *, force: bool, forget_oldest: bool) -> EvictReply:
        """Serve `vol.evict`: take the steps of `clients/eviction.py` that are due."""
        term = self.replica.current_term()
        force = force or self.clients.has_reader(client)  # It exists, but has no session.
        await term.execute(Evict(client, force, forget_oldest))
        if not term.ended:
            await self._close_for(term, _evicted(term, self._clock.monotonic()), "an eviction")
        return EvictReply(open_sessions=len(eviction.sessions_of(term.core, client)))

    async def fence_host(self, host: str, lifts: int) -> EvictReply:
        """Serve `vol.fence`, in the same steps as `evict`."""
        term = self.replica.current_term()
        await term.execute(FenceHost(host, lifts))
        if not term.ended:
            await self._close_for(term, _evicted(term, self._clock.monotonic()), "a fence")
        return EvictReply(open_sessions=len(eviction.sessions_on(term.core, host)))

    async def withdraw(self, nonce: bytes) -> tuple[()]:
        """Serve `vol.withdraw`: close the session, if any, of an open that its client abandoned."""
        term = self.replica.current_term()
        self._closed_nonces.append(nonce)
        await term.execute(Close(()))  # waits for an open that is on its way into the journal
        _keep_lock_history(term, nonce)
        await self._close_by_nonce(term, nonce)
        return ()

    async def _close_by_nonce(self, term: LeaderTerm, nonce: bytes) -> None:
        if (sid := term.core.nonces.get(nonce)) is not None:
            await term.execute(Close((sid,)))

    # ---------------------------------------------------------------------------- expired sessions

    def tick(self, now: float) -> None:
        """Start the closing of expired sessions and a checkpoint, if they are due."""
        term = self.replica.term
        if term is None or not self.replica.journal.is_leader:
            return
        if now >= self._expiry_check_at:
            self._expiry_check_at = now + EXPIRY_LOOK
            term.recall.recall_abandoned()
            term.locks.retain(term.core.sessions)  # This starts the wait for returning clients.
            term.history_keeper.tidy()
            self.format_gate.report_delay(term, now)
            if _expired(term, now):
                self._nursery.start_soon(self._expire, term)
        self.format_gate.review(term)
        self._checkpoints.tick(now)

    def next_tick(self) -> float:
        """When `tick` may next have work, unless an entry is chosen or a term begins before."""
        term = self.replica.term
        at = self._checkpoints.next_tick()
        return min(at, self._expiry_check_at) if term is not None and term.core.sessions else at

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


async def _succeed(term: LeaderTerm, sid: SessionId, old: bytes, request: Open) -> Outcome:
    """Replace the session with the nonce `old` by `sid`, which the request has opened."""
    if KEEP_LOCK_HISTORY in request.before:
        _keep_lock_history(term, old)
    return await term.execute(Succeed(sid, old))


def _barrier_timeout(session: SessionRecord) -> float:
    """The seconds for which a silent session may delay another site's update."""
    return MOUNT_SILENCE if session.kind is SessionKind.MOUNT else SESSION_TIMEOUT


def _keep_lock_history(term: LeaderTerm, nonce: bytes) -> None:
    """Prepare for the end of a session whose client may reclaim its locks."""
    sid = term.core.nonces.get(nonce)
    if sid is not None and term.locks.may_have_locks(sid):
        term.history_keeper.begin_absence(sid)


async def _flush_for_snapshot(term: LeaderTerm) -> None:
    """Have holders commit their batches. Raises `Busy` while the owner of an oplock has not."""
    # Without a session and serial, it only flushes.
    await term.oplocks.serve(NO_SESSION, 0, (EVERYTHING,))
    with trio.move_on_after(MAX_WATCH):  # A silent holder of a write lease keeps its session.
        await term.recall.flush_all(NO_SESSION, inf)
    if term.ended:
        raise OwnershipLost("the volume has another leader")


def _expired(term: LeaderTerm, now: float) -> tuple[SessionId, ...]:
    """The sessions that have expired, or all that a deletion left open."""
    core = term.core
    if core.deletion is not None:
        return tuple(session.sid for session in deletion.client_sessions(core.sessions.values()))
    expired = term.recall.timers.expired(core.sessions, SESSION_TTL, now)
    return expired or tuple(session.sid for session in _evicted(term, now))


def _evicted(term: LeaderTerm, now: float) -> tuple[SessionRecord, ...]:
    """The open sessions of evicted clients that can no longer rely on any reply."""
    core = term.core
    timers = term.recall.timers
    found = (core.sessions[sid] for sid in sorted(core.evicted) if sid in core.sessions)
    return tuple(s for s in found if timers.idle_time(s.sid, now) > SESSION_TIMEOUT)


def _reply_access(request: Commit) -> Access:
    """Which leases block the reply to a decided commit, which its client takes as a fresh read."""
    return Access.CHECKED if request.checked else Access.READ


def _proven(core: LeaderCore, mark: int, sid: SessionId, results: CommitResults) -> bool:
    """Whether commit results may be returned without confirming leadership.

    `mark` is `batches_proposed` at the request's arrival. A later batch that was chosen proves
    leadership. Other results come from memory. They are final, but a client takes a `True` as a
    statement about the current state, and the lease holder takes every reply as one.
    """
    return core.batches_chosen > mark or (core.holder != sid and True not in results)
