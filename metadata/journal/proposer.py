"""The Paxos proposer of a journal replica, which wins a ballot and gets entries chosen. No I/O.

Its `role` is IDLE, PREPARING (it collects promises) or LEADING (a majority has promised, and it
proposes one entry at a time). It calls the local acceptor directly. `PaxosReplica` reports the
actions of other proposers through `outbid` and `learned`.

A ticket identifies a call that waits for its outcome. `messages.py` lists messages and effects.
Each `rule_*` method decides one protocol rule, so that a mutant can override it.

A ballot is (round, node). `is_leader` says whether callers may propose, and differs from the role
LEADING in two cases. A new proposer is LEADING but not yet the leader while it proposes an entry
that the promises have reported. A leader is PREPARING again after it has changed the members.
"""

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from dfs.errors import DfsError, InvalidArgument, NoQuorum, NotHome
from dfs.metadata.journal.acceptor import Acceptor
from dfs.metadata.journal.confirmer import LeadershipConfirmer
from dfs.metadata.journal.learner import Learner
from dfs.metadata.journal.messages import (
    ACCEPT,
    OUTCOME,
    PREPARE,
    REPLY,
    SEND,
    Message,
    PaxosStep,
    Ticket,
)
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import NO_BALLOT, Ballot, chain, config_of
from dfs.metadata.journal.replica_state import ReplicaState
from dfs.metadata.journal.retries import RESEND, RoundTime
from dfs.metadata.journal.thrifty import ThriftySelector
from dfs.volume.entries import CONFIG

IDLE, PREPARING, LEADING = range(3)

HEDGE = 0.02  # seconds until all members are asked; see `ThriftySelector`
BACKOFF = 0.05  # seconds before preparing again after a higher ballot was met; doubles, with jitter
BACKOFF_MAX = 1.0

# Fields of `Proposer.current`, the entry in flight.
_SEQ: Final = 0
_PAYLOAD: Final = 1
_TICKET: Final = 3


class Proposer:
    """The ballot of this replica, its proposals, and the callers that wait for them.

    `jitter()` returns a random float in [0, 1).
    """

    confirmer_class: type[LeadershipConfirmer] = LeadershipConfirmer

    def __init__(
        self,
        state: ReplicaState,
        step: PaxosStep,
        learner: Learner,
        acceptor: Acceptor,
        quorum: JournalQuorum,
        *,
        jitter: Callable[[], float],
    ) -> None:
        """Start idle. A ballot from before a restart is never reused."""
        self.state = state
        self.step = step
        self.learner = learner
        self.acceptor = acceptor
        self.quorum = quorum
        self.confirmer = self.confirmer_class(
            state, step, quorum, confirmed=lambda ticket: self._outcome(ticket, None)
        )
        self.thrifty = ThriftySelector(state.me, step, learner, quorum)
        self.jitter = jitter
        self.role = IDLE
        self.is_leader = False
        self.ballot: Ballot = NO_BALLOT
        self.refused: Ballot = NO_BALLOT  # the highest ballot for which an acceptor refused ours
        # member -> (its last chosen seq, the ballot and payload that it has accepted on top)
        self.promises: dict[int, tuple[int, tuple[Ballot, bytes] | None]] = {}
        # (seq, payload, hash, ticket) of the entry in flight; the ticket is None if no caller waits
        self.current: tuple[int, bytes, bytes, Ticket | None] | None = None
        self.message: Message  # the ACCEPT of the current entry, once there is one
        self.acks: list[int] = []  # members that accepted it, in the order of their replies
        self.queue: deque[tuple[Ticket, bytes]] = deque()
        self.acquiring: list[Ticket] = []  # the callers that wait for leadership
        self.deadlines: dict[Ticket, float] = {}
        self.send_at = 0.0  # when to send the open request again, or to prepare again
        self.send_pause = RESEND
        self.round_time = RoundTime()  # of entries
        self.backoff = BACKOFF

    @property
    def highest(self) -> Ballot:
        """The highest ballot heard of."""
        return max(self.state.promised, self.refused)

    # ----------------------------------------------------------------------------------- rules

    def rule_higher_ballot(self) -> None:
        """A proposer steps down when its replica promises a higher ballot."""
        self._step_down("a higher ballot was promised")

    def rule_learned(self) -> None:
        """A proposer steps down when it learns a chosen entry from another replica."""
        self._step_down("an entry of another proposer was chosen")

    def rule_promised_elsewhere(self) -> bool:
        """A preparing proposer whose members changed has to prepare again at the new ones."""
        return self.quorum.rule_deciders() != self.quorum.asked

    def rule_members_changed(self) -> None:
        """A proposer that chose a config drops its promises and prepares at the new members."""
        self.learner.inform(self.state.members)
        self._start()

    def rule_moved(self) -> None:
        """A replica that has left the members announces its last entry before it steps down."""
        self.learner.uninformed = set(self.state.members)
        self.learner.inform(self.state.members)

    def rule_disturbed(self) -> bool:
        """While a leader prepares at new members, a foreign entry invalidates its queue."""
        return self.is_leader

    def rule_recover(self, found: list[tuple[Ballot, bytes]]) -> bytes | None:
        """The entry accepted at the highest ballot may be chosen: it must be proposed again."""
        if not found:
            return None
        _, payload = max(found)
        return payload

    # -------------------------------------------------------------- operations; see `PaxosReplica`

    def acquire(self, ticket: Ticket, deadline: float) -> None:
        """Become the leader."""
        if self.is_leader and self.role == LEADING:
            self._outcome(ticket, None)
        else:
            self.acquiring.append(ticket)
            self.deadlines[ticket] = deadline
            if self.role == IDLE and (len(self.acquiring) == 1 or self.step.now >= self.send_at):
                self._start()

    def propose(self, ticket: Ticket, deadline: float, payload: bytes) -> None:
        """Append an entry; proposals wait in line."""
        if not self.is_leader:
            self._outcome(ticket, self._not_leader("it is not the leader of the journal"))
        else:
            self.queue.append((ticket, payload))
            self.deadlines[ticket] = deadline
            if self.role == LEADING and not self.current:
                self._next()

    def confirm(self, ticket: Ticket, deadline: float) -> None:
        """Prove that this replica still leads."""
        if not self.is_leader:
            self._outcome(ticket, self._not_leader("it is not the leader of the journal"))
        else:
            self.deadlines[ticket] = deadline
            self.confirmer.wait(ticket)
            if self.role == LEADING:
                self.confirmer.start(self.ballot)

    def abandon(self, ticket: Ticket) -> None:
        """Remove a caller that has stopped waiting."""
        self.deadlines.pop(ticket, None)
        if ticket in self.acquiring:
            self.acquiring.remove(ticket)
        self.confirmer.abandon(ticket)
        self.queue = deque((other, payload) for other, payload in self.queue if other != ticket)
        if self.current and self.current[_TICKET] == ticket:
            seq, payload, entry_hash, _ = self.current
            self.current = (seq, payload, entry_hash, None)

    # ----------------------------------------------------------------------------- other proposers

    def outbid(self, ballot: Ballot) -> None:
        """This replica is about to promise a ballot higher than all before."""
        if self.role != IDLE and ballot > self.ballot:
            self.rule_higher_ballot()

    def on_nack(self, sender: int, ballot: Ballot, promised: Ballot) -> None:
        """An acceptor refused a ballot, because it has promised a higher one."""
        self.refused = max(self.refused, promised)
        if self.role != IDLE and ballot == self.ballot and promised > ballot:
            _, rival = promised
            self._step_down(f"node {rival} prepared a higher ballot")

    def learned(self) -> None:
        """This replica learned from another one what is chosen."""
        state = self.state
        current = self.current
        if current and state.chosen >= current[_SEQ]:
            # Another proposer may have completed our entry. Its caller has then succeeded.
            seq, payload, entry_hash, ticket = current
            chosen_hash = None  # stays unknown if the entry is trimmed
            if state.chosen == seq:
                chosen_hash = state.head
            elif seq >= state.base.seq:
                chosen_hash, _ = state.read(seq + 1)
            if chosen_hash == entry_hash and ticket is not None:
                self._outcome(ticket, seq)
                self.current = (seq, payload, entry_hash, None)
        if self.role == LEADING:
            self.rule_learned()
        elif self.role == PREPARING:
            if self.rule_disturbed():
                self.rule_learned()
            else:
                self._try_to_lead()

    def caught_up(self, to: int) -> None:
        """Replica `to` has got what it lacked: it can accept the entry in flight."""
        if self.current and self.role == LEADING:
            self.step.out.append((SEND, to, self.message))

    # --------------------------------------------------------------------------- getting a ballot

    def _start(self) -> None:
        """Prepare a ballot of our own at the members."""
        me = self.state.me
        members = self.quorum.rule_deciders()
        self.promises = {}
        self.current = None
        self.confirmer.interrupt()
        self.quorum.asked = members
        if me not in members:
            self.rule_moved()
            self._step_down("it is not a member")
            for ticket in self.acquiring:
                self._outcome(ticket, self._not_leader("it is not a member"))
            self.acquiring.clear()
            return
        self.role = PREPARING
        highest_round, _ = self.highest
        self.ballot = (highest_round + 1, me)
        self.send_pause = RESEND
        self.send_at = self.step.now + RESEND
        self.acceptor.on_prepare(me, self.ballot, self.state.chosen)
        message: Message = (PREPARE, self.ballot, self.state.chosen)
        # Unlike SEND, REPLY holds the message back until this replica's own promise is durable.
        self.step.out.extend((REPLY, m, message) for m in members if m != me)

    def on_promise(
        self, sender: int, ballot: Ballot, chosen: int, pending: tuple[Ballot, bytes] | None
    ) -> None:
        """An acceptor promised a ballot; it knows `chosen`, and accepted `pending` on top."""
        if self.role == PREPARING and ballot == self.ballot:
            self.promises[sender] = (chosen, pending)
            if chosen > self.state.chosen:
                self.learner.request_entries(sender, chosen)  # its FILL may be lost, or too small
            self._try_to_lead()

    def _try_to_lead(self) -> None:
        if self.rule_promised_elsewhere():
            self._start()
            return
        # A promise counts once everything its acceptor knew to be chosen is known here.
        chosen = self.state.chosen
        ready = {
            member: (known, pending)
            for member, (known, pending) in self.promises.items()
            if known <= chosen
        }
        if not self.quorum.rule_majority(ready, self.quorum.asked):
            return
        found = [
            pending for known, pending in ready.values() if known == chosen and pending is not None
        ]
        payload = self.rule_recover(found)
        if payload is not None and self.rule_disturbed():
            self._resign("another proposer's entry came first")
        self.role = LEADING
        self.backoff = BACKOFF
        if payload is None:
            self._lead()
        else:
            self._accept(payload, None)

    def _lead(self) -> None:
        self.is_leader = True
        self.thrifty.probe()
        for ticket in self.acquiring:
            self._outcome(ticket, None)
        self.acquiring.clear()
        self.learner.schedule_announce(self.quorum.asked)
        self.confirmer.start(self.ballot)
        self._next()

    def _step_down(self, reason: str) -> None:
        """Stop proposing. Proposals fail, and callers of `acquire` try again after a backoff."""
        self.role = IDLE
        if self.current is not None and self.current[_TICKET] is not None:
            self._outcome(self.current[_TICKET], self._not_leader(reason))
        self.current = None
        self._resign(reason)
        self.send_at = self.step.now + self.backoff * (0.5 + self.jitter())
        self.backoff = min(self.backoff * 2, BACKOFF_MAX)

    def _resign(self, reason: str) -> None:
        """Fail all queued proposals and confirmations, because leadership is lost."""
        self.is_leader = False
        for ticket, _ in self.queue:
            self._outcome(ticket, self._not_leader(reason))
        self.queue.clear()
        for ticket in self.confirmer.dismiss():
            self._outcome(ticket, self._not_leader(reason))

    # ----------------------------------------------------------------------- getting entries chosen

    def _next(self) -> None:
        while self.queue and not self.current:
            ticket, payload = self.queue.popleft()
            config = config_of(payload)
            if config is not None:
                kind, version, _ = config
                if kind != CONFIG or not self.quorum.rule_config_is_next(version):
                    _, known, _ = self.state.configs[-1]
                    error = InvalidArgument(f"config {version} does not follow config {known}")
                    self._outcome(ticket, error)
                    continue
            self._accept(payload, ticket)

    def _accept(self, payload: bytes, ticket: Ticket | None) -> None:
        state = self.state
        out = self.step.out
        me = state.me
        head = state.head
        seq = state.chosen + 1
        entry_hash = chain(head, seq, payload)
        self.current = (seq, payload, entry_hash, ticket)
        self.acks = []
        self.message = (ACCEPT, self.ballot, seq, head, payload)
        for member in self.thrifty.choose(payload, owned=self.is_leader):
            out.append((SEND, member, self.message))
        asks_only_some = bool(self.thrifty.left_out)
        pause = self.round_time.begin(self.step.now, HEDGE if asks_only_some else RESEND)
        self.send_pause = max(pause, RESEND / 2)
        self.send_at = self.step.now + pause
        self.acceptor.on_accept(me, self.ballot, seq, head, payload, here=entry_hash)

    def on_ack(self, sender: int, ballot: Ballot, seq: int) -> None:
        """An acceptor accepted an entry, durably; a majority of them chooses it."""
        current = self.current
        if self.role != LEADING or current is None or ballot != self.ballot or seq != current[_SEQ]:
            return
        if sender not in self.acks:
            self.acks.append(sender)
        if not self.quorum.rule_majority(self.acks, self.quorum.rule_voters(current[_PAYLOAD])):
            return
        _, payload, entry_hash, ticket = current
        self.current = None
        self.round_time.end(self.step.now)
        self.state.choose(payload, entry_hash)
        if ticket is not None:
            self._outcome(ticket, seq)
        self.learner.schedule_announce(self.quorum.asked)
        pause = 0.0
        if self.round_time.slow:  # notify busy members of more entries at a time
            pause = self.round_time.pause(RESEND)
            self.learner.announce_at = self.step.now + pause
        self.thrifty.chosen(len(payload), self.acks, pause)
        if self.quorum.rule_deciders() != self.quorum.asked:
            self.rule_members_changed()
        elif not self.is_leader or self.acquiring:
            self._lead()
        else:
            self._next()

    # ------------------------------------------------------------------------------------ time

    def times(self) -> list[float]:
        """When `tick` has something to do."""
        times = list(self.deadlines.values())
        if self.role == PREPARING or self.current or (self.role == IDLE and self.acquiring):
            times.append(self.send_at)
        if self.confirmer.waiting:
            times.append(self.confirmer.send_at)
        if self.role == LEADING:
            if self.learner.uninformed:
                times.append(self.learner.announce_at)
            if self.thrifty.unfed:
                times.append(self.thrifty.feed_at)
        return times

    def tick(self) -> None:
        """Send again what was not answered, and end what waited too long."""
        now = self.step.now
        late = [ticket for ticket, deadline in self.deadlines.items() if now >= deadline]
        for ticket in late:
            error = self._no_quorum(ticket)
            self.abandon(ticket)
            self._outcome(ticket, error)
        if late and not self.acquiring and not self.is_leader:
            # No caller waits for leadership any more.
            self.role = IDLE
            self.current = None
        if now >= self.send_at:
            self._resend()
        self.confirmer.tick()
        if self.role == LEADING:
            self.learner.announce(idle=self.current is None)
            self.thrifty.tick()

    def _resend(self) -> None:
        now = self.step.now
        out = self.step.out
        self.send_pause = self.round_time.after(self.send_pause)
        if self.role == PREPARING:
            self.send_at = now + self.send_pause
            message: Message = (PREPARE, self.ballot, self.state.chosen)
            missing = [m for m in self.quorum.asked if m not in self.promises]
            out.extend((REPLY, m, message) for m in missing)
        elif self.role == LEADING and self.current:
            self.send_at = now + self.send_pause
            voters = self.quorum.rule_voters(self.current[_PAYLOAD])
            missing = [m for m in voters if m not in self.acks]
            self.thrifty.ask_all()
            out.extend((SEND, m, self.message) for m in missing if m != self.state.me)
        elif self.role == IDLE and self.acquiring:
            self._start()

    # --------------------------------------------------------------------------------- outcomes

    def _outcome(self, ticket: Ticket, result: int | DfsError | None) -> None:
        """End a call with an error, the seq of its entry, or None for any other success."""
        self.deadlines.pop(ticket, None)
        self.step.out.append((OUTCOME, ticket, result))

    def _not_leader(self, reason: str) -> NotHome:
        me = self.state.me
        members = self.state.members
        text = f"node {me} cannot write the journal: {reason}; members are {members}"
        return NotHome(text, *members)

    def _no_quorum(self, ticket: Ticket) -> NoQuorum:
        answered: Collection[int] = ()
        if ticket in self.confirmer.waiting:
            what = f"confirm ballot {self.ballot}"
            answered = self.confirmer.answered
        elif self.role == PREPARING:
            what = f"promise ballot {self.ballot}"
            answered = self.promises
        elif self.current:
            what = f"accept entry {self.current[_SEQ]}"
            answered = self.acks
        else:
            what = "answer"
        asked = self.quorum.asked or self.state.members
        yes = sorted(m for m in asked if m in answered)
        no = sorted(m for m in asked if m not in answered)
        return NoQuorum(f"no majority to {what} in time: nodes {yes} did, nodes {no} did not")
