"""Which members an owner asks first for an entry, and what it owes the others, sans-IO.

A majority is all that an entry needs, and the rest of the work is saved (Moraru et al., "There Is
More Consensus in Egalitarian Parliaments", SOSP 2013, call it thrifty).  So the members that were
quickest, just enough of them, are asked alone.  The others are asked when these do not answer soon,
and told what was chosen many entries at a time.
"""

from dfs.metadata.journal.learner import Learner
from dfs.metadata.journal.messages import PaxosStep
from dfs.metadata.journal.quorum import JournalQuorum
from dfs.metadata.journal.records import config_of

PROBES = 4  # entries that are sent to all members, to see who is quick, before few are asked
FEED = 0.05  # seconds after which those that were not asked hear what was chosen, under load
FEED_BYTES = 64 << 10  # of entries after which they hear it at once; much less than `TAIL_BYTES`


class ThriftySelector:
    """The quickest members, as seen by the proposer of replica `me`."""

    def __init__(self, me: int, turn: PaxosStep, learner: Learner, quorum: JournalQuorum) -> None:
        """Nobody was seen to be quick."""
        self.me = me
        self.step = turn
        self.learner = learner
        self.quorum = quorum
        self.quickest: tuple[int, ...] = ()  # a majority with us
        self.probes = 0  # entries that go to all members before the quickest alone are asked
        self.left_out: tuple[int, ...] = ()  # members that were not asked lately
        self.feed_at = 0.0
        self.unfed = 0  # bytes they have not heard of

    def rule_few(self, payload: bytes, voters: tuple[int, ...]) -> bool:
        """Few are asked if they can decide it; a config is everybody's business."""
        few, me = self.quickest, self.me
        return (
            self.probes <= 0
            and len(few) < len(voters) - (me in voters)
            and config_of(payload) is None
            and self.quorum.rule_majority((me, *few), voters)
        )

    def choose(self, payload: bytes, *, owned: bool) -> tuple[int, ...]:
        """Whom to send an entry first; only who owns the journal may leave somebody out."""
        me, voters = self.me, self.quorum.rule_voters(payload)
        if owned and self.rule_few(payload, voters):
            few = self.quickest
            self.left_out = tuple([m for m in voters if m != me and m not in few])
            return few
        self.left_out = ()
        self.probes -= 1
        return tuple(m for m in voters if m != me)

    def probe(self) -> None:
        """Ask all for the next entries: the proposer is new."""
        self.probes = max(self.probes, PROBES)

    def ask_all(self) -> None:
        """The few did not answer in time: all are asked, for this entry and the next ones."""
        self.probes, self.left_out = PROBES, ()

    def chosen(self, size: int, acks: list[int], pause: float = 0.0) -> None:
        """An entry was chosen by these, in the order of their answers.

        The others hear of it within `FEED` seconds, or `pause` if that is longer.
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
        """Under load, tell those left out from time to time."""
        if self.unfed and self.step.now >= self.feed_at:
            self._feed()

    def _feed(self) -> None:
        """Announce the last chosen entry to those left out; they ask for what they lack."""
        self.unfed = 0
        self.learner.inform(self.left_out)
