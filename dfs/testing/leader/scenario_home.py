"""The leader's state machine under random schedules, with three replicas and four clients.

The real `LeaderCore` meets failovers at any moment, a deposed leader that has not noticed yet, and
batches in flight that may or may not survive.  Messages are lost, late, duplicated and reordered,
and clients pause, crash and retry.  The journal is a model (a list, a promised ballot and one
accepted entry), so thousands of steps take milliseconds.

Each chosen entry is replayed on a sequential file system.  This detects histories that are not
serializable, replies out of real-time order, operations applied twice, effects of rejected
operations, stale replies and watches, and sessions that were closed without a reason.

A message is a dict whose kind is under "k". `sid` is the ID of a session, and `no` identifies one
of its requests. The address of client n is `~n`, which is negative.

Time is counted in steps. A replica really leads while its ballot equals `promised`. Its proposal is
first *accepted*, and becomes part of the journal when it is *chosen*. A *watch* asks the leader for
the number of the newest entry. The *floor* is the newest entry that was acknowledged to any client,
so a request that begins later must see it. A *mutant* is a deliberate bug that the checks must
find.

The requests "open", "watch" and "commit" get the replies "opened", "watched" and "done". "busy"
means that the outcome is unknown, and "fenced" that the session has ended.
"""

from random import Random
from typing import Any

from dfs.base.ids import NO_SESSION, SessionId
from dfs.errors import DfsError, Fenced, InvalidArgument
from dfs.metadata.leader.commit.batches import Answer
from dfs.metadata.leader.commit.requests import Checkpoint, Close, Commit, Open, Request
from dfs.metadata.leader.core import LeaderCore
from dfs.testing.leader.journal_model import (
    JournalModel,
    Op,
    Violation,
    invent,
    judged,
    run_op,
    whole,
)
from dfs.testing.leader.leader_mutants import CORES
from dfs.volume import entries
from dfs.volume.conflict_window import ConflictWindow

NAME = "home"
STEPS = 2500
_ID, _OP, _FLOOR, _RESULT = range(4)  # the fields of `ModelClient.ops`
MUTANTS = {
    "empty_window": "a new leader starts with an empty conflict window",
    "local_floor": "the window forgets by size, which is not a function of the journal",
    "floor_ignored": "reads from below the last checkpoint are judged by a window without them",
    "early_conflict": "a clash with a batch that may be lost is answered Conflict",
    "no_intra_batch": "requests of one batch are not checked against each other",
    "no_intra_request": "transactions of one request are not checked against each other",
    "volatile_dedup": "outcomes of sessions are forgotten at a leader change",
    "bare_checkpoint": "a checkpoint does not carry the outcomes of sessions",
    "dedup_at_arrival": "a resend is recognised when it arrives, not when the batch is formed",
    "no_group_reads": "a transaction does not name the groups it listed",
    "nonce_ignored": "a resent open opens a second session",
    "read_unconfirmed": "a read is validated by a leader that may have lost the ballot",
    "fenced_unconfirmed": "a leader that may have lost the ballot ends sessions it does not know",
    "watch_unconfirmed": "a watch is answered by a leader that may have lost the ballot",
    "wall_stamps": "entries carry the wall clock of their proposer as it is",
    "busy_final": "a client takes an unknown outcome for a refusal",
    "rerun_unknown": "a client gives up waiting and runs the operation again",
    "put_inode": "a client writes whole inodes instead of patches",
    "error_unvalidated": "a client answers errors from its view",
}


# ----------------------------------------------------------------------------------- the world


class ModelReplica:
    """One replica: its core while it believes that it leads, and its pending confirmations."""

    def __init__(self) -> None:
        self.ballot = -1  # -1 unless it believes that it leads
        self.core: LeaderCore | None = None
        self.proposing: bytes | None = None
        self.confirms: list[list[Any]] = []  # [confirmed by a majority, deferred action]


class ModelClient:
    """One client: its session, its request in flight and its queued operations."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.stopped = 0  # the time until which the process is suspended
        self.guess = 0  # the replica that it takes for the leader
        self.opens = 0
        self.restart()

    def restart(self) -> None:
        """Crash and start again, under a new nonce."""
        self.opens += 1
        self.nonce = b"%d/%d" % (self.number, self.opens)
        self.sid = NO_SESSION  # until its session is open
        self.no = 0
        self.seq = 0  # the last entry in its view
        self.pause = 0  # the time until which it sends no commit
        self.request: dict[str, Any] | None = None
        self.ops: list[list[Any]] = []  # [id, op, floor at its invocation, result last computed]
        self.watch: tuple[int, int] | None = None  # (token, floor when it was sent)


class LeaderWorld:
    """One schedule."""

    client_type: type[ModelClient] = ModelClient
    take_overs = 0.001  # probability of a failover per step

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        self.random = Random(seed)
        self.mutant = mutant
        genesis = entries.encode(entries.GENESIS, 1, {"salt": b"s" * 16}, 1, (0, 1, 2))
        self.ledger = JournalModel(genesis, blind=mutant == "put_inode")
        self.promised = -1
        self.ballots = 0
        self.accepted: tuple[int, bytes] | None = None  # (ballot, entry)
        self.replicas = [ModelReplica() for _ in range(3)]
        self.clients = [self.client_type(i) for i in range(4)]
        self.mail: list[tuple[int, dict[str, Any]]] = []  # (replica or ~client, message)
        self.time = self.ids = self.sids = 0
        self.dead: set[SessionId] = set()  # sessions that the leader may close
        self.inos = 1
        self.takeover(self.replicas[0])

    # ---------------------------------------------------------------------------- the journal

    def takeover(self, replica: ModelReplica) -> None:
        """Make a replica the leader; an entry that was only accepted may or may not survive."""
        self.ballots += 1
        self.promised = self.ballots
        self.lose(replica)
        replica.ballot = self.ballots
        if self.accepted is not None:
            _, payload = self.accepted
            self.accepted = None
            if self.random.random() < 0.5:
                self.choose(payload)
        replica.core = self.rebuild()

    def choose(self, payload: bytes) -> None:
        self.ledger.choose(payload)

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def rebuild(self) -> LeaderCore:
        """Build a core from the journal, starting at one of the last two checkpoints."""
        _, start = self.random.choice(self.ledger.checkpoints)
        core = self.core_class()(start)
        for seq in range(start + 1, len(self.ledger.log) + 1):
            core.apply_entry(seq, self.ledger.log[seq - 1])
        if not core.complete:
            raise Violation("a core without control state")
        if self.mutant == "empty_window":
            core._window = ConflictWindow(0)
        elif self.mutant == "local_floor":
            core._window.limit = self.random.randint(4, 16)
        elif self.mutant == "volatile_dedup":
            for session in core.sessions.values():
                session.no = 0
        return core

    def lose(self, replica: ModelReplica) -> None:
        """Depose a replica; the outcome of its pending requests is unknown."""
        if replica.core is not None:
            for request in replica.core.abandon():
                self.reply(request, {"k": "busy"})
        replica.core = replica.proposing = None
        replica.ballot = -1
        replica.confirms = []

    def accept(self) -> None:
        """Choose the accepted entry and notify its proposer."""
        if self.accepted is None:
            return
        ballot, payload = self.accepted
        self.accepted = None
        self.choose(payload)
        for replica in self.replicas:
            if replica.ballot == ballot and replica.core is not None:
                replica.proposing = None
                self.absorb(replica, replica.core, payload)

    def absorb(self, replica: ModelReplica, core: LeaderCore, payload: bytes) -> None:
        """Apply a chosen entry at its proposer, and send the answers."""
        for request, answer in core.apply_entry(len(self.ledger.log), payload):
            self.answer(replica, request, answer)

    # ----------------------------------------------------------------------------- a replica

    def send(self, to: int, message: dict[str, Any]) -> None:
        """Post a message to a replica, or to client `~to`."""
        self.mail.append((to, message))

    def reply(self, request: Request, message: dict[str, Any]) -> None:
        if request.token is not None:
            asked = request.token
            about = {key: asked[key] for key in ("sid", "no", "asked")}
            self.send(~asked["client"], {**message, **about})

    def answer(self, replica: ModelReplica, request: Request, answer: Answer) -> None:
        if isinstance(answer, Fenced):
            self.reply(request, {"k": "fenced"})
        elif isinstance(answer, InvalidArgument):
            return  # the request was already answered
        elif isinstance(answer, DfsError):
            self.reply(request, {"k": "busy"})
        elif isinstance(request, Commit):
            assert isinstance(answer, tuple)
            assert len(answer) == 2
            seq, verdicts = answer
            self.ledger.check_final(request.sid, request.no, verdicts)
            self.reply(request, {"k": "done", "seq": seq, "verdicts": verdicts})
        elif isinstance(request, Open) and replica.core is not None:
            self.reply(request, {"k": "opened", "new": answer, "seq": replica.core.seq})

    def replica_message(self, replica: ModelReplica, m: dict[str, Any]) -> None:
        """Deliver a message to a replica, which may step down or take over."""
        if replica.ballot >= 0 and replica.ballot != self.promised and self.notices(replica):
            self.lose(replica)
        core = replica.core
        if core is None:
            if self.random.random() < 0.08:
                self.takeover(replica)
            return
        self.serve(replica, core, m)

    def notices(self, _replica: ModelReplica) -> bool:
        """Whether a deposed leader notices that now."""
        return self.random.random() < 0.3

    def serve(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        """Handle a message at a replica that believes that it leads."""
        if m["k"] == "open":
            self.sids += 1
            opening = Open(SessionId(self.sids), "rw", m["no"], "")
            opening.token = m
            core.submit(opening)
        elif m["k"] == "watch":
            self.confirm(replica, ("watch", m), skip=self.mutant == "watch_unconfirmed")
        else:
            request = Commit(m["sid"], m["no"], m["base"], m["txns"], epoch=m["epoch"])
            request.token = m
            if self.mutant == "dedup_at_arrival":
                session = core.sessions.get(request.sid)
                known = session and LeaderCore._known_result(core, session, request)
                if known:
                    self.answer(replica, request, known)
                    return
            if request.writing:
                core.submit(request)
            else:
                self.confirm(replica, ("settle", request), skip=self.mutant == "read_unconfirmed")

    def confirm(self, replica: ModelReplica, what: tuple[str, Any], *, skip: bool = False) -> None:
        """Defer an action until a majority confirms the ballot; a mutant does not wait."""
        if skip:
            self.confirmed(replica, *what)
        else:
            replica.confirms.append([False, what])

    def confirmed(self, replica: ModelReplica, kind: str, what: Any) -> None:
        """Run an action that waited for the confirmation."""
        core = replica.core
        if core is None:
            raise Violation("confirmed without a core")
        if kind == "watch":
            self.watched(replica, core, what)
            return
        answer = core.answer_confirmed(what)
        if answer is not None:
            self.answer(replica, what, answer)

    def watched(self, replica: ModelReplica, core: LeaderCore, m: dict[str, Any]) -> None:
        self.send(~m["client"], {**m, "k": "watched", "seq": core.seq})

    def turn(self, replica: ModelReplica) -> None:
        """Let a replica do one piece of its own work."""
        core = replica.core
        random = self.random
        if core is None:
            return
        if replica.confirms and random.random() < 0.6:
            item = random.choice(replica.confirms)
            is_confirmed, action = item
            if is_confirmed:
                replica.confirms.remove(item)
                self.confirmed(replica, *action)
            elif replica.ballot == self.promised:
                item[0] = True
            else:
                self.lose(replica)
            return
        draw = random.random()
        if draw < 0.02 and core.seq > core.covered:
            root = b"r%d" % core.seq
            core.submit(Checkpoint(random.randint(core.covered + 1, core.seq), root, 0))
        elif draw < 0.03 and self.dead:
            core.submit(Close((random.choice(sorted(self.dead)),)))
        if replica.proposing is None and not core.idle:
            formed = core.form_batch(self.time + random.randint(-20, 20))
            for request, answer in formed.answers:
                self.answer(replica, request, answer)
            for request in formed.confirm:
                fast = self.mutant == "fenced_unconfirmed" and isinstance(request, Commit)
                self.confirm(replica, ("settle", request), skip=fast)
            if formed.payload is not None:
                replica.proposing = formed.payload
                if replica.ballot == self.promised:
                    self.accepted = (replica.ballot, formed.payload)

    # ------------------------------------------------------------------------------ a client

    def client_turn(self, client: ModelClient) -> None:
        """Let a client act: invoke, send or resend, watch, pause or crash."""
        random = self.random
        if client.stopped > self.time:
            return
        if random.random() < 0.004:
            client.stopped = self.time + random.randint(10, 500)
            return
        if random.random() < 0.002:
            if client.sid:
                self.dead.add(client.sid)
            client.restart()
            return
        if random.random() < 0.2:
            client.guess = random.randrange(3)
        if not client.sid:
            if random.random() < 0.4:
                self.ask(client, "open", no=client.nonce)
            return
        if random.random() < 0.1:
            self.ids += 1
            client.watch = (self.ids, self.ledger.floor)
            self.ask(client, "watch", no=self.ids)
        if client.pause > self.time:
            return
        if client.request is None:
            while len(client.ops) < random.choice((1, 1, 2, 3)):
                self.ids += 1
                client.ops.append([self.ids, self.invent(client), self.ledger.floor, None])
            self.issue(client)
        elif random.random() < 0.4:
            if self.mutant == "rerun_unknown" and random.random() < 0.1:
                client.seq = len(self.ledger.log)
                self.issue(client)
            if client.request is not None:
                self.ask(client, "commit", **client.request)

    def ask(self, client: ModelClient, kind: str, **message: Any) -> None:
        """Send a request to the replica that the client considers the leader."""
        about = {"client": client.number, "sid": client.sid, "asked": self.clock(client)}
        self.send(client.guess, {"k": kind, **about, **message})

    def clock(self, client: ModelClient) -> float:
        return self.time

    def invent(self, client: ModelClient) -> Op:
        self.inos += 1
        states = self.ledger.states
        return invent(self.random, states[min(client.seq, len(states) - 1)], self.inos)

    def issue(self, client: ModelClient) -> None:
        """Run the operations on the client's view and make one request of them."""
        state = self.ledger.states[client.seq]
        txns = []
        ops = []
        for op in list(client.ops):
            result, keys, groups, effects = run_op(state, op[_OP])
            op[_RESULT] = result
            if self.mutant == "put_inode":
                effects = [whole(state, effect) for effect in effects]
            if self.mutant == "no_group_reads":
                groups = []
            if self.mutant == "error_unvalidated" and not effects:
                client.ops.remove(op)
                self.ledger.finish(op, result)
                continue
            txns.append((tuple(keys), tuple(groups), tuple(effects)))
            ops.append((op[_ID], op[_OP]))
        client.request = None
        if not txns:
            return
        client.no += 1
        self.ledger.submit(client.sid, client.no, ops, txns)
        base = client.seq
        epoch = 0  # The commit is under no write lease.
        client.request = {"no": client.no, "base": base, "txns": tuple(txns), "epoch": epoch}

    def client_message(self, client: ModelClient, m: dict[str, Any]) -> None:
        if client.stopped > self.time:
            return
        if m["k"] == "opened":
            if m["no"] == client.nonce and not client.sid:
                if self.ledger.nonces.get(client.nonce) != m["new"]:
                    raise Violation("opened without a session in the journal")
                client.sid = m["new"]
                client.seq = m["seq"]
            return
        if m["sid"] != client.sid:
            return
        if m["k"] == "watched":
            if client.watch is None:
                return
            token, floor = client.watch
            if m["no"] == token:
                if m["seq"] < floor:
                    raise Violation("a watch missed a commit that was answered before it began")
                client.watch = None
                client.seq = max(client.seq, m["seq"])
            return
        request = client.request
        if request is None or m["no"] != request["no"]:
            return
        if m["k"] == "fenced":
            if client.sid not in self.dead:
                raise Violation("a live session was ended")
            client.restart()
        elif m["k"] == "busy":
            client.pause = self.time + 3
            if self.mutant == "busy_final":
                client.request = None
        elif m["k"] == "done":
            client.request = None
            client.seq = max(client.seq, m["seq"])
            op_ids = [op_id for op_id, _ in self.ledger.requests[client.sid, m["no"]]]
            verdicts = dict(zip(op_ids, m["verdicts"], strict=True))
            for op in [op for op in client.ops if verdicts.get(op[_ID])]:
                client.ops.remove(op)
                self.ledger.finish(op, op[_RESULT])

    # ------------------------------------------------------------------------------ schedule

    def step(self) -> None:
        self.time += 1
        random = self.random
        draw = random.random()
        if draw < 0.25:
            self.client_turn(random.choice(self.clients))
        elif draw < 0.40:
            self.turn(random.choice(self.replicas))
        elif draw < 0.50:
            self.accept()
        elif draw < 0.5 + self.take_overs:
            self.takeover(random.choice(self.replicas))
        elif self.mail:
            i = random.randrange(len(self.mail)) if random.random() < 0.3 else 0
            to, m = self.mail[i]
            fate = random.random()
            if fate > 0.08:
                del self.mail[i]  # else it is delivered and comes again
            if fate < 0.95:  # else it is lost
                if to >= 0:
                    self.replica_message(self.replicas[to], m)
                else:
                    self.client_message(self.clients[~to], m)
            if len(self.mail) > 60:
                del self.mail[:20]

    def check_end(self) -> None:
        """Check that each surviving core equals one that is rebuilt from the journal."""
        for replica in self.replicas:
            core = replica.core
            if core is None or core.seq != len(self.ledger.log):
                continue
            other = self.rebuild()
            if core.control_state(0) != other.control_state(0) or core.covered != other.covered:
                raise Violation("control state is no function of the journal")


def play(
    seed: int, *, mutant: str | None = None, steps: int = STEPS
) -> tuple[LeaderWorld, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = LeaderWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    _, violations = play(seed, mutant=mutant)
    return violations
