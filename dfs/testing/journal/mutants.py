"""Mutants of the journal that each break one rule.

Some replace one role of a replica (`replica_class`).  Others change how the replica is driven; the
scenarios recognise those by name.
"""

from collections.abc import Collection

from dfs.metadata.journal.acceptor import Acceptor
from dfs.metadata.journal.confirmer import LeadershipConfirmer
from dfs.metadata.journal.messages import ACCEPT, PREPARE, REPLY, SEND, Message, Ticket
from dfs.metadata.journal.proposer import Proposer
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import Ballot, config_of
from dfs.metadata.journal.replica import PaxosReplica

MUTANTS = {
    "noprep": "a proposer goes on at the new members without preparing there",
    "later": "a proposer counts the old members for two more entries",
    "alpha": "everybody lets a config take effect two entries later",
    "atonce": "a config entry is counted at its own new members",
    "learned": "members learned from a promise, quorum still counted at the members asked",
    "vote": "a replica that lost its state votes under its old id",
    "nocatchup": "an acceptor accepts on top of a gap",
    "removed": "answers of replicas that are no members are counted",
    "oldsize": "the majority is computed on the size of the config before",
    "early": "old members are wiped when the config is chosen, not held by the new majority",
    "onejournal": "old members are wiped when the first of their journals has moved",
    "nopush": "an old member says Moved but does not tell the new members",
    "nocas": "a config request carries no version",
    "genesis": "a blank replica takes the members of the map for a genesis",
    "nostep": "a proposer that accepted a higher ballot still counts its late acks",
    "norecover": "a new leader does not propose the entry that the promises report",
    "hasty": "votes are sent before they are durable",
    "ownack": "the proposer counts its own vote before it is durable",
    "forgetful": "recovery ignores promises",
    "staleconfirm": "a confirm round counts for requests that came after it started",
    "yesman": "an acceptor confirms a ballot though it promised a higher one",
    "selfconfirm": "a confirm needs no majority",
    "undisturbed": "an owner that re-prepares keeps its queue though another's entry came first",
}


class _NoPrepare(Proposer):
    def rule_members_changed(self) -> None:
        members = self.state.members
        if self.state.me not in members:
            super().rule_members_changed()
            return
        self.learner.inform(members)
        self.quorum.asked = members
        self._next()


class _Later(Proposer):
    lag = 0

    def rule_members_changed(self) -> None:
        if self.lag >= 2:
            self.lag = 0
            super().rule_members_changed()
            return
        self.lag += 1
        self._next()


class _Alpha(JournalQuorum):
    def rule_deciders(self) -> tuple[int, ...]:
        members: tuple[int, ...] = ()
        for at, (seq, _, later) in enumerate(self.state.configs):
            if at == 0 or seq <= self.state.chosen - 2:
                members = later
        return members


class _AtOnce(JournalQuorum):
    def rule_voters(self, payload: bytes) -> tuple[int, ...]:
        found = config_of(payload)
        return found[2] if found else self.asked


class _Learned(Proposer):
    def rule_promised_elsewhere(self) -> bool:
        return False


class _NoCatchUp(Acceptor):
    def rule_on_top(self, seq: int, prev_hash: bytes) -> bool:
        held = self.state
        if seq > held.chosen + 1:
            held.chosen = seq - 1
            held.head = prev_hash
            held.pending = None
            held.tail.clear()
        return super().rule_on_top(seq, prev_hash)


class _Anybody(JournalQuorum):
    def rule_majority(self, who: Collection[int], members: tuple[int, ...]) -> bool:
        return len(who) > len(members) // 2


class _AskAnybody(Proposer):
    def _strangers(self) -> list[int]:
        known = {m for _, _, members in self.state.configs for m in members}
        return sorted(known - set(self.quorum.asked))

    def _start(self) -> None:
        super()._start()
        message: Message = (PREPARE, self.ballot, self.state.chosen)
        if self.role:
            self.step.out.extend((REPLY, m, message) for m in self._strangers())

    def _accept(self, payload: bytes, ticket: Ticket | None) -> None:
        super()._accept(payload, ticket)
        message: Message = (ACCEPT, self.ballot, self.state.chosen + 1, self.state.head, payload)
        self.step.out.extend((SEND, m, message) for m in self._strangers())


class _OldSize(JournalQuorum):
    def rule_majority(self, who: Collection[int], members: tuple[int, ...]) -> bool:
        configs = self.state.configs
        n = len(configs[-2][2]) if len(configs) > 1 else len(members)
        return sum(m in who for m in members) > n // 2


class _NoPush(Proposer):
    def rule_moved(self) -> None:
        pass

    def rule_members_changed(self) -> None:
        self._start()


class _NoStep(Proposer):
    def rule_higher_ballot(self) -> None:
        pass

    def rule_learned(self) -> None:
        pass


class _NoRecover(Proposer):
    def rule_recover(self, found: list[tuple[Ballot, bytes]]) -> bytes | None:
        return None


class _StaleRounds(LeadershipConfirmer):
    def rule_too_late(self, ticket: Ticket) -> None:
        self.waiting.append(ticket)


class _StaleConfirm(Proposer):
    confirmer_class: type[LeadershipConfirmer] = _StaleRounds


class _YesMan(Acceptor):
    def rule_confirmed(self, ballot: Ballot) -> bool:
        return True


class _SelfRounds(LeadershipConfirmer):
    def _check(self) -> None:
        self.answered = set(self.quorum.asked)
        super()._check()


class _SelfConfirm(Proposer):
    confirmer_class: type[LeadershipConfirmer] = _SelfRounds


class _Undisturbed(Proposer):
    def rule_disturbed(self) -> bool:
        return False


BROKEN: dict[str, tuple[type[JournalQuorum | Acceptor | Proposer], ...]] = {
    "noprep": (_NoPrepare,),
    "later": (_Later,),
    "alpha": (_Alpha,),
    "atonce": (_AtOnce,),
    "learned": (_Learned,),
    "nocatchup": (_NoCatchUp,),
    "removed": (_Anybody, _AskAnybody),
    "oldsize": (_OldSize,),
    "nopush": (_NoPush,),
    "nostep": (_NoStep,),
    "norecover": (_NoRecover,),
    "staleconfirm": (_StaleConfirm,),
    "yesman": (_YesMan,),
    "selfconfirm": (_SelfConfirm,),
    "undisturbed": (_Undisturbed,),
}


def replica_class(mutant: str | None) -> type[PaxosReplica]:
    """Return the mutant's replica class, or the real one if the fault is elsewhere."""
    if mutant not in BROKEN:
        return PaxosReplica

    class Broken(PaxosReplica):
        pass

    for role in BROKEN[mutant]:
        if issubclass(role, JournalQuorum):
            Broken.quorum_class = role
        elif issubclass(role, Acceptor):
            Broken.acceptor_class = role
        else:
            Broken.proposer_class = role
    return Broken
