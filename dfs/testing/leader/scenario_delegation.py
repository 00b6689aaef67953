"""Write leases under random schedules: `scenario_home` with lease holders among the clients.

Clients acquire the lease, answer operations from their own view, commit in the background, return
the lease on a recall, pause and crash.  Leaders run the real `LeaderCore` and the real lease rules;
only their waiting is modelled.  Every clock runs up to 5 % fast or slow.  In addition to the checks
of `scenario_home`:

  - A client that answers under a lease holds it in the chosen journal, and no other client
    answers from a recently confirmed view at that time.
  - A linearizable read includes all that a holder acknowledged before the read began.
  - Entries under a lease come from its holder and have its current epoch.
  - A holder's acknowledged operations reach the journal in order, so only a suffix can be lost.

A message `m` is a dict. "k" is its kind, "sid" the session, "no" the number of the request, and
"asked" the client's time when it sent the request. Client number n has the address `~n`.

    request      usual replies
    "delegate"   "granted", or "later" if the lease is not available yet
    "return"     "returned"
    "commit"     "done"
    "watch"      "watched"

A request that must wait for a recall gets "busy", and that of an ended session gets "fenced".

*Delegation* is the journal's word for the write lease on the whole volume. The *epoch* counts the
changes of that lease. A `holder` of 0 means that no session has it. The `lessee` is the holder, or
else a session whose grant is pending. A client is in one of these states:

    no lease    `epoch` is 0, and the client commits as in `scenario_home`.
    asking      It requests the lease until the step `asking`.
    holding     `epoch` is that of its lease, and it answers operations itself.
    recalled    It still has `epoch`, but only commits what is pending and returns the lease.
    stray       It has missed the grant of the epoch `stray`, and returns that lease unused.
"""

from random import Random
from typing import Any, NamedTuple

from dfs.base.ids import NO_SESSION, SessionId
from dfs.errors import Fenced
from dfs.metadata.leader.commit.batches import Answer, CommitOutcome
from dfs.metadata.leader.commit.requests import (
    Commit,
    GrantLease,
    Request,
    ReturnLease,
    RevokeLease,
)
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.write_lease import Delegated, LeaseTimers
from dfs.metadata.leader.view.tail import kind_of
from dfs.testing.leader.journal_model import ModelState, Op, Violation, invent, judged, run_op
from dfs.testing.leader.lease_mutants import CORES, MUTANTS, TIMER_MUTANTS
from dfs.testing.leader.scenario_home import LeaderWorld, ModelClient, ModelReplica
from dfs.volume import entries
from dfs.volume.effects import apply

__all__ = ["MUTANTS", "NAME", "play", "run"]

NAME = "delegation"
STEPS = 4000
SECONDS = 0.05  # of a step
DRIFT = 0.05  # of clocks
LEASE = 12.0  # seconds for which a holder serves, counted from its request
FRESH = 10.0  # the same for a fresh view; longer than in real clients, to provoke overlaps


class _Acknowledgement(NamedTuple):
    """A holder has answered an operation from its own view."""

    step: int
    sid: SessionId
    number: int  # counts the operations of the session


class ModelLeaseHolder(ModelClient):
    """A client that may hold the write lease."""

    def restart(self) -> None:
        """Crash and restart, losing all uncommitted operations."""
        super().restart()
        self.epoch = 0  # of the write lease that this client holds
        self.stray = 0  # of a lease that it was granted without receiving the reply
        self.asking = 0.0  # it requests the lease until this step
        self.question = 0  # its last lease request
        self.heard = -1e9  # when it sent the last answered request, by its own clock
        self.recalled = False
        self.quiet = 0  # it is idle until this step
        self.cut = 0  # it reaches no replica until this step
        self.stranded = 0  # it reaches only its guessed leader until this step
        self.state = ModelState()  # its own view
        self.pending: list[tuple[int, Op]] = []  # acknowledged, not yet sent
        self.sent: list[tuple[int, Op]] = []  # in the request in flight


class LeaseWorld(LeaderWorld):
    """One schedule with write leases."""

    client_type: type[ModelClient] = ModelLeaseHolder
    take_overs = 0.0003

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        # The speeds of the clocks: first those of the four clients, then those of the replicas.
        self.rates = [1 + Random(f"{seed}/{i}").uniform(-DRIFT, DRIFT) for i in range(8)]
        self.standings: dict[int, LeaseTimers] = {}  # by replica
        self.apart: dict[int, int] = {}  # replica -> step until which it is partitioned
        self.epoch = 0  # by the chosen journal
        self.holder = NO_SESSION  # likewise
        self.epochs: dict[tuple[int, int], int] = {}  # request -> epoch it names
        self.acks: dict[int, _Acknowledgement] = {}  # by operation
        self.flushed: dict[int, int] = {}  # session -> number of its last operation in the journal
        self.leaving: set[int] = set()  # sessions whose successors are open
        self.counts = dict.fromkeys(("grants", "served", "returns", "revoked", "lost"), 0)
        super().__init__(seed, mutant)
        self.sluggish = self.random.random() < 0.5  # lease changes take seconds
        self.crowd = self.random.choice((1, 2, 3))  # approximate number of active clients
        for client in self.clients[1:]:
            client.stopped = self.random.choice((0, 0, 500, 2000))

    # -------------------------------------------------------------------------------- clocks

    def clock(self, client: ModelClient) -> float:
        """Return a client's time in seconds."""
        return self.time * SECONDS * self.rates[client.number]

    def now(self, replica: ModelReplica) -> float:
        """Return a replica's time in seconds."""
        return self.time * SECONDS * self.rates[4 + self.replicas.index(replica)]

    # ------------------------------------------------------------------------------- journal

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def takeover(self, replica: ModelReplica) -> None:
        """Make a replica the leader, with fresh lease timers."""
        super().takeover(replica)
        i = self.replicas.index(replica)
        self.standings[i] = TIMER_MUTANTS.get(self.mutant or "", LeaseTimers)(self.now(replica))

    def choose(self, payload: bytes) -> None:
        """Check that a chosen entry comes from the holder and keeps its operations in order."""
        kind, _, body = entries.decode(payload)
        intrudes = self.holder and kind == entries.SESSION and self.holder not in self.leaving
        if kind == entries.DATA:
            for sid, no, _, _ in body[0]:
                epoch = self.epochs.get((sid, no), 0)
                intrudes = intrudes or self.holder not in (0, sid)
                if epoch and (epoch, sid) != (self.epoch, self.holder):
                    raise Violation("a commit with an old epoch")
                for op_id, _ in self.ledger.requests[sid, no]:
                    if epoch:
                        number = self.acks[op_id].number
                        if number != self.flushed.get(sid, 0) + 1:
                            raise Violation("acknowledged operations got in out of order")
                        self.flushed[sid] = number
        if intrudes:
            raise Violation("an entry of another session under a delegation")
        super().choose(payload)
        before = self.epoch
        if kind == entries.DELEGATION:
            self.epoch, self.holder = body[:2]
            self.counts["grants" if self.holder else "returns"] += 1
            if len(body) > 2:  # A revocation also names the session that it closes.
                self.dead.add(body[2])
                self.counts["revoked"] += 1
            if self.epoch != before + 1:
                raise Violation("an epoch was used twice")
        elif kind == entries.CLOSE and self.holder in body[0]:
            self.epoch = self.epoch + 1
            self.holder = NO_SESSION

    def accept(self) -> None:
        """Choose the accepted entry, but delay lease changes in a sluggish run."""
        payload = self.accepted[1] if self.accepted is not None and self.sluggish else b""
        if kind_of(payload) != entries.DELEGATION or self.random.random() < 0.1:
            super().accept()

    def absorb(self, replica: ModelReplica, core: LeaderCore, payload: bytes) -> None:
        """Apply the entry at its proposer, and reset the timers if the lease has changed."""
        before = core.epoch
        super().absorb(replica, core, payload)
        if core.epoch != before:
            self.standing(replica).leases_changed(core.leases.by_session, self.now(replica))

    def standing(self, replica: ModelReplica) -> LeaseTimers:
        """Return the lease timers of a replica's latest term."""
        return self.standings[self.replicas.index(replica)]

    # ------------------------------------------------------------------------------ replicas

    def strand(self, client: ModelLeaseHolder) -> None:
        """Partition the leader and a lease holder from the others, who elect a new leader."""
        owner = next((i for i, h in enumerate(self.replicas) if h.ballot == self.promised), None)
        if owner is None or self.replicas[owner].core is None:
            return
        self.apart[owner] = client.stranded = self.time + self.random.randint(100, 600)
        client.stopped = self.time + self.random.randint(50, 300)
        client.guess = owner
        self.mail = [item for item in self.mail if item[0] != ~client.number]
        for other in self.clients:
            if isinstance(other, ModelLeaseHolder) and other is not client:
                other.quiet = other.stopped = 0
        self.replicas[owner].confirms.clear()
        self.takeover(self.replicas[(owner + self.random.choice((1, 2))) % 3])

    def stranded(self, replica: ModelReplica) -> bool:
        """Whether a replica was deposed and is partitioned, so that it cannot notice."""
        lost = replica.ballot != self.promised
        return lost and self.apart.get(self.replicas.index(replica), 0) > self.time

    def notices(self, replica: ModelReplica) -> bool:
        return not self.stranded(replica) and super().notices(replica)

    def confirm(self, replica: ModelReplica, what: tuple[str, Any], *, skip: bool = False) -> None:
        """Confirm leadership, unless the replica is partitioned from the majority."""
        if skip or not self.stranded(replica):
            super().confirm(replica, what, skip=skip)

    def replica_message(self, replica: ModelReplica, m: dict[str, Any]) -> None:
        """Deliver a message. Failovers are rare here, because each restarts all timeouts."""
        client = self.clients[m["client"]]
        if (
            self.stranded(replica)
            and isinstance(client, ModelLeaseHolder)
            and client.stranded <= self.time
        ):
            return
        if replica.core is not None or self.random.random() < 0.05:
            super().replica_message(replica, m)

    def serve(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        now = self.now(replica)
        timers = self.standing(replica)
        sid = m["sid"]
        m = {**m, "mark": core.batches_proposed}
        if sid:
            timers.touch(sid, now)
        if m["k"] == "delegate":
            if sid not in core.sessions or core.lessee == sid:
                self.confirm(replica, ("watch", m))
            elif self.mutant == "grant_at_once" or (
                not core.lessee and not timers.grant_delay(sid, core.sessions, now)
            ):
                request: Request = GrantLease(sid)
                request.token = m
                core.submit(request)
            else:
                self.send(~m["client"], {**m, "k": "later"})
        elif m["k"] == "return":
            request = ReturnLease(sid, m["epoch"])
            request.token = m
            core.submit(request)
        else:
            super().serve(replica, core, m)

    def turn(self, replica: ModelReplica) -> None:
        """Revoke the lease if that is due, then let the leaders work."""
        core = replica.core
        if core is not None and core.holder:
            timers = self.standing(replica)
            session = core.sessions.get(core.holder)
            due = timers.revoke_delay(core.holder, session.no if session else 0, self.now(replica))
            if core.holder in timers.recalls and due <= 0 and not core.is_being_fenced(core.holder):
                core.submit(RevokeLease(core.epoch))
        for _ in range(3):  # only leaders have work
            owners = [h for h in self.replicas if h.core is not None]
            super().turn(self.random.choice(owners or self.replicas))

    def blocked(
        self, replica: ModelReplica, core: LeaderCore, sid: SessionId, ignored_by: str
    ) -> bool:
        """Whether the lease blocks a linearizable reply to this session; if so, recall it.

        `ignored_by` names the mutant that replies nevertheless.
        """
        lessee = core.holder if self.mutant == "unclaimed" else core.lessee
        if lessee not in (0, sid):
            self.want(replica, core)
            return self.mutant != ignored_by
        return core.is_being_fenced(sid)

    def want(self, replica: ModelReplica, core: LeaderCore) -> None:
        """Recall the lease, because another session needs the volume."""
        if core.holder:
            session = core.sessions.get(core.holder)
            (lease,) = core.leases.of(core.holder)
            self.standing(replica).begin_recall(
                lease, session.no if session else 0, self.now(replica)
            )

    def state(self, replica: ModelReplica, core: LeaderCore) -> tuple[int, int, bool]:
        """Return the lease state as replies carry it: (epoch, holder, recalled)."""
        return core.epoch, core.holder, core.holder in self.standing(replica).recalls

    def watched(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        """Answer a watch, or a lease request of the session that already holds the lease."""
        sid = m["sid"]
        if sid not in core.sessions:
            self.send(~m["client"], {**m, "k": "fenced", "watch": True})
        elif m["k"] == "delegate" and core.holder != sid:
            self.send(~m["client"], {**m, "k": "busy"})
        elif self.blocked(replica, core, sid, "watches_past"):
            self.send(~m["client"], {**m, "k": "busy", "watch": True})
        else:
            self.standing(replica).touch(sid, self.now(replica))
            kind = "granted" if m["k"] == "delegate" else "watched"
            self.speak(m, kind, core.seq, self.state(replica, core))

    def speak(self, m: dict[str, Any], kind: str, seq: int, state: Any, **more: Any) -> None:
        """Send a linearizable reply, and check that it has all that a holder acknowledged."""
        asked = m["asked"] / SECONDS / self.rates[m["client"]]  # in steps
        for client in self.clients:
            if isinstance(client, ModelLeaseHolder) and client.sid == self.holder != m["sid"]:
                for op_id, _ in client.pending + client.sent:
                    was_acknowledged = self.acks[op_id].step < asked - 1
                    is_missing = self.ledger.applied.get(op_id) is None
                    if client.epoch == self.epoch and was_acknowledged and is_missing:
                        raise Violation("an answer leaves out what the holder acknowledged")
        about = {key: m[key] for key in ("sid", "no", "asked")}
        self.send(~m["client"], {**about, **more, "k": kind, "seq": seq, "state": state})

    def answer(self, replica: ModelReplica, request: Request, answer: Answer) -> None:
        core = replica.core
        m = request.token
        if core is None or m is None or isinstance(answer, Fenced):
            super().answer(replica, request, answer)
        elif isinstance(answer, Delegated):
            self.want(replica, core)
            self.reply(request, {"k": "busy"})
        elif isinstance(request, Commit) and isinstance(answer, tuple) and len(answer) == 2:
            self.ledger.check_final(request.sid, request.no, answer[1])
            # "mark" counts the batches that were proposed before the request arrived. Only a later
            # chosen batch proves that this replica still led then. The reply renews the lease, so
            # without that proof it waits for a confirmation.
            if core.batches_chosen <= m["mark"] and self.mutant != "resend_beats":
                self.confirm(replica, ("told", (request, answer)))
            else:
                self.tell(replica, core, request, answer)
        elif isinstance(request, GrantLease) and isinstance(answer, int):
            if self.blocked(replica, core, request.sid, ""):
                self.reply(request, {"k": "busy"})
            else:
                self.speak(m, "granted", core.seq, self.state(replica, core))
        elif isinstance(request, ReturnLease):
            self.reply(request, {"k": "returned", "seq": core.seq, "epoch": request.epoch})
        elif type(request).__name__ == "Open" and isinstance(answer, int):
            if self.blocked(replica, core, SessionId(answer), "opens_past"):
                self.reply(request, {"k": "busy"})
            else:
                self.standing(replica).touch(SessionId(answer), self.now(replica))
                self.speak(m, "opened", core.seq, self.state(replica, core), new=answer)
        else:
            super().answer(replica, request, answer)

    def tell(
        self, replica: ModelReplica, core: LeaderCore, request: Commit, answer: CommitOutcome
    ) -> None:
        """Answer a commit, unless its session is about to lose the lease."""
        seq, verdicts = answer
        reported = True in verdicts or core.is_being_fenced(request.sid)
        if reported and self.blocked(replica, core, request.sid, "memory_past"):
            self.reply(request, {"k": "busy"})
            return
        self.standing(replica).touch(request.sid, self.now(replica))
        message = {"k": "done", "seq": seq, "verdicts": verdicts}
        self.reply(request, {**message, "state": self.state(replica, core)})

    def confirmed(self, replica: ModelReplica, kind: str, what: Any) -> None:
        if kind == "told" and replica.core is not None:
            self.tell(replica, replica.core, *what)
        else:
            super().confirmed(replica, kind, what)

    # ------------------------------------------------------------------------------- clients

    def client_turn(self, client: ModelClient) -> None:
        """Let a client act. Most of the time, only some clients are active."""
        r = self.random
        if not isinstance(client, ModelLeaseHolder):
            raise TypeError
        if client.quiet > self.time or client.stopped > self.time:
            awake = [c for c in self.clients if isinstance(c, ModelLeaseHolder)]
            awake = [c for c in awake if max(c.quiet, c.stopped) <= self.time]
            if not awake:
                return
            client = r.choice(awake)
        # replicas name the leader
        if self.replicas[client.guess].core is None and r.random() < 0.7:
            client.guess = next((i for i, h in enumerate(self.replicas) if h.core), client.guess)
        if client.number and not client.epoch and r.random() < 0.06 * (4 - self.crowd):
            client.quiet = self.time + r.randint(200, 1200)
            if client.sid and r.random() < 0.2:
                self.dead.add(client.sid)
                client.restart()
            return
        if client.epoch or client.asking > self.time or client.stray:
            self.hold(client)
        elif client.sid and client.request is None and not client.ops and r.random() < 0.3:
            client.asking = self.time + 100
        else:
            super().client_turn(client)

    def ask(self, client: ModelClient, kind: str, **message: Any) -> None:
        if not isinstance(client, ModelLeaseHolder) or client.cut <= self.time:
            super().ask(client, kind, **message)

    def hold(self, client: ModelLeaseHolder) -> None:
        """Run one turn of a client that holds or requests the lease."""
        r = self.random
        if r.random() < 0.01:  # a pause, often about as long as the lease
            client.stopped = self.time + r.choice((r.randint(10, 700), r.randint(230, 330)))
            return
        if client.sent and client.sent[0][0] in self.ledger.applied and r.random() < 0.05:
            self.strand(client)  # before it receives the reply
            return
        if r.random() < 0.01:  # a network partition
            client.cut = self.time + r.randint(150, 400)
        if r.random() < 0.002:  # a crash
            self.dead.add(client.sid)
            client.restart()
            return
        if r.random() < 0.2:
            client.guess = client.guess if client.stranded > self.time else r.randrange(3)
        if r.random() < 0.25:
            self.ids += 1
            client.watch = (self.ids, self.ledger.floor)
            self.ask(client, "watch", no=self.ids)
        if not client.epoch:
            if client.stray:
                self.ask(client, "return", no=-1, epoch=client.stray)
            elif r.random() < 0.5:
                client.question = self.ids = self.ids + 1
                self.ask(client, "delegate", no=self.ids)
            return
        leased = self.clock(client) < client.heard + LEASE or self.mutant == "past_lease"
        if leased and (not client.recalled or self.mutant == "deaf"):
            for _ in range(r.choice((0, 1, 1, 2))):
                self.answer_here(client)
        if client.request is not None:
            if client.recalled and r.random() < 0.03:  # it drops what it cannot commit
                self.lose_pending(client)
                client.request = None
                client.pending = []
                client.sent = []
            elif client.pause <= self.time and r.random() < 0.6:
                self.ask(client, "commit", **client.request)
        elif client.pending and r.random() < 0.4 and self.mutant != "drops_on_return":
            self.flush(client)
        elif (client.recalled or r.random() < 0.01) and (
            not client.pending or self.mutant == "drops_on_return"
        ):
            client.recalled = True  # it serves no more
            self.ask(client, "return", no=-1, epoch=client.epoch)

    def answer_here(self, client: ModelLeaseHolder) -> None:
        """Run an operation on the client's own view and acknowledge it."""
        if (self.epoch, self.holder) != (client.epoch, client.sid):
            raise Violation("a holder served after it had lost the delegation")
        for other in self.clients:
            if (
                not isinstance(other, ModelLeaseHolder)
                or other is client
                or not other.sid
                or other.epoch
            ):
                continue
            if self.clock(other) < other.heard + FRESH:
                raise Violation("a view is fresh although another session has the delegation")
        self.counts["served"] += 1
        self.inos += 1
        op = invent(self.random, client.state, self.inos)
        result, _, _, effects = run_op(client.state, op)
        if result == "ok" and effects:
            self.ids += 1
            apply(client.state, effects)
            number = self.flushed.get(client.sid, 0) + len(client.pending) + len(client.sent) + 1
            if client.sent and client.sent[0][0] in self.ledger.applied:
                number -= len(client.sent)  # `flushed` already counts them.
            self.acks[self.ids] = _Acknowledgement(self.time, client.sid, number)
            client.pending.append((self.ids, op))

    def flush(self, client: ModelLeaseHolder) -> None:
        """Build a request from the oldest pending operations."""
        count = self.random.randint(1, len(client.pending))
        client.sent, client.pending = client.pending[:count], client.pending[count:]
        state = ModelState(self.ledger.states[client.seq])
        txns = []
        for _, op in client.sent:
            _, _, _, effects = run_op(state, op)
            apply(state, effects)
            txns.append(((), (), tuple(effects)))
        client.no += 1
        self.epochs[client.sid, client.no] = client.epoch
        self.ledger.submit(client.sid, client.no, client.sent, txns)
        epoch = client.epoch
        base = client.seq
        client.request = {"no": client.no, "base": base, "txns": tuple(txns), "epoch": epoch}

    def client_message(self, client: ModelClient, m: dict[str, Any]) -> None:
        if not isinstance(client, ModelLeaseHolder):
            raise TypeError
        if client.stopped > self.time:
            return
        kind = m["k"]
        had_no_session = not client.sid
        if kind == "opened":
            super().client_message(client, m)
            if had_no_session and client.sid:
                client.heard = max(client.heard, m["asked"])
            return
        if m["sid"] != client.sid or m.get("watch"):
            if kind == "fenced" and m["sid"] == client.sid:
                self.fenced(client)
            return
        if kind == "fenced" and client.epoch and client.request and m["no"] == client.request["no"]:
            self.fenced(client)
            return
        if kind == "returned":
            self.returned(client, m)
            return
        if kind == "granted" and m["no"] == client.question and client.asking > self.time:
            client.epoch, _, client.recalled = m["state"]
            client.asking = 0.0
            client.question = 0
            client.seq = max(client.seq, m["seq"])
            client.state = ModelState(self.ledger.states[client.seq])
            client.ops.clear()
        if "state" in m and kind != "opened":
            self.heard(client, m)
        if kind == "done" and client.epoch and client.request is not None:
            if m["no"] == client.request["no"]:
                if not all(m["verdicts"]):
                    raise Violation("a commit under the delegation was refused")
                if any(op_id not in self.ledger.applied for op_id, _ in client.sent):
                    raise Violation("a commit was acknowledged that is not in the journal")
                client.request = None
                client.sent = []
                client.seq = max(client.seq, m["seq"])
                self.ledger.floor = max(self.ledger.floor, m["seq"])
            return
        if kind == "watched" and client.epoch:
            if client.watch is not None and m["no"] == client.watch[0]:
                if m["seq"] < client.watch[1]:
                    raise Violation("a watch missed a commit that was answered before it began")
                client.watch = None
            return
        if kind not in ("later", "granted"):
            super().client_message(client, m)

    def heard(self, client: ModelLeaseHolder, m: dict[str, Any]) -> None:
        """Record the lease state in a reply, and the time of its request."""
        epoch, holder, recalled = m["state"]
        if not client.epoch:
            if m["k"] == "watched" or True in m.get("verdicts", ()):
                client.heard = max(client.heard, m["asked"])
            unasked = holder == client.sid and client.asking <= self.time
            if unasked and recalled and not client.stray:
                client.stray, client.question = epoch, 0  # it returns this lease unused
        elif (epoch, holder) == (client.epoch, client.sid):
            client.heard = max(client.heard, m["asked"])
            client.recalled = client.recalled or recalled
        elif epoch > client.epoch and client.sid not in self.dead and not client.recalled:
            raise Violation("a holder lost the delegation without losing its session")

    def returned(self, client: ModelLeaseHolder, m: dict[str, Any]) -> None:
        """Handle the reply to the return of a lease, which may have ended already.

        A client repeats the return of an epoch until that very return is answered, and requests no
        lease before then. A late or duplicated reply for an earlier epoch must not count: the
        return still in flight would take away the client's next lease.
        """
        if self.epoch <= m["epoch"]:
            raise Violation("a return was answered that is in no entry")
        if m["epoch"] == client.epoch:
            if client.pending or client.request:
                raise Violation("a live session lost what it had acknowledged")
            client.epoch, client.recalled, client.state = 0, False, ModelState()
            client.seq = max(client.seq, m["seq"])
        elif m["epoch"] == client.stray:
            client.stray = 0

    def fenced(self, client: ModelLeaseHolder) -> None:
        """Handle the end of a session, which loses its unsent operations."""
        if client.sid not in self.dead:
            raise Violation("a live session was ended")
        self.lose_pending(client)
        client.restart()

    def lose_pending(self, client: ModelLeaseHolder) -> None:
        """Mark the unsent operations as lost, so that they must never reach the journal."""
        self.counts["lost"] += bool(client.pending)
        self.ledger.failed.update(op_id for op_id, _ in client.pending)


def play(
    seed: int, *, mutant: str | None = None, steps: int = STEPS
) -> tuple[LeaseWorld, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = LeaseWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
