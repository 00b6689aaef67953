"""The leader's implementation of the requests with which sessions follow the journal.

A *watch* is a long poll for the entries after `have`, which is the last entry that the session has.
`held` lists the orphans (files without a name) that the session has open. A *notice* in a reply
asks the session to flush, to return a lease or to report its locks (`../leases/recall.py`).
"""

from collections.abc import Sequence

from dfs.base.clock import Clock
from dfs.base.ids import ROOT_INO, SessionId
from dfs.metadata.leader import deletion
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.recall import RECALL_WAIT, Access
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume.gaps import PartId
from dfs.volume.grants.leases import LeaseNeed
from dfs.wire.methods import watch_rpc
from dfs.wire.methods.watch_rpc import (
    CheckpointTree,
    ClaimReply,
    LookReply,
    Need,
    PartsReply,
    TailReply,
    UnconfirmedBallot,
    WatchReply,
)
from dfs.wire.volume_fields import LeaderReply

MAX_WATCH = 0.5  # seconds that a long poll waits
PACE = 0.25  # seconds for which entries accumulate between two replies to a passive watch
MAX_PACED_LAG = 8  # COMPAT(0.3): only the name remains; a session is paced however much it lacks
LONG_WATCH = 3.0  # seconds that a watch may wait; sessions request it from a slow leader


class WatchService:
    """The watches of one volume at its leader. It raises the errors of `VolumeService`."""

    def __init__(self, replica: VolumeReplica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._has: dict[SessionId, int] = {}  # the last entry that a session is known to have
        self._paced_until: dict[SessionId, float] = {}

    def note_holder_has(self, sid: SessionId, have: int, core: LeaderCore) -> None:
        """Record from a commit that its session has the entries up to `have`."""
        if sid not in self._has:
            self._has = {s: seq for s, seq in self._has.items() if s in core.sessions}
        self._has[sid] = have

    async def omit(self, sid: SessionId) -> LeaderReply:
        """Serve `vol.omit`: send the session thin entries."""
        replica = self._replica
        # COMPAT(0.2): if such a replica took over, the session could not fetch what it lacks.
        known = replica.current_term().core.leases.supported
        if known or await replica.support.know_subtree_leases(replica.journal.members):
            replica.current_feed().start_omitting(sid)
        return LeaderReply(replica.number)

    async def parts(self, sid: SessionId, wanted: Sequence[PartId]) -> PartsReply:
        """Serve `vol.parts`. Chosen entries never change, so the reply needs no confirmation."""
        parts = self._replica.current_feed().parts(sid, wanted)
        return PartsReply(parts, leader=self._replica.number)

    async def accessed(
        self, sid: SessionId, root: int, accesses: Sequence[watch_rpc.Access]
    ) -> LeaderReply:
        """Serve `vol.accessed`: keep access times for the next `tail` of a lease holder."""
        term = self._replica.current_term()
        holders = [row.sid for row in term.core.leases.at(root).values() if row.write]
        if holders and sid in term.core.sessions:
            idle_time, now = term.recall.timers.idle_time, self._clock.monotonic()
            liveliest = min(holders, key=lambda holder: idle_time(holder, now))
            term.recall.notices.post_accesses(liveliest, accesses)
        return LeaderReply(self._replica.number)

    async def watch(
        self, sid: SessionId, have: int, wait: float, held: tuple[int, ...] | None = None
    ) -> WatchReply:
        """Serve `vol.watch` and `vol.follow`: wait up to `wait` seconds for entries after `have`.

        `held` lists the orphans that the session has open, or is None if it does not report them.
        """
        term = self._replica.current_term()
        term.recall.touch(sid)
        if held is not None and sid in term.core.sessions:
            term.open_orphans.report(sid, have, held, term.core.sessions)
        await self._await_entries(term, sid, have, wait, term.core.batches_proposed, Access.READ)
        term.recall.touch(sid)
        if sid not in term.core.leases.writers:  # Its reply must begin right after `have`.
            self._has.pop(sid, None)
        return self._watch_reply(term, sid, have)

    async def tail(
        self,
        sid: SessionId,
        have: int,
        wait: float,
        held: tuple[int, ...],
        echo: tuple[int, ...],
        needs: Sequence[Need],
    ) -> TailReply:
        """Serve `vol.tail`: a watch that waits only for the lease holders that `needs` names.

        `echo` is empty, or answers a notice with (ticket, last acknowledged operation). The holder
        of a shared lease appends its release of oplocks; see `OplockService.note_release`.
        """
        term = self._replica.current_term()
        core = term.core
        recall = term.recall
        recall.heartbeat(sid)
        mark = core.batches_proposed
        if sid in core.sessions:
            term.open_orphans.report(sid, have, held, core.sessions)
            if echo:
                recall.acknowledge(sid, *echo[:2])
            if echo[2:]:
                term.oplocks.note_release(sid, have, *echo[2:])
            if needs:
                await recall.satisfy(sid, needs, self._clock.monotonic() + RECALL_WAIT)
            if wait > PACE:
                wait -= await self._pace(term, sid)
        await self._await_entries(term, sid, self._known(sid, have), wait, mark, Access.JOURNAL)
        recall.heartbeat(sid)
        reply = self._watch_reply(term, sid, have)
        # If the (seq, entry) pairs end early, the rest must follow at once.
        cut_short = reply.entries and reply.entries[-1][0] < core.seq
        if wait and have < core.seq and not cut_short:
            self._start_pause(sid, core)
        accesses = recall.notices.take_accesses(sid) if wait else None
        return TailReply(*reply, notice=recall.notice(sid), accesses=accesses)

    def _start_pause(self, sid: SessionId, core: LeaderCore) -> None:
        """Pace the next watch. A reply for each entry would cost a mount more than its own work."""
        if sid not in self._paced_until:
            self._paced_until = {s: at for s, at in self._paced_until.items() if s in core.sessions}
        self._paced_until[sid] = self._clock.monotonic() + PACE

    async def _pace(self, term: LeaderTerm, sid: SessionId) -> float:
        """Wait for the end of the session's pause or for a notice; returns the pause in seconds."""
        now = self._clock.monotonic()
        pause = max(0.0, self._paced_until.get(sid, now) - now)
        if pause and not term.recall.has_notice(sid):
            await self._replica.wait_for_notice(sid, pause)
        return pause

    def _known(self, sid: SessionId, have: int) -> int:
        """`have`, or a later entry that the session has got with its commits since the request."""
        return max(have, self._has.get(sid, 0))

    async def look(self, sid: SessionId, have: int, held: tuple[int, ...]) -> LookReply:
        """Serve `vol.look`: an immediate `tail` whose caller confirms the ballot itself."""
        return self.look_nowait(sid, have, held) or await self._confirmed_look(sid, have, held)

    def look_nowait(self, sid: SessionId, have: int, held: tuple[int, ...]) -> LookReply | None:
        """The reply of `look`, or None if the leader must confirm it."""
        term = self._replica.current_term()
        journal = self._replica.journal
        core = term.core
        recall = term.recall
        ballot = journal.leading_ballot
        if ballot is None or sid not in core.sessions or core.holder or core.control_pending:
            return None
        recall.heartbeat(sid)
        term.open_orphans.report(sid, have, held, core.sessions)
        return LookReply(
            *self._watch_reply(term, sid, have),
            notice=recall.notice(sid),
            leadership=UnconfirmedBallot(ballot, journal.members),
        )

    async def _confirmed_look(self, sid: SessionId, have: int, held: tuple[int, ...]) -> LookReply:
        """A `look` that the leader confirms itself."""
        reply = await self.tail(sid, have, 0.0, held, (), ((ROOT_INO, 0, LeaseNeed.FLUSH),))
        return LookReply(
            seq=reply.seq,
            entries=reply.entries,
            reset=reply.reset,
            leader=reply.leader,
            lease=reply.lease,
            notice=reply.notice,
            leadership=None,
        )

    async def acquire_oplocks(
        self,
        sid: SessionId,
        have: int,
        held: tuple[int, ...],
        serial: int,
        keys: tuple[bytes, ...],
        confirm: bool,
    ) -> ClaimReply:
        """Serve `vol.claim`: a `look` that first acquires oplocks, or has their owners flush."""
        term = self._replica.current_term()
        granted = sid in term.core.sessions and await term.oplocks.serve(sid, serial, keys)
        reply = await (self._confirmed_look if confirm else self.look)(sid, have, held)
        return ClaimReply(*reply[:-1], granted=granted, leadership=reply.leadership)

    def acquire_oplocks_nowait(
        self,
        sid: SessionId,
        have: int,
        held: tuple[int, ...],
        serial: int,
        keys: tuple[bytes, ...],
        confirm: bool,
    ) -> ClaimReply | None:
        """The reply of `acquire_oplocks` for free keys. After None, that may repeat the grant."""
        if confirm or not self._replica.current_term().oplocks.acquire_nowait(sid, serial, keys):
            return None
        reply = self.look_nowait(sid, have, held)
        return reply and ClaimReply(*reply[:-1], granted=True, leadership=reply.leadership)

    async def _await_entries(
        self, term: LeaderTerm, sid: SessionId, have: int, wait: float, mark: int, access: Access
    ) -> None:
        """Wait until a watch may be answered; `mark` is `batches_proposed` at its arrival."""
        core = term.core
        if sid in core.sessions:
            await term.wait_may_answer(sid, self._clock.monotonic() + MAX_WATCH, access)
            if have >= core.seq and wait > 0 and not term.recall.has_notice(sid):
                await self._replica.wait_for_entry(sid, wait)
        if core.batches_chosen <= mark:  # Otherwise a later batch has proved it.
            await term.confirm_leadership()
        if sid in core.sessions:
            await term.wait_may_answer(sid, self._clock.monotonic() + MAX_WATCH, access)
        if sid not in core.sessions:
            raise deletion.session_ended(sid, core.params, core.deletion)

    def _watch_reply(self, term: LeaderTerm, sid: SessionId, have: int) -> WatchReply:
        """Return the fields with which the replies to all watches begin.

        `reset` is None unless the entries after `have` are trimmed. It then names the newest
        checkpoint, and the entries follow that checkpoint.
        """
        replica = self._replica
        core = term.core
        lease = term.recall.lease_state(sid)
        reset = None
        entries = replica.entries_for(sid, self._known(sid, have), core.seq)
        if entries is None:
            reset = CheckpointTree(core.covered, core.root)
            entries = replica.entries_for(sid, core.covered, core.seq) or ()
        return WatchReply(
            core.seq, entries=entries, reset=reset, leader=replica.number, lease=lease
        )
