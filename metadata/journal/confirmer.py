"""CONFIRM rounds, in which the leader checks that its ballot is still the highest. No I/O.

They let the leader answer a read without writing an entry, like ReadIndex in Raft (Ongaro,
"Consensus: Bridging Theory and Practice", 2014, section 6.4). One round runs at a time. It serves
only the callers that were waiting when it started; later callers get the next round.
"""

from collections.abc import Callable, Iterable

from dfs.metadata.journal.messages import CONFIRM, SEND, Message, PaxosStep, Ticket
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import NO_BALLOT, Ballot
from dfs.metadata.journal.replica_state import ReplicaState
from dfs.metadata.journal.retries import RESEND, RoundTime


class LeadershipConfirmer:
    """The callers that wait for a proof of leadership, and the members that have confirmed it.

    The proposer starts rounds while it leads. It is called with `confirmed(ticket)` for each proof.
    """

    def __init__(
        self,
        state: ReplicaState,
        step: PaxosStep,
        quorum: JournalQuorum,
        *,
        confirmed: Callable[[Ticket], None],
    ) -> None:
        self.state = state
        self.step = step
        self.quorum = quorum
        self.confirmed = confirmed
        self.number = 0
        self.ballot: Ballot = NO_BALLOT
        self.answered: set[int] = set()
        self.waiting: list[Ticket] = []  # for the current round
        self.later: list[Ticket] = []  # for the next round
        self.send_at = 0.0
        self.send_pause = RESEND
        self.round_time = RoundTime()

    def rule_too_late(self, ticket: Ticket) -> None:
        """A round that started before a caller arrived proves nothing to that caller."""
        self.later.append(ticket)

    def wait(self, ticket: Ticket) -> None:
        """Register a caller that needs a proof newer than this call."""
        if self.waiting:
            self.rule_too_late(ticket)
        else:
            self.later.append(ticket)

    def start(self, ballot: Ballot) -> None:
        """Begin a round if a caller is waiting and no round is running."""
        if self.waiting or not self.later:
            return
        self.waiting = self.later
        self.later = []
        self.ballot = ballot
        self.number += 1
        # To spare busy nodes, first ask only the majority that answered last time.
        few = [member for member in self.quorum.asked if member in self.answered]
        spare = self.round_time.slow and self.quorum.rule_majority(few, self.quorum.asked)
        self.answered = {self.state.me}
        self.send_pause = self.round_time.begin(self.step.now, RESEND)
        self.send_at = self.step.now + self.send_pause
        self._send(few if spare else self.quorum.asked)
        self._check()

    def tick(self) -> None:
        """Resend the request to the members that have not answered."""
        if self.waiting and self.step.now >= self.send_at:
            self.send_pause = self.round_time.after(self.send_pause)
            self.send_at = self.step.now + self.send_pause
            self._send(self.quorum.asked)

    def on_confirmed(self, sender: int, ballot: Ballot, number: int) -> None:
        """Count an acceptor that has promised no higher ballot."""
        if ballot == self.ballot and number == self.number and self.waiting:
            self.answered.add(sender)
            self._check()

    def interrupt(self) -> None:
        """Abort the round because the ballot changes. All callers wait for the next round."""
        self.later = self.waiting + self.later
        self.waiting = []

    def dismiss(self) -> list[Ticket]:
        """Remove and return all callers, because leadership is lost."""
        waited = self.waiting + self.later
        self.waiting = []
        self.later = []
        return waited

    def abandon(self, ticket: Ticket) -> None:
        """Remove a caller that has stopped waiting."""
        for waiting in (self.waiting, self.later):
            if ticket in waiting:
                waiting.remove(ticket)
                if not self.waiting and waiting is self.waiting:  # the round took too long for all
                    self.round_time.end(self.step.now)

    def _send(self, members: Iterable[int]) -> None:
        state = self.state
        message: Message = (CONFIRM, self.ballot, self.number, state.chosen, state.head)
        for member in members:
            if member not in self.answered:
                self.step.out.append((SEND, member, message))

    def _check(self) -> None:
        if self.quorum.rule_majority(self.answered, self.quorum.asked):
            self.round_time.end(self.step.now)
            for ticket in self.waiting:
                self.confirmed(ticket)
            self.waiting = []
            self.start(self.ballot)
