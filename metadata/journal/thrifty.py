"""Selects the members to which the leader sends an entry first. It does no I/O.

An entry needs only a majority, so the leader asks just enough of the fastest members ("thrifty" in
Moraru et al., "There Is More Consensus in Egalitarian Parliaments", SOSP 2013). It asks the others
if these are slow. Otherwise the others learn many chosen entries at a time.

This saves CPU time, because one message and one sync then cover many entries. A CONFIG, and a
pending entry that a new leader proposes again, always go to all members.
"""

from dfs.metadata.journal.learner import Learner
from dfs.metadata.journal.messages import PaxosStep
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import config_of

PROBES = 4  # entries that go to all members, to find the fastest ones
FEED = 0.05  # seconds after which skipped members are notified, under load
FEED_BYTES = 64 << 10  # bytes after which they are notified at once; far below `TAIL_BYTES`


class ThriftySelector:
    """The fastest members, as seen by the proposer of replica `me`."""

    def __init__(self, me: int, step: PaxosStep, learner: Learner, quorum: JournalQuorum) -> None:
        self.me = me
        self.step = step
        self.learner = learner
        self.quorum = quorum
        self.quickest: tuple[int, ...] = ()  # a majority with us
        self.probes = 0  # entries that go to all members before the quickest alone are asked
        self.left_out: tuple[int, ...] = ()  # members that were not asked lately
        self.feed_at = 0.0
        self.unfed = 0  # bytes that were chosen since they were last notified

    def rule_few(self, payload: bytes, voters: tuple[int, ...]) -> bool:
        """Ask only the fastest members if they form a majority. A config goes to all members."""
        few = self.quickest
        me = self.me
        return (
            self.probes <= 0
            and len(few) < len(voters) - (me in voters)
            and config_of(payload) is None
            and self.quorum.rule_majority((me, *few), voters)
        )

    def choose(self, payload: bytes, *, owned: bool) -> tuple[int, ...]:
        """The members that get an entry first. Only an established leader may skip members."""
        me = self.me
        voters = self.quorum.rule_voters(payload)
        if owned and self.rule_few(payload, voters):
            few = self.quickest
            self.left_out = tuple([m for m in voters if m != me and m not in few])
            return few
        self.left_out = ()
        self.probes -= 1
        return tuple(m for m in voters if m != me)

    def probe(self) -> None:
        """Send the next entries to all members, because the leader is new."""
        self.probes = max(self.probes, PROBES)

    def ask_all(self) -> None:
        """Send this entry and the next ones to all members, because the selected ones are slow."""
        self.probes = PROBES
        self.left_out = ()

    def chosen(self, size: int, acks: list[int], pause: float = 0.0) -> None:
        """Record that an entry was chosen by `acks`, given in the order of their replies.

        The skipped members are notified within `FEED` seconds, or `pause` if that is longer.
        """
        me = self.me
        self.quickest = tuple([m for m in acks if m != me][: len(self.quorum.asked) // 2])
        if self.left_out:
            if not self.unfed:
                self.feed_at = self.step.now + max(FEED, pause)
            self.unfed += size
            if self.unfed >= FEED_BYTES:
                self._feed()

    def tick(self) -> None:
        """Notify the skipped members when that is due."""
        if self.unfed and self.step.now >= self.feed_at:
            self._feed()

    def _feed(self) -> None:
        """Announce the last chosen entry to those left out; they ask for what they lack."""
        self.unfed = 0
        self.learner.inform(self.left_out)
