"""The leader's implementation of the requests that list clients and their locks.

The leader's lock table has no process IDs, lacks the locks that lease holders grant themselves, and
is empty after a failover. A *survey* therefore asks the sessions. It is a journal entry, which
reaches every session and recalls no lease. The answers are only shown, and decide nothing.
"""

import trio

from dfs.base.clock import Clock
from dfs.base.ids import SessionId
from dfs.metadata.leader.clients.eviction import sessions_on
from dfs.metadata.leader.clients.past_readers import PastReaderTable
from dfs.metadata.leader.commit.requests import Survey
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume.grants.evictions import client_of, host_of, refusal_of_open
from dfs.volume.grants.lock_requests import SURVEY_WAIT, SurveyedLock, surveyed
from dfs.wire.methods.lock_rpc import LocksReply, SurveyedSession
from dfs.wire.methods.volume_rpc import (
    ListedLease,
    ListedSession,
    SilenceReply,
    VolumeClientsReply,
    VolumeReadersReply,
)
from dfs.wire.volume_fields import LeaderReply

Answer = tuple[tuple[SurveyedLock, ...], str]  # a session's locks, and why it may have more


class ClientService:
    """Describes the sessions of one volume. It raises the errors of `VolumeService`."""

    def __init__(self, replica: VolumeReplica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock
        self._readers = PastReaderTable(clock)
        self._surveys = 0  # in progress
        self._answers: dict[SessionId, tuple[int, Answer]] = {}  # with the number of their survey
        self._answered = trio.Event()

    async def sessions(self) -> VolumeClientsReply:
        """Serve `vol.clients`."""
        term = self._replica.current_term()
        await term.confirm_leadership()
        core = term.core
        timers = term.recall.timers
        now = self._clock.monotonic()
        rows = tuple(
            ListedSession(
                sid=session.sid,
                name=session.name,
                user=session.owner,
                mode=session.mode,
                idle=timers.last_seen_ago(session.sid, now),
                leases=tuple(
                    ListedLease(row.root, write=row.write, shared=row.shared)
                    for row in core.leases.of(session.sid)
                ),
                evicted=session.sid in core.evicted,
            )
            for session in client_sessions(core.sessions.values())
        )
        return VolumeClientsReply(rows)

    async def readers(self) -> VolumeReadersReply:
        """Serve `vol.readers`."""
        self._replica.current_term()  # Only the leader gets the reports.
        return VolumeReadersReply(self._readers.rows())

    async def note_reader(self, label: str, *, leaves: bool) -> LeaderReply:
        """Serve `vol.reader`."""
        refusal = refusal_of_open(self._replica.current_term().core.params, label)
        if leaves or refusal is not None:
            self._readers.forget(label)
        else:
            self._readers.note(label)
        if refusal is not None:
            raise refusal
        return LeaderReply(self._replica.number)

    def has_reader(self, client: bytes) -> bool:
        """Whether this client reads a past state, under a name that no other process uses."""
        return any(
            client_of(reader.name, reader.user) == client and host_of(reader.name) is not None
            for reader in self._readers.rows()
        )

    async def silence(self, host: str) -> SilenceReply:
        """Serve `vol.silence`."""
        term = self._replica.current_term()
        await term.confirm_leadership()
        timers = term.recall.timers
        now = self._clock.monotonic()
        idle = (timers.idle_time(session.sid, now) for session in sessions_on(term.core, host))
        return SilenceReply(min(idle, default=None))

    async def survey(self) -> LocksReply:
        """Serve `vol.locks`: ask all sessions for their locks, and wait briefly for the answers."""
        term = self._replica.current_term()
        self._surveys += 1
        try:
            number = await term.execute(Survey())
            asked = client_sessions(term.core.sessions.values())
            with trio.move_on_after(SURVEY_WAIT):
                while any(self._may_yet_answer(term, session, number) for session in asked):
                    await self._answered.wait()
            await term.confirm_leadership()
            known = _locks_in_table(term)
            rows = []
            for session in asked:
                if session.sid in term.core.sessions:
                    fallback = tuple(known.get(session.sid, ())), _why_unknown(term, session)
                    locks, gap = self._answer(session.sid, number) or fallback
                    rows.append(
                        SurveyedSession(session.name, user=session.owner, locks=locks, gap=gap)
                    )
            return LocksReply(tuple(rows))
        finally:
            self._surveys -= 1
            if not self._surveys:
                self._answers.clear()

    async def note_answer(
        self, sid: SessionId, number: int, locks: tuple[SurveyedLock, ...], gap: str
    ) -> tuple[()]:
        """Serve `vol.surveyed`."""
        is_open = sid in self._replica.current_term().core.sessions
        if self._surveys and is_open and self._answer(sid, number) is None:
            self._answers[sid] = number, (locks, gap)
            answered = self._answered
            self._answered = trio.Event()
            answered.set()
        return ()

    def _answer(self, sid: SessionId, number: int) -> Answer | None:
        """The session's answer to this survey or a later one."""
        found = self._answers.get(sid)
        return found[1] if found is not None and found[0] >= number else None

    def _may_yet_answer(self, term: LeaderTerm, session: SessionRecord, number: int) -> bool:
        sid = session.sid
        now = self._clock.monotonic()
        alive = (
            sid in term.core.sessions and term.recall.timers.idle_time(sid, now) <= SESSION_TIMEOUT
        )
        return alive and self._answer(sid, number) is None


def _locks_in_table(term: LeaderTerm) -> dict[SessionId, list[SurveyedLock]]:
    table = term.locks.table
    found: dict[SessionId, list[SurveyedLock]] = {}
    for target, lock in table.held():
        found.setdefault(lock.owner[0], []).append(surveyed(target, lock, waiting=False))
    for _, target, lock in table.waiting():
        found.setdefault(lock.owner[0], []).append(surveyed(target, lock, waiting=True))
    return found


def _why_unknown(term: LeaderTerm, session: SessionRecord) -> str:
    """Why a session that has not answered may have locks that the table lacks, or ""."""
    if not session.reports_locks or session.sid in term.core.leases.writers:
        return "it did not answer, and it may grant locks without the leader"
    if not term.locks.has_reported(session.sid):
        return "it did not answer, and the current leader does not know its locks"
    return ""
