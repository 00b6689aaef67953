"""The Paxos acceptor of a journal replica. It does no I/O.

Its only state is in `ReplicaState`: the highest promised ballot, and one accepted entry on top of
the chosen prefix. It calls the learner when a message shows that a replica lacks entries. It never
calls the proposer; `PaxosReplica` notifies the proposer of higher ballots first.

Each `rule_*` method decides one protocol rule, so that a mutant can override it.
"""

from dfs.metadata.journal.learner import Learner
from dfs.metadata.journal.messages import (
    ACK,
    CONFIRMED,
    NACK,
    PERSIST,
    PROMISE,
    REPLY,
    SEND,
    PaxosStep,
)
from dfs.metadata.journal.records import ENTRY, PROMISED, AcceptedEntry, Ballot, chain
from dfs.metadata.journal.replica_state import ReplicaState


class Acceptor:
    """Votes on the requests of all proposers, including the local one."""

    def __init__(self, state: ReplicaState, step: PaxosStep, learner: Learner) -> None:
        self.state = state
        self.step = step
        self.learner = learner

    def rule_on_top(self, seq: int, prev_hash: bytes) -> bool:
        """An acceptor takes seq s only on top of the chosen s - 1."""
        return seq == self.state.chosen + 1 and prev_hash == self.state.head

    def rule_confirmed(self, ballot: Ballot) -> bool:
        """An acceptor confirms a ballot while it has promised no higher one."""
        return self.state.promised <= ballot

    def on_prepare(self, sender: int, ballot: Ballot, have: int) -> None:
        """Promise to reject lower ballots, and report the accepted entry."""
        state = self.state
        out = self.step.out
        if ballot < state.promised:
            out.append((SEND, sender, (NACK, ballot, state.promised)))
            return
        if ballot > state.promised:
            state.promised = ballot
            out.append((PERSIST, (PROMISED, ballot)))
        if state.chosen > have:
            self.learner.fill(sender, have)
        pending = state.pending and state.pending[:2]
        out.append((REPLY, sender, (PROMISE, ballot, state.chosen, pending)))

    def on_accept(
        self,
        sender: int,
        ballot: Ballot,
        seq: int,
        prev_hash: bytes,
        payload: bytes,
        *,
        here: bytes | None = None,  # the chain hash, where it is known
    ) -> None:
        """Accept an entry. This also promises its ballot, and shows that the previous is chosen."""
        state = self.state
        out = self.step.out
        if ballot < state.promised:
            out.append((SEND, sender, (NACK, ballot, state.promised)))
            return
        raised = ballot > state.promised
        state.promised = ballot
        pending = state.pending
        if pending and seq == state.chosen + 2 and pending.hash == prev_hash:
            state.choose(pending.payload, pending.hash)
            pending = None
        if self.rule_on_top(seq, prev_hash):
            if pending is None or pending.ballot != ballot:
                here = here or chain(prev_hash, seq, payload)
                state.pending = AcceptedEntry(ballot, payload, here)
                out.append((PERSIST, (ENTRY, seq, ballot, prev_hash, payload, False)))
            out.append((REPLY, sender, (ACK, ballot, seq)))
            return
        if raised:
            out.append((PERSIST, (PROMISED, ballot)))
        if seq > state.chosen + 1:
            self.learner.request_entries(sender, seq - 1)
        elif self.learner.forked(sender, seq - 1, prev_hash):
            return
        elif seq == state.chosen and chain(prev_hash, seq, payload) == state.head:
            out.append((REPLY, sender, (ACK, ballot, seq)))
        else:
            self.learner.fill(sender, seq - 1)

    def on_confirm(self, sender: int, ballot: Ballot, number: int) -> None:
        """Reply whether the ballot is still the highest one promised here."""
        if self.rule_confirmed(ballot):
            self.step.out.append((SEND, sender, (CONFIRMED, ballot, number)))
        else:
            self.step.out.append((SEND, sender, (NACK, ballot, self.state.promised)))
