"""Session recovery under random schedules: `scenario_exclusion` with frequent client crashes.

Most clients crash with a request in flight, and restart at once.  They name their previous
sessions, which the leader closes without waiting for a timeout.  In addition to the checks of
`scenario_exclusion`:

  - Only its successor opens a session beside an exclusive session or a lease holder.
  - No two processes get the same session ID, because inode numbers derive from it.
  - After the first reply to the successor, nothing from the dead process enters the journal.
  - The reported outcome of the dead process's last request matches the journal.
"""

from typing import Any

from dfs.base.ids import NO_SESSION, SessionId
from dfs.metadata.leader.commit.batches import Answer, Answers, FormedBatch
from dfs.metadata.leader.commit.requests import Open, Request, Succeed
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.sessions import Outcome, SessionRecord
from dfs.testing.leader.journal_model import Violation, judged
from dfs.testing.leader.scenario_delegation import ModelLeaseHolder
from dfs.testing.leader.scenario_exclusion import ExclusionWorld
from dfs.testing.leader.scenario_home import ModelClient, ModelReplica
from dfs.volume import entries
from dfs.volume.records.entry_types import KnownEntry, VolumeLeaseEntry, closed_by, typed_entry
from dfs.wire.methods.session_rpc import LastCommit

# Fields of a DELEGATION entry: the new lease holder, and optionally the session that it closes.
_HOLDER = 1
_CLOSED = 2

NAME = "succession"
STEPS = 4000
MUTANTS = {
    "past_holders": "a successor opens although another session has the write lease",
    "past_writers": "a successor opens exclusively although other sessions write",
    "old_epoch": "the successor gets the delegation with the epoch that it had",
    "taken_over": "the session of the dead process is used on",
    "told_early": "the open of a successor is answered before its predecessor has ended",
    "outcome_early": "the outcome of the last request is read when the successor opens",
}


class _PastHolders(LeaderCore):
    def _form_control(self, request: Request, now: int, formed: FormedBatch) -> None:
        holder = self.holder
        if isinstance(request, Open) and request.before:
            self.leases.holder = NO_SESSION
        super()._form_control(request, now, formed)
        self.leases.holder = holder


class _PastWriters(LeaderCore):
    def conflicting_sessions(self, request: Open) -> tuple[SessionRecord, ...]:
        return () if request.before else super().conflicting_sessions(request)


class _OldEpoch(LeaderCore):
    def _start_batch(self, formed: FormedBatch, entry: KnownEntry, now: int, answers: Any) -> None:
        if isinstance(entry, VolumeLeaseEntry) and entry.closed and entry.holder:
            entry = entry._replace(epoch=self.epoch)
        super()._start_batch(formed, entry, now, answers)


class _TakenOver(LeaderCore):
    def _form_control(self, request: Request, now: int, formed: FormedBatch) -> None:
        if isinstance(request, Open):
            for old in request.before:
                if old in self.nonces:
                    self.nonces[request.nonce] = self.nonces[old]
        super()._form_control(request, now, formed)


class _OutcomeEarly(LeaderCore):
    def _add(self, session: SessionRecord) -> None:
        super()._add(session)
        self.early = getattr(self, "early", {})
        self.early[session.sid] = {s.nonce: s.outcome for s in self.sessions.values()}

    def _answers_of(self, flight: Any) -> Answers:
        return [
            (r, self.early[r.sid].get(r.nonce, answer) if isinstance(r, Succeed) else answer)
            for r, answer in super()._answers_of(flight)
        ]


CORES: dict[str, type[LeaderCore]] = {
    "past_holders": _PastHolders,
    "past_writers": _PastWriters,
    "old_epoch": _OldEpoch,
    "taken_over": _TakenOver,
    "outcome_early": _OutcomeEarly,
}


class ModelSuccessor(ModelLeaseHolder):
    """A client that names the sessions it had before it crashed."""

    before: tuple[bytes, ...] = ()

    def restart(self) -> None:
        """Crash and restart. The last nonce is kept, because its open may have succeeded."""
        if self.opens:
            self.before = (*self.before, self.nonce)[-3:]
        super().restart()


class SuccessionWorld(ExclusionWorld):
    """One schedule with session recovery."""

    client_type: type[ModelClient] = ModelSuccessor

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        self.named: dict[bytes, tuple[bytes, ...]] = {}  # nonce -> those that it replaces
        self.last: dict[SessionId, Outcome] = {}  # of the last request in the journal
        self.over: set[SessionId] = set()  # sessions whose successors' opens were answered
        self.users: dict[SessionId, bytes] = {}  # session -> nonce of the process that uses it
        self.sent: list[dict[str, Any]] = []  # unanswered requests of dead processes
        super().__init__(seed, mutant)
        self.counts |= dict.fromkeys(("succeeded", "delegated", "outcomes"), 0)

    def step(self) -> None:
        """Run one random event.

        Failovers are frequent while both sessions are open, and the new leader may first receive
        what the dead process had sent.
        """
        if self.leaving and self.random.random() < 0.05:
            replica = self.random.choice(self.replicas)
            self.takeover(replica)
            late = [m for m in self.sent if m["sid"] in self.leaving]
            self.mail[:0] = [(self.replicas.index(replica), m) for m in late]
        super().step()

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def choose(self, payload: bytes) -> None:
        """Check a chosen entry, which may end a session that has a successor."""
        entry = entries.decode(payload)
        if entry.kind == entries.SESSION:
            _sid, _mode, nonce, *_ = entry.body
            before = self.named.get(nonce, ())
            open_before = {self.ledger.nonces[old] for old in before if old in self.ledger.nonces}
            self.leaving |= open_before
        elif entry.kind == entries.DATA:
            for sid, no, verdicts, _ in entry.body[0]:
                if sid in self.over:
                    raise Violation("a late request of a dead process was taken")
                self.last[sid] = LastCommit(no, seq=len(self.ledger.log) + 1, verdicts=verdicts)
        elif entry.kind == entries.DELEGATION and len(entry.body) > _CLOSED and entry.body[_HOLDER]:
            if self.holder != entry.body[_CLOSED]:
                raise Violation("a delegation was handed on by who did not have it")
            self.counts["delegated"] += 1
        self.counts["succeeded"] += len(self.leaving.intersection(closed_by(typed_entry(entry))))
        super().choose(payload)
        self.leaving.difference_update(closed_by(typed_entry(entry)))

    # ------------------------------------------------------------------------------ replicas

    def serve(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        if m["k"] == "open":
            self.named[m["no"]] = m["before"]
        super().serve(replica, core, m)

    def answer(self, replica: ModelReplica, request: Request, answer: Answer) -> None:
        """Send an answer, but continue an open until all its predecessors are closed."""
        if isinstance(request, Open) and isinstance(answer, int) and self.mutant != "told_early":
            self.standing(replica).touch(SessionId(answer), self.now(replica))
            self.succeed(replica, request, SessionId(answer), ())
        elif isinstance(request, Succeed) and isinstance(answer, tuple) and len(answer) != 2:
            opening = request.token["opening"]
            outcomes = request.token["outcomes"]
            self.succeed(replica, opening, request.sid, (*outcomes, answer))
        else:
            super().answer(replica, request, answer)

    def succeed(
        self, replica: ModelReplica, opening: Open, sid: SessionId, outcomes: tuple[Outcome, ...]
    ) -> None:
        """Close the next predecessor of a new session, or answer the open if none is left."""
        if replica.core is None or sid not in replica.core.sessions:  # it was closed meanwhile
            self.reply(opening, {"k": "busy"})
            return
        if len(outcomes) == len(opening.before):
            opening.token["outcomes"] = outcomes
            super().answer(replica, opening, sid)
            return
        request = Succeed(sid, opening.before[len(outcomes)])
        request.token = {**opening.token, "opening": opening, "outcomes": outcomes}
        replica.core.submit(request)

    def speak(self, m: dict[str, Any], kind: str, seq: int, state: Any, **more: Any) -> None:
        """Send a linearizable reply; that to an open includes the predecessors' outcomes."""
        if kind == "opened":
            more |= {"outcomes": m.get("outcomes", ()), "before": m["before"]}
            self.over |= {sid for sid, nonce in self.users.items() if nonce in m["before"]}
        super().speak(m, kind, seq, state, **more)

    # ------------------------------------------------------------------------------- clients

    def ask(self, client: ModelClient, kind: str, **message: Any) -> None:
        if kind == "open" and isinstance(client, ModelSuccessor):
            message["before"] = client.before
        super().ask(client, kind, **message)

    def client_turn(self, client: ModelClient) -> None:
        """Let a client act, or crash it with a request in flight."""
        if client.sid and client.request is not None and self.random.random() < 0.01:
            about = {"client": client.number, "sid": client.sid, "asked": self.clock(client)}
            self.sent.append({"k": "commit", **about, **client.request})
            self.dead.add(client.sid)
            client.restart()
            client.stopped = 0
        else:
            super().client_turn(client)

    def client_message(self, client: ModelClient, m: dict[str, Any]) -> None:
        fresh = not client.sid
        super().client_message(client, m)
        if (
            m["k"] != "opened"
            or not fresh
            or not client.sid
            or not isinstance(client, ModelSuccessor)
        ):
            return
        if self.users.setdefault(client.sid, client.nonce) != client.nonce:
            raise Violation("two processes have the same session, and give out the same numbers")
        sids = {nonce: sid for sid, nonce in self.users.items()}
        for nonce, outcome in zip(m["before"], m["outcomes"], strict=False):
            if outcome and nonce in sids:
                self.counts["outcomes"] += bool(outcome[0])
                if outcome != self.last.get(sids[nonce], (0, sids[nonce], ())):
                    raise Violation("the reply to a successor differs from the journal")
        client.before = ()


def play(seed: int, *, mutant: str | None = None, steps: int = STEPS) -> tuple[Any, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = SuccessionWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    _, violations = play(seed, mutant=mutant)
    return violations
