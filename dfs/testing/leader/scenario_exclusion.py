"""Exclusive sessions under random schedules: `scenario_delegation` with exclusive opens.

The leader refuses an open that conflicts with other sessions.  It closes those sessions if all are
unresponsive, as `VolumeService` does.  The additional checks are that an exclusive session is the
only writer in the chosen journal, and that a session is closed only after its last reply has
expired.
"""

from random import Random
from typing import Any

from dfs.base.ids import SessionId
from dfs.metadata.leader.clients.exclusion import Excluded, conflicting
from dfs.metadata.leader.commit.batches import Answer
from dfs.metadata.leader.commit.requests import Close, Open, Request
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT, LeaseTimers
from dfs.metadata.leader.sessions import EXCLUSIVE, READ_WRITE, SessionRecord
from dfs.metadata.leader.view.tail import kind_of
from dfs.testing.leader.journal_model import Violation, judged
from dfs.testing.leader.scenario_delegation import LEASE, LeaseWorld, ModelLeaseHolder
from dfs.testing.leader.scenario_home import ModelReplica
from dfs.volume import entries
from dfs.volume.records.entry_types import closed_by, typed_entry

NAME = "exclusion"
STEPS = 4000
MUTANTS = {
    "admits_writers": "a session opens for writing beside an exclusive one",
    "joins_writers": "a session opens exclusively beside one that writes",
    "judged_on_arrival": "conflicting sessions are checked only when the open arrives",
    "hasty_way": "a session is displaced after only 5 s of silence",
    "take_over_way": "a new owner counts silence from before it took over",
    "told_to_the_end": "a session gets a fresh view while its close is in flight",
}


class _AdmitsWriters(LeaderCore):
    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        return super().conflicting_sessions(request) if request.mode == EXCLUSIVE else ()


class _JoinsWriters(LeaderCore):
    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        return tuple(s for s in super().conflicting_sessions(request) if s.mode == EXCLUSIVE)


class _JudgedOnArrival(LeaderCore):
    def submit(self, request: Request) -> None:
        if isinstance(request, Open) and request.token.get("excluded") is None:
            request.token["excluded"] = super().conflicting_sessions(request)
        super().submit(request)

    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        found: tuple[SessionRecord, ...] = request.token["excluded"]
        return found


class _AnswersWhileClosing(LeaderCore):
    def is_being_fenced(self, sid: SessionId) -> bool:
        return sid == self.holder and super().is_being_fenced(sid)


class _Unbiased(LeaseTimers):
    def silence(self, sid: SessionId, now: float) -> float:
        return now - self._last_seen.get(sid, self.since - 100.0)


CORES: dict[str, type[LeaderCore]] = {
    "admits_writers": _AdmitsWriters,
    "joins_writers": _JoinsWriters,
    "judged_on_arrival": _JudgedOnArrival,
    "told_to_the_end": _AnswersWhileClosing,
}


class ExclusionWorld(LeaseWorld):
    """One schedule with exclusive sessions."""

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        self.seed = seed
        self.modes: dict[SessionId, str] = {}  # of the open sessions, by the chosen journal
        self.way: set[SessionId] = set()  # sessions that a leader closed to admit others
        self.share = Random(f"{seed}/share").choice((0.1, 0.3, 0.6))  # of exclusive sessions
        super().__init__(seed, mutant)
        self.counts |= dict.fromkeys(("exclusive", "refused", "way"), 0)

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def takeover(self, replica: ModelReplica) -> None:
        """Make a replica the leader, with fresh lease timers."""
        super().takeover(replica)
        if self.mutant == "take_over_way":
            self.standings[self.replicas.index(replica)] = _Unbiased(self.now(replica))

    # ------------------------------------------------------------------------------- journal

    def choose(self, payload: bytes) -> None:
        """Check that an exclusive session is the only writer after a chosen entry."""
        entry = entries.decode(payload)
        if entry.kind == entries.SESSION:
            sid, mode = entry.body[:2]
            self.modes[sid] = mode
            modes = [m for other, m in self.modes.items() if other not in self.leaving]
            if EXCLUSIVE in modes and len(modes) > 1:
                raise Violation("an exclusive session is not the only one that writes")
            self.counts["exclusive"] += mode == EXCLUSIVE
        for sid in closed_by(typed_entry(entry)):
            self.modes.pop(sid, None)
            if sid in self.way and sid not in self.dead:
                self.made_way(sid)
        super().choose(payload)

    def accept(self) -> None:
        """Choose the accepted entry, but delay the end of a session in a sluggish run."""
        payload = self.accepted[1] if self.accepted is not None and self.sluggish else b""
        if kind_of(payload) != entries.CLOSE or self.random.random() < 0.1:
            super().accept()

    def made_way(self, sid: SessionId) -> None:
        """Check the close of a session that conflicted with an open and may still be alive."""
        self.dead.add(sid)
        self.counts["way"] += 1
        for client in self.clients:
            if not isinstance(client, ModelLeaseHolder) or client.sid != sid:
                continue
            if self.clock(client) < client.heard + LEASE:
                raise Violation("a session made way although it relies on an answer")

    # ------------------------------------------------------------------------------ replicas

    def serve(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        if m["k"] != "open":
            super().serve(replica, core, m)
            return
        self.sids += 1
        mine = Random(f"{self.seed}/{m['no']}").random() < self.share
        mode = EXCLUSIVE if mine else READ_WRITE
        opening = Open(SessionId(self.sids), mode, m["no"], "", m.get("before", ()))
        opening.token = {**m, "mark": core.batches_proposed}
        core.submit(opening)

    def answer(self, replica: ModelReplica, request: Request, answer: Answer) -> None:
        if isinstance(answer, Excluded) and isinstance(request, Open):
            self.make_way(replica, request)
            self.reply(request, {"k": "busy"})
        else:
            super().answer(replica, request, answer)

    def make_way(self, replica: ModelReplica, request: Open) -> None:
        """Close the conflicting sessions if all of them are unresponsive."""
        core = replica.core
        standing = self.standing(replica)
        now = self.now(replica)
        if core is None:
            return
        others = (s for s in core.sessions.values() if s.nonce not in request.before)
        found = conflicting(request.mode, others)
        timeout = 5.0 if self.mutant == "hasty_way" else SESSION_TIMEOUT
        if any(standing.idle_time(s.sid, now) <= timeout for s in found):
            self.counts["refused"] += 1
            return
        sids = tuple(s.sid for s in found)
        self.way.update(sids)
        closing = Close(sids)
        closing.token = None
        if sids and not any(core.is_being_fenced(sid) for sid in sids):
            core.submit(closing)


def play(seed: int, *, mutant: str | None = None, steps: int = STEPS) -> tuple[Any, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = ExclusionWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
