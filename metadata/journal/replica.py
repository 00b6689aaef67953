"""One replica of one journal: Multi-Paxos with one entry in flight and a hash chain. No I/O.

README.md has the protocol and its failure cases. In short, a majority of the last config below seq
s decides s, and an acceptor takes s only on top of s - 1. A ballot is `(round, node)`. The leader
keeps its ballot, and needs one round trip per entry, until it promises a higher ballot or learns
from another replica what was chosen at its seq.

`PaxosReplica` connects the roles. They share one `ReplicaState`, and calls go only to the right:

    proposer -> acceptor -> learner -> state

The `_on_*` methods here pass on what a message means for a role further left.
"""

from collections.abc import Callable, Collection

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
from dfs.metadata.journal.records import (
    NO_BALLOT,
    Ballot,
    JournalBase,
    RecoveredState,
    chain,
    config_of,
)
from dfs.metadata.journal.replica_state import TAIL_BYTES, ReplicaState
from dfs.volume.entries import CONFIG
from dfs.wire.methods.journal_rpc import BaseFields


class PaxosReplica:
    """Turns events into effects; `messages.py` lists both.

    `fetch(seq)` returns `(prev_hash, payload)` of a chosen entry that is no longer in memory.
    `jitter()` returns a random float in [0, 1). `tail_bytes` bounds the payload kept in memory.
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
        self._step = step = PaxosStep()
        self.state = replica_state = ReplicaState(
            me, state, step, fetch=fetch, tail_bytes=tail_bytes
        )
        self.learner = learner = Learner(replica_state, step)
        self.acceptor = acceptor = self.acceptor_class(replica_state, step, learner)
        self.proposer = proposer = self.proposer_class(
            replica_state, step, learner, acceptor, self.quorum_class(replica_state), jitter=jitter
        )
        # A replica that missed a take-over may get no ACCEPT for long, but it does get CONFIRM.
        self._highest_confirm: Ballot = NO_BALLOT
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
        """Whether this replica leads, as far as it knows."""
        return self.proposer.is_leader

    @property
    def leader(self) -> int | None:
        """Node of the highest ballot heard of."""
        highest = max(self.proposer.highest, self._highest_confirm)
        return highest[1] if highest[0] else None

    # ---------------------------------------------------------------------------------- events

    def handle(self, sender: int, message: Message, now: float) -> list[Effect]:
        """React to a message of a replica, itself included."""
        step = self._step
        step.now = now
        self._handlers[message[0]](sender, *message[1:])
        return step.end()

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
        if ballot > self._highest_confirm:
            self._highest_confirm = ballot
        self.acceptor.on_confirm(sender, ballot, number)
        if self.learner.on_chosen_hash(sender, seq, head):
            self.proposer.learned()

    def _on_announce(self, sender: int, seq: int, head: bytes) -> None:
        if self.learner.forked(sender, seq, head):
            return
        if self.learner.on_chosen_hash(sender, seq, head):
            self.proposer.learned()
        self.learner.answer(sender, seq)

    def _on_fill(
        self,
        sender: int,
        base: BaseFields | None,
        first: int,
        prev_hash: bytes,
        payloads: tuple[bytes, ...],
        chosen: int,
    ) -> None:
        if self.learner.on_fill(sender, base, first, prev_hash, payloads, chosen):
            self.proposer.learned()

    def _on_need(self, sender: int, have: int) -> None:
        if self.learner.on_need(sender, have):
            self.proposer.caught_up(sender)

    # ---------------------------------------------------------------------------------- operations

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
        replica_state = self.state
        if base is not None:
            replica_state.install(base)
        replica_state.choose(payload, chain(replica_state.head, replica_state.chosen + 1, payload))
        return self._step.end()

    def acquire(self, ticket: Ticket, deadline: float, now: float) -> list[Effect]:
        """Become the leader. The outcome is None, `NotHome`, or `NoQuorum` at the deadline."""
        self._step.now = now
        self.proposer.acquire(ticket, deadline)
        return self._step.end()

    def propose(self, ticket: Ticket, deadline: float, now: float, payload: bytes) -> list[Effect]:
        """Append an entry. Proposals are served in order, and the outcome is the entry's seq.

        After `NotHome` (leadership lost) or `NoQuorum` (deadline), the entry may still be chosen.
        """
        self._step.now = now
        self.proposer.propose(ticket, deadline, payload)
        return self._step.end()

    def confirm(self, ticket: Ticket, deadline: float, now: float) -> list[Effect]:
        """Prove that this replica still leads after this call. The outcome is None."""
        self._step.now = now
        self.proposer.confirm(ticket, deadline)
        return self._step.end()

    def abandon(self, ticket: Ticket) -> None:
        """Remove a caller that has stopped waiting. An entry that was sent stays in flight."""
        self.proposer.abandon(ticket)

    def hand_over(self, now: float) -> list[Effect]:
        """On a former member, announce the last entry to members that have not acknowledged it."""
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
