"""The leader's implementation of the requests with which sessions follow the journal."""

from collections.abc import Sequence
from typing import Any

from dfs.base.clock import Clock
from dfs.base.ids import ROOT_INO, SessionId
from dfs.metadata.leader import deletion
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.recall import RECALL_WAIT, Access, Need
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume.leases import LeaseNeed

MAX_WATCH = 0.5  # seconds that a long poll waits
PACE = 0.25  # seconds for which entries accumulate for a passive watch while write leases exist
MAX_PACED_LAG = 8  # entries that a session may lack and still be paced
LONG_WATCH = 3.0  # seconds that a watch may wait; sessions request it from a slow leader


class WatchService:
    """The watches of one volume at its leader. It raises the errors of `VolumeService`."""

    def __init__(self, replica: VolumeReplica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._holder_has: dict[SessionId, int] = {}  # the last entry that a lease holder has

    def note_holder_has(self, sid: SessionId, have: int, core: LeaderCore) -> None:
        """Record from a commit that its lease holder has the entries up to `have`."""
        known = self._holder_has
        if sid not in known:
            known = self._holder_has = {s: known[s] for s in known if s in core.leases.writers}
        known[sid] = have

    async def watch(
        self, sid: SessionId, have: int, wait: float, held: tuple[int, ...] | None = None
    ) -> tuple[Any, ...]:
        """Serve `vol.watch` and `vol.follow`: wait up to `wait` seconds for entries after `have`.

        `held` lists the orphans that the session has open, or is None if it does not report them.
        """
        term = self._replica.current_term()
        term.recall.touch(sid)
        if held is not None and sid in term.core.sessions:
            term.open_orphans.report(sid, have, held, term.core.sessions)
        await self._await_entries(term, sid, have, wait, term.core.batches_proposed, Access.READ)
        term.recall.touch(sid)
        return self._watch_reply(term, sid, have)

    async def tail(
        self,
        sid: SessionId,
        have: int,
        wait: float,
        held: tuple[int, ...],
        echo: tuple[int, ...],
        needs: Sequence[Need],
    ) -> tuple[Any, ...]:
        """Serve `vol.tail`: a watch that waits only for the lease holders that `needs` names."""
        term = self._replica.current_term()
        core, recall = term.core, term.recall
        recall.heartbeat(sid)
        mark = core.batches_proposed
        if sid in core.sessions:
            term.open_orphans.report(sid, have, held, core.sessions)
            if echo:
                recall.acknowledge(sid, *echo)
            if needs:
                await recall.satisfy(sid, needs, self._clock.monotonic() + RECALL_WAIT)
            # Holders commit in a steady stream, and a reply for each entry would cost every mount
            # more CPU time than its own work.
            paced = wait > PACE and core.leases.writers and core.seq - have < MAX_PACED_LAG
            if paced and not recall.has_notice(sid):
                await self._replica.wait_for_notice(sid, PACE)
                have, wait = max(have, self._holder_has.get(sid, 0)), wait - PACE
        await self._await_entries(term, sid, have, wait, mark, Access.JOURNAL)
        recall.heartbeat(sid)
        return *self._watch_reply(term, sid, have), recall.notice(sid)

    async def look(self, sid: SessionId, have: int, held: tuple[int, ...]) -> tuple[Any, ...]:
        """Serve `vol.look`: an immediate `tail` whose caller confirms the ballot itself."""
        term, journal = self._replica.current_term(), self._replica.journal
        core, recall, ballot = term.core, term.recall, journal.leading_ballot
        if ballot is None or sid not in core.sessions or core.holder or core.control_pending:
            flush = (ROOT_INO, 0, LeaseNeed.FLUSH)
            return *await self.tail(sid, have, 0.0, held, (), (flush,)), None
        recall.heartbeat(sid)
        term.open_orphans.report(sid, have, held, core.sessions)
        return *self._watch_reply(term, sid, have), recall.notice(sid), (ballot, journal.members)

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

    def _watch_reply(self, term: LeaderTerm, sid: SessionId, have: int) -> tuple[Any, ...]:
        replica, core, state = self._replica, term.core, term.recall.lease_state(sid)
        have = max(have, self._holder_has.get(sid, 0))  # It has its own commits since the request.
        found = replica.entries_after(have, core.seq)
        if found is not None:
            return core.seq, found, None, replica.number, state
        found = replica.entries_after(core.covered, core.seq) or ()
        return core.seq, found, (core.covered, core.root), replica.number, state
