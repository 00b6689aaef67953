"""The acceptor of a journal replica, sans-IO: what it promises, accepts and confirms.

Its whole memory is what the replica holds: the highest ballot promised, and one entry accepted on
top of the chosen prefix.  It calls the learner, when a message shows that somebody lacks entries,
and never the proposer: `PaxosReplica` tells that one of higher ballots first.

Overridable methods named `rule_*` are the points where a rule is decided; the tests break them.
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
    """Votes on what proposers send, the one of this replica included."""

    def __init__(self, held: ReplicaState, turn: PaxosStep, learner: Learner) -> None:
        """Go on from what is held."""
        self.state = held
        self.step = turn
        self.learner = learner

    def rule_on_top(self, seq: int, prev_hash: bytes) -> bool:
        """An acceptor takes seq s only on top of the chosen s - 1."""
        return seq == self.state.chosen + 1 and prev_hash == self.state.head

    def rule_confirmed(self, ballot: Ballot) -> bool:
        """An acceptor confirms a ballot while it has promised no higher one."""
        return self.state.promised <= ballot

    def on_prepare(self, sender: int, ballot: Ballot, have: int) -> None:
        """Promise to accept no lower ballot any more, and say what was accepted."""
        held, out = self.state, self.step.out
        if ballot < held.promised:
            out.append((SEND, sender, (NACK, ballot, held.promised)))
            return
        if ballot > held.promised:
            held.promised = ballot
            out.append((PERSIST, (PROMISED, ballot)))
        if held.chosen > have:
            self.learner.fill(sender, have)
        pending = held.pending and held.pending[:2]
        out.append((REPLY, sender, (PROMISE, ballot, held.chosen, pending)))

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
        """Accept an entry; that promises its ballot, and shows that the entry below is chosen."""
        held, out = self.state, self.step.out
        if ballot < held.promised:
            out.append((SEND, sender, (NACK, ballot, held.promised)))
            return
        raised = ballot > held.promised
        held.promised = ballot
        pending = held.pending
        if pending and seq == held.chosen + 2 and pending.hash == prev_hash:
            held.choose(pending.payload, pending.hash)
            pending = None
        if self.rule_on_top(seq, prev_hash):
            if pending is None or pending.ballot != ballot:
                here = here or chain(prev_hash, seq, payload)
                held.pending = AcceptedEntry(ballot, payload, here)
                out.append((PERSIST, (ENTRY, seq, ballot, prev_hash, payload, False)))
            out.append((REPLY, sender, (ACK, ballot, seq)))
            return
        if raised:
            out.append((PERSIST, (PROMISED, ballot)))
        if seq > held.chosen + 1:
            self.learner.request_entries(sender, seq - 1)
        elif self.learner.forked(sender, seq - 1, prev_hash):
            return
        elif seq == held.chosen and chain(prev_hash, seq, payload) == held.head:
            out.append((REPLY, sender, (ACK, ballot, seq)))
        else:
            self.learner.fill(sender, seq - 1)

    def on_confirm(self, sender: int, ballot: Ballot, number: int) -> None:
        """Say whether the ballot is still the highest promised here."""
        if self.rule_confirmed(ballot):
            self.step.out.append((SEND, sender, (CONFIRMED, ballot, number)))
        else:
            self.step.out.append((SEND, sender, (NACK, ballot, self.state.promised)))
