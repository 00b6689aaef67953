"""The members that decide a journal entry, and the majority rule. No I/O.

Membership is part of the journal, so the deciders of seq s are fixed once s - 1 is chosen. A
proposer counts all replies against the members at which it prepared its ballot.

Each `rule_*` method decides one protocol rule, so that a mutant can override it.
"""

from collections.abc import Collection

from dfs.metadata.journal.replica_state import ReplicaState


class JournalQuorum:
    """The members that one proposer asks."""

    def __init__(self, state: ReplicaState) -> None:
        self.state = state
        self.asked: tuple[int, ...] = ()  # members the ballot was prepared at

    def rule_majority(self, who: Collection[int], members: tuple[int, ...]) -> bool:
        """Only answers of members count, and it takes more than half of them."""
        count = 0
        for member in members:
            if member in who:
                count += 1
        return count > len(members) // 2

    def rule_deciders(self) -> tuple[int, ...]:
        """A config decides from the seq after its own (chosen) one on."""
        return self.state.members

    def rule_voters(self, payload: bytes) -> tuple[int, ...]:
        """An entry, config or not, is counted at the members the ballot was prepared at."""
        return self.asked

    def rule_config_is_next(self, version: int) -> bool:
        """A config is proposed only as the next version."""
        configs = self.state.configs
        return bool(configs) and version == configs[-1][1] + 1
