"""The Paxos learner of a journal replica, which finds and spreads chosen entries. It does no I/O.

A replica learns that its accepted entry is chosen when a peer announces the entry's hash. It
requests missing entries (NEED) and receives them (FILL), or a snapshot if they are trimmed. It also
fills other replicas, and announces the last chosen entry to those that may lack it.

The learner calls no other role. Its methods return whether they learned something, and
`PaxosReplica` passes that on to the proposer.

`state.chosen` is the sequence number (`seq`) of the last entry that this replica knows to be
chosen, and `state.head` is its hash. `state.pending` is the accepted entry after it, if any. A
snapshot is the *base*, which replaces the trimmed entries. `have` is a peer's last chosen seq.
`messages.py` lists the messages, and the effects that go into `step.out`.
"""

from collections.abc import Collection

from dfs.metadata.journal.messages import (
    ALARM,
    ANNOUNCE,
    FILL,
    LEARNED,
    NEED,
    REPLY,
    SEND,
    Message,
    PaxosStep,
)
from dfs.metadata.journal.records import JournalBase, chain
from dfs.metadata.journal.replica_state import ReplicaState
from dfs.wire.methods.journal_rpc import BaseFields

REQUEST_INTERVAL = 0.1  # seconds between two requests for the same missing entries
DOUBTS = 10  # queries about the last entry after a restart, with backoff: 100 s in total
FILL_BYTES = 256 << 10  # payload of one FILL; a replica that lacks more asks again
ANNOUNCE_AFTER = 0.2  # seconds of idleness before the last chosen entry is announced; doubles
ANNOUNCE_MAX = 30.0


class Learner:
    """The transfers of chosen entries to and from this replica."""

    def __init__(self, state: ReplicaState, step: PaxosStep) -> None:
        self.state = state
        self.step = step
        self.behind: tuple[int, int] | None = None  # (node to ask, seq that it has)
        self.need_at = 0.0  # when NEED may be sent again
        self.need_left = 0  # how many more times `tick` repeats it
        self.in_doubt = state.pending is not None  # the recovered last entry may be chosen
        self.uninformed: set[int] = set()  # members that may not know the last chosen entry
        self.handed = 0  # the seq that `uninformed` is about in a replica that is no member
        self.announce_at = 0.0
        self.announce_pause = ANNOUNCE_AFTER
        if self.in_doubt:
            # This replica may have acknowledged the announcement before the restart, so no peer
            # will repeat it.
            self.behind = (state.promised[1], state.chosen + 1)  # A ballot is (round, node).
            self.need_left = DOUBTS

    # -------------------------------------------------------------------------------- learning

    def forked(self, sender: int, seq: int, chain_hash: bytes) -> bool:
        """Return whether the sender's chosen entry `seq` differs from ours; if so, emit ALARM."""
        if not self.state.contradicts(seq, chain_hash):
            return False
        # The genesis is not voted on.  Two differ if a failed creation was repeated with another
        # map; that is no fork, since nothing was committed on top of the first.
        peer = sender if seq > 1 else None
        self.step.out.append((ALARM, f"node {sender} has another history at seq {seq}", peer))
        return True

    def on_chosen_hash(self, sender: int, seq: int, head: bytes) -> bool:
        """Handle the news that entry `seq` with this hash is chosen; return whether it was new."""
        state = self.state
        pending = state.pending
        if pending and seq == state.chosen + 1 and pending.hash == head:
            state.choose(pending.payload, pending.hash)
            return True
        if seq > state.chosen:
            self.request_entries(sender, seq)
        return False

    def request_entries(self, sender: int, seq: int) -> None:
        """Ask `sender` for the entries up to `seq`, at most once per `REQUEST_INTERVAL`."""
        now = self.step.now
        if self.behind is None or now >= self.need_at:
            self.need_at = now + REQUEST_INTERVAL
            self.need_left = 20
            self.in_doubt = False
            self.behind = (sender, seq)
            self.step.out.append((SEND, sender, (NEED, self.state.chosen)))

    def catch_up(self, nodes: Collection[int]) -> None:
        """Ask `nodes`, which need not be members, for all newer chosen entries."""
        state = self.state
        self.step.out.extend(
            (SEND, node, (NEED, state.chosen)) for node in nodes if node != state.me
        )

    def tick(self) -> None:
        """Repeat an unanswered request, to one member after the other."""
        state = self.state
        now = self.step.now
        if self.behind is None or now < self.need_at:
            return
        if state.chosen >= self.behind[1] or not self.need_left:
            self.behind = None
            return
        others = [m for m in state.members if m != state.me] or [self.behind[0]]
        self.need_left -= 1
        pause = 2 ** (DOUBTS - 1 - self.need_left) if self.in_doubt else 1
        self.need_at = now + pause * REQUEST_INTERVAL
        self.step.out.append((SEND, others[self.need_left % len(others)], (NEED, state.chosen)))

    def on_fill(
        self,
        sender: int,
        base: BaseFields | None,
        first: int,
        prev_hash: bytes,
        payloads: tuple[bytes, ...],
        chosen: int,
    ) -> bool:
        """Learn the entries that this replica lacks, and return whether there were any.

        `payloads` begin at the seq `first`, and follow the entry with `prev_hash`. `chosen` is the
        sender's last chosen seq, which may lie beyond them.
        """
        state = self.state
        before = state.chosen
        if prev_hash and self.forked(sender, first - 1, prev_hash):
            return False
        if base is not None and base[0] > before:  # Field 0 is the seq of the base.
            state.install(JournalBase(*base))
        if first > state.chosen + 1:
            self.request_entries(sender, chosen)
            return False
        entry_hash = prev_hash
        for seq, payload in enumerate(payloads, first):
            entry_hash = chain(entry_hash, seq, payload)
            if seq == state.chosen + 1:
                state.choose(payload, entry_hash)
            elif seq in (state.chosen, first + len(payloads) - 1) and self.forked(
                sender, seq, entry_hash
            ):
                return False
        if state.chosen >= chosen:
            self.behind = None
        elif state.chosen > before:
            self.behind = None
            self.request_entries(sender, chosen)
        return state.chosen > before

    # ---------------------------------------------------------------------------- informing others

    def fill(self, to: int, have: int) -> bool:
        """Send chosen entries after `have`; whether that is all of them."""
        state = self.state
        base = state.base if have < state.base.seq else None
        first = (base.seq if base else have) + 1
        prev_hash = base.hash if base else b""
        payloads: list[bytes] = []
        size = 0
        seq = first
        while seq <= state.chosen and size < FILL_BYTES:
            hash_before, payload = state.read(seq)
            if seq == first:
                prev_hash = hash_before
            payloads.append(payload)
            size += len(payload)
            seq += 1
        fill: Message = (FILL, base and base[:], first, prev_hash, tuple(payloads), state.chosen)
        self.step.out.append((SEND, to, fill))
        return seq > state.chosen

    def on_need(self, sender: int, have: int) -> bool:
        """Fill a replica; whether it has then caught up."""
        return have >= self.state.chosen or self.fill(sender, have)

    def inform(self, members: Collection[int]) -> None:
        """Announce the last chosen entry."""
        state = self.state
        for member in members:
            if member != state.me:
                self.step.out.append((SEND, member, (ANNOUNCE, state.chosen, state.head)))

    def answer(self, sender: int, seq: int) -> None:
        """Acknowledge an announcement. The reply waits for the sync, as it ends the announcing."""
        if seq <= self.state.chosen:
            self.step.out.append((REPLY, sender, (LEARNED, self.state.chosen)))

    def on_learned(self, sender: int, seq: int) -> None:
        """A replica knows what is chosen up to `seq`."""
        if seq >= self.state.chosen:
            self.uninformed.discard(sender)

    def schedule_announce(self, members: Collection[int]) -> None:
        """Announce the last chosen entry to `members`, unless another entry follows soon."""
        me = self.state.me
        self.uninformed = {m for m in members if m != me}
        self.announce_pause = ANNOUNCE_AFTER
        self.announce_at = self.step.now + ANNOUNCE_AFTER

    def announce(self, *, idle: bool) -> None:
        """On the leader's tick, announce the last chosen entry to members that may lack it."""
        now = self.step.now
        if self.uninformed and now >= self.announce_at:
            self.announce_pause = min(self.announce_pause * 2, ANNOUNCE_MAX)
            self.announce_at = now + self.announce_pause
            if idle:
                self.inform(sorted(self.uninformed))

    @property
    def handed_over(self) -> bool:
        """On a former member, whether all members have acknowledged the last chosen entry."""
        return self.handed == self.state.chosen and not self.uninformed

    def hand_over(self) -> None:
        """On a former member, announce the last chosen entry until all members acknowledge it."""
        state = self.state
        if state.me in state.members or state.blank:
            return
        if self.handed != state.chosen:
            self.handed = state.chosen
            self.uninformed = set(state.members)
        self.inform(sorted(self.uninformed))
