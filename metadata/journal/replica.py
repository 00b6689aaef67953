"""One replica of one journal: leaderless Multi-Paxos with depth 1 and a hash chain, sans-IO.

README.md holds the protocol, its rules and the failure cases.  In short: seq s is decided by a
majority of the last config below s; an acceptor takes s only on top of s - 1; a ballot is
`(round, node)`; the owner of a ballot keeps it (one round trip per entry) until it promises a
higher one or learns from elsewhere what was chosen at its seq.

`PaxosReplica` joins the roles of the protocol, each an object with a file of its own.  Calls go one way,
from left to right, and all roles read and change what is held:

    proposer -> acceptor -> learner -> held

What a message means for a role further left than the one it is for is said here, in `_on_*`.
"""

from collections.abc import Callable, Collection
from typing import Any

from dfs.errors import InvalidArgument
from dfs.metadata.journal.acceptor import Acceptor
from dfs.metadata.journal.learner import Learner
from dfs.metadata.journal.messages import (
    ACCEPT,
    ACK,
    ANNOUNCE,
    CONFIRM,
    CONFIRMED,
    FILL,
    LEARNED,
    NACK,
    NEED,
    PREPARE,
    PROMISE,
    Effect,
    Message,
    PaxosStep,
    Ticket,
)
from dfs.metadata.journal.proposer import Proposer
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import Ballot, JournalBase, RecoveredState, chain, config_of
from dfs.metadata.journal.replica_state import TAIL_BYTES, ReplicaState
from dfs.volume.entries import CONFIG


class PaxosReplica:
    """Takes events and returns effects; both are listed in `dfs.metadata.journal.messages`.

    `fetch(seq)` returns `(prev_hash, payload)` of a chosen entry that is no longer in memory;
    `jitter()` returns a random float in [0, 1).  `tail_bytes` bounds the payload kept in memory.
    """

    quorum_class: type[JournalQuorum] = JournalQuorum
    acceptor_class: type[Acceptor] = Acceptor
    proposer_class: type[Proposer] = Proposer

    def __init__(
        self,
        me: int,
        state: RecoveredState,
        *,
        fetch: Callable[[int], tuple[bytes, bytes]],
        jitter: Callable[[], float],
        tail_bytes: int = TAIL_BYTES,
    ) -> None:
        """Go on from durable state; volatile state starts empty."""
        self._step = turn = PaxosStep()
        self.state = held = ReplicaState(me, state, turn, fetch=fetch, tail_bytes=tail_bytes)
        self.learner = learner = Learner(held, turn)
        self.acceptor = acceptor = self.acceptor_class(held, turn, learner)
        self.proposer = proposer = self.proposer_class(
            held, turn, learner, acceptor, self.quorum_class(held), jitter=jitter
        )
        self._handlers: dict[int, Callable[..., None]] = {
            PREPARE: self._on_prepare,
            PROMISE: proposer.on_promise,
            NACK: proposer.on_nack,
            ACCEPT: self._on_accept,
            ACK: proposer.on_ack,
            NEED: self._on_need,
            FILL: self._on_fill,
            ANNOUNCE: self._on_announce,
            LEARNED: learner.on_learned,
            CONFIRM: self._on_confirm,
            CONFIRMED: proposer.confirmer.on_confirmed,
        }

    @property
    def is_leader(self) -> bool:
        """Whether this replica owns the journal as far as it knows."""
        return self.proposer.is_leader

    @property
    def leader(self) -> int | None:
        """Node of the highest ballot heard of."""
        highest = self.proposer.highest
        return highest[1] if highest[0] else None

    # ---------------------------------------------------------------------------------- events

    def handle(self, sender: int, message: Message, now: float) -> list[Effect]:
        """React to a message of a replica, itself included."""
        turn = self._step
        turn.now = now
        self._handlers[message[0]](sender, *message[1:])
        return turn.end()

    def due(self) -> float | None:
        """When `tick` has something to do; None: an idle replica needs no timer."""
        times = self.proposer.times()
        if self.learner.behind:
            times.append(self.learner.need_at)
        return min(times, default=None)

    def tick(self, now: float) -> list[Effect]:
        """Send again what was not answered, and end what waited too long."""
        self._step.now = now
        self.proposer.tick()
        self.learner.tick()
        return self._step.end()

    def _on_prepare(self, sender: int, ballot: Ballot, have: int) -> None:
        if ballot > self.state.promised:
            self.proposer.outbid(ballot)
        self.acceptor.on_prepare(sender, ballot, have)

    def _on_accept(
        self, sender: int, ballot: Ballot, seq: int, prev_hash: bytes, payload: bytes
    ) -> None:
        # The message also shows the acceptor that the entry below is chosen.  That is no news for
        # our proposer: it went idle, at the latest now, when another's ballot was promised.
        if ballot > self.state.promised:
            self.proposer.outbid(ballot)
        self.acceptor.on_accept(sender, ballot, seq, prev_hash, payload)

    def _on_confirm(self, sender: int, ballot: Ballot, number: int, seq: int, head: bytes) -> None:
        if self.learner.forked(sender, seq, head):
            return
        self.acceptor.on_confirm(sender, ballot, number)
        if self.learner.on_chosen_hash(sender, seq, head):
            self.proposer.learned()

    def _on_announce(self, sender: int, seq: int, head: bytes) -> None:
        if self.learner.forked(sender, seq, head):
            return
        if self.learner.on_chosen_hash(sender, seq, head):
            self.proposer.learned()
        self.learner.answer(sender, seq)

    def _on_fill(self, sender: int, *fill: Any) -> None:
        if self.learner.on_fill(sender, *fill):
            self.proposer.learned()

    def _on_need(self, sender: int, have: int) -> None:
        if self.learner.on_need(sender, have):
            self.proposer.caught_up(sender)

    # ----------------------------------------------------------------------------------- verbs

    def genesis(self, payload: bytes, now: float) -> list[Effect]:
        """Start a blank replica; the caller knows that the volume is being created."""
        self._step.now = now
        found = config_of(payload)
        if not self.state.blank or found is None or found[0] == CONFIG:
            raise InvalidArgument("genesis of a journal that exists, or not a genesis entry")
        self.state.choose(payload, chain(self.state.head, 1, payload))
        return self._step.end()

    def force_entry(
        self, payload: bytes, now: float, base: JournalBase | None = None
    ) -> list[Effect]:
        """Choose the next entry without a vote; with `base`, as the first after that snapshot.

        This breaks the protocol on purpose: it is for a forced recovery, whose other replicas never
        take part again.
        """
        self._step.now = now
        held = self.state
        if base is not None:
            held.install(base)
        held.choose(payload, chain(held.head, held.chosen + 1, payload))
        return self._step.end()

    def acquire(self, ticket: Ticket, deadline: float, now: float) -> list[Effect]:
        """Own the journal: the outcome is None, or `NotHome`, or `NoQuorum` at the deadline."""
        self._step.now = now
        self.proposer.acquire(ticket, deadline)
        return self._step.end()

    def propose(self, ticket: Ticket, deadline: float, now: float, payload: bytes) -> list[Effect]:
        """Append an entry; proposals wait in line.  The outcome is its seq.

        `NotHome`: ownership is lost; an entry that was sent may still be chosen by the next owner.
        `NoQuorum`: the deadline passed first; same doubt.
        """
        self._step.now = now
        self.proposer.propose(ticket, deadline, payload)
        return self._step.end()

    def confirm(self, ticket: Ticket, deadline: float, now: float) -> list[Effect]:
        """Prove that the journal is still owned, after this call: the outcome is None."""
        self._step.now = now
        self.proposer.confirm(ticket, deadline)
        return self._step.end()

    def abandon(self, ticket: Ticket) -> None:
        """Nobody waits for the ticket any more; an entry that was sent goes on regardless."""
        self.proposer.abandon(ticket)

    def hand_over(self, now: float) -> list[Effect]:
        """A replica that is no member any more: tell the members that have not heard of it.

        To be repeated; nothing is sent once all of them confirmed to know as much.
        """
        self._step.now = now
        self.learner.hand_over()
        return self._step.end()

    def catch_up(self, nodes: Collection[int], now: float) -> list[Effect]:
        """Ask nodes that may be members by a config which this replica has missed."""
        self._step.now = now
        self.learner.catch_up(nodes)
        return self._step.end()

    def trim(self, seq: int, now: float) -> list[Effect]:
        """Drop the entries up to `seq`, all of them chosen."""
        self._step.now = now
        self.state.trim(seq)
        return self._step.end()
