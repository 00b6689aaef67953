"""Rounds of CONFIRM in which a proposer asks whether its ballot is still the highest, sans-IO.

They let an owner answer a read without writing an entry, as ReadIndex does in Raft (Ongaro,
"Consensus: Bridging Theory and Practice", 2014, section 6.4).  One round is under way at a time,
and proves something to those who waited when it started; who comes later gets the next one.
"""

from collections.abc import Callable, Iterable

from dfs.metadata.journal.messages import CONFIRM, SEND, PaxosStep, Ticket
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import NO_BALLOT, Ballot
from dfs.metadata.journal.replica_state import ReplicaState
from dfs.metadata.journal.retries import RESEND, RoundTime


class LeadershipConfirmer:
    """Who waits for a proof of ownership, and who gave one.

    The proposer starts rounds while it owns the journal, and ends them with its ownership.  It gets
    `confirmed(ticket)` for each proof.
    """

    def __init__(
        self,
        held: ReplicaState,
        turn: PaxosStep,
        quorum: JournalQuorum,
        *,
        confirmed: Callable[[Ticket], None],
    ) -> None:
        """Nobody waits."""
        self.state = held
        self.step = turn
        self.quorum = quorum
        self.confirmed = confirmed
        self.number = 0
        self.ballot: Ballot = NO_BALLOT
        self.answered: set[int] = set()
        self.waiting: list[Ticket] = []  # for the round under way
        self.later: list[Ticket] = []  # came after it started: the next round is theirs
        self.send_at = 0.0
        self.send_pause = RESEND
        self.round_time = RoundTime()

    def rule_too_late(self, ticket: Ticket) -> None:
        """A round of confirms that started before a waiter came proves nothing to it."""
        self.later.append(ticket)

    def wait(self, ticket: Ticket) -> None:
        """Somebody wants a proof that is newer than this call."""
        if self.waiting:
            self.rule_too_late(ticket)
        else:
            self.later.append(ticket)

    def start(self, ballot: Ballot) -> None:
        """Begin a round, if somebody waits for one and none is under way."""
        if self.waiting or not self.later:
            return
        self.waiting, self.later = self.later, []
        self.ballot = ballot
        self.number += 1
        # Busy nodes are spared: the majority that answered last time is asked first, and alone.
        few = [member for member in self.quorum.asked if member in self.answered]
        spare = self.round_time.slow and self.quorum.rule_majority(few, self.quorum.asked)
        self.answered = {self.state.me}
        self.send_pause = self.round_time.begin(self.step.now, RESEND)
        self.send_at = self.step.now + self.send_pause
        self._send(few if spare else self.quorum.asked)
        self._check()

    def tick(self) -> None:
        """Ask those again that did not answer."""
        if self.waiting and self.step.now >= self.send_at:
            self.send_pause = self.round_time.after(self.send_pause)
            self.send_at = self.step.now + self.send_pause
            self._send(self.quorum.asked)

    def on_confirmed(self, sender: int, ballot: Ballot, number: int) -> None:
        """An acceptor promised nothing higher."""
        if ballot == self.ballot and number == self.number and self.waiting:
            self.answered.add(sender)
            self._check()

    def interrupt(self) -> None:
        """The ballot is given up for another one, whose first round is for all who wait."""
        self.later = self.waiting + self.later
        self.waiting = []

    def dismiss(self) -> list[Ticket]:
        """Ownership is lost: forget who waits, and say who did."""
        waited = self.waiting + self.later
        self.waiting, self.later = [], []
        return waited

    def abandon(self, ticket: Ticket) -> None:
        """Nobody waits for the ticket any more."""
        for waiting in (self.waiting, self.later):
            if ticket in waiting:
                waiting.remove(ticket)
                if not self.waiting and waiting is self.waiting:  # the round took too long for all
                    self.round_time.end(self.step.now)

    def _send(self, members: Iterable[int]) -> None:
        held = self.state
        message = (CONFIRM, self.ballot, self.number, held.chosen, held.head)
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
