"""The learner of a journal replica, sans-IO: it finds out what is chosen, and tells others.

A replica learns that its pending entry is chosen when somebody announces its hash; what it lacks it
asks for (`want`) and gets filled in, as a snapshot where the entries are trimmed.  The other way
round it fills others, and announces the last chosen entry to those that may not know it.

The learner calls no other role.  Its methods say whether something was learned; `PaxosReplica` passes
that on to the proposer.
"""

from collections.abc import Collection
from typing import Any

from dfs.metadata.journal.messages import (
    ALARM,
    ANNOUNCE,
    FILL,
    LEARNED,
    NEED,
    REPLY,
    SEND,
    PaxosStep,
)
from dfs.metadata.journal.records import JournalBase, chain
from dfs.metadata.journal.replica_state import ReplicaState

NEED_AGAIN = 0.1  # seconds between two requests for the same missing entries
DOUBTS = 10  # times that the last entry is asked about after a restart, ever more seldom: 100 s
FILL_BYTES = 256 << 10  # payload of one FILL; a replica that lacks more asks again
ANNOUNCE_AFTER = 0.2  # seconds of idleness before the last chosen entry is announced; doubles
ANNOUNCE_MAX = 30.0


class Learner:
    """What is on its way to or from a replica that lacks chosen entries."""

    def __init__(self, held: ReplicaState, turn: PaxosStep) -> None:
        """Nobody is known to lack anything, except perhaps this replica itself."""
        self.state = held
        self.step = turn
        self.behind: tuple[int, int] | None = None  # (whom to ask, seq it has)
        self.need_at = 0.0
        self.need_left = 0
        self.in_doubt = held.pending is not None  # since the start: is the last entry chosen?
        self.uninformed: set[int] = set()  # members that may not know the last chosen entry
        self.handed = 0  # the seq that `uninformed` is about in a replica that is no member
        self.announce_at = 0.0
        self.announce_pause = ANNOUNCE_AFTER
        if self.in_doubt:
            # It may have been known here, and told, before the restart: nobody will say it unasked.
            self.behind = (held.promised[1], held.chosen + 1)
            self.need_left = DOUBTS

    # -------------------------------------------------------------------------------- learning

    def forked(self, sender: int, seq: int, chain_hash: bytes) -> bool:
        """Raise the alarm if the sender's chosen entry `seq` is not ours; whether that is so."""
        if not self.state.contradicts(seq, chain_hash):
            return False
        # The genesis is not voted on.  Two differ if a failed creation was repeated with another
        # map; that is no fork, since nothing was committed on top of the first.
        peer = sender if seq > 1 else None
        self.step.out.append((ALARM, f"node {sender} has another history at seq {seq}", peer))
        return True

    def on_chosen_hash(self, sender: int, seq: int, head: bytes) -> bool:
        """Entry `seq`, with this chain hash, is chosen; whether that was learned by it."""
        held = self.state
        pending = held.pending
        if pending and seq == held.chosen + 1 and pending.hash == head:
            held.choose(pending.payload, pending.hash)
            return True
        if seq > held.chosen:
            self.request_entries(sender, seq)
        return False

    def request_entries(self, sender: int, seq: int) -> None:
        """Ask `sender` for the entries up to `seq`, but not for each message that shows the gap."""
        now = self.step.now
        if self.behind is None or now >= self.need_at:
            self.need_at = now + NEED_AGAIN
            self.need_left = 20
            self.in_doubt = False
            self.behind = (sender, seq)
            self.step.out.append((SEND, sender, (NEED, self.state.chosen)))

    def catch_up(self, nodes: Collection[int]) -> None:
        """Ask these, members or not, for whatever was chosen after what is known here."""
        held = self.state
        self.step.out.extend((SEND, node, (NEED, held.chosen)) for node in nodes if node != held.me)

    def tick(self) -> None:
        """Ask again for what did not come, one member after the other."""
        held, now = self.state, self.step.now
        if self.behind is None or now < self.need_at:
            return
        if held.chosen >= self.behind[1] or not self.need_left:
            self.behind = None
            return
        others = [m for m in held.members if m != held.me] or [self.behind[0]]
        self.need_left -= 1
        pause = 2 ** (DOUBTS - 1 - self.need_left) if self.in_doubt else 1
        self.need_at = now + pause * NEED_AGAIN
        self.step.out.append((SEND, others[self.need_left % len(others)], (NEED, held.chosen)))

    def on_fill(
        self,
        sender: int,
        base: tuple[Any, ...] | None,
        first: int,
        prev_hash: bytes,
        payloads: tuple[bytes, ...],
        chosen: int,
    ) -> bool:
        """Take the entries that are new here; whether there were any."""
        held = self.state
        before = held.chosen
        if prev_hash and self.forked(sender, first - 1, prev_hash):
            return False
        if base is not None and base[0] > before:
            held.install(JournalBase(*base))
        if first > held.chosen + 1:
            self.request_entries(sender, chosen)
            return False
        here = prev_hash
        for seq, payload in enumerate(payloads, first):
            here = chain(here, seq, payload)
            if seq == held.chosen + 1:
                held.choose(payload, here)
            elif seq in (held.chosen, first + len(payloads) - 1) and self.forked(sender, seq, here):
                return False
        if held.chosen >= chosen:
            self.behind = None
        elif held.chosen > before:
            self.behind = None
            self.request_entries(sender, chosen)
        return held.chosen > before

    # --------------------------------------------------------------------------------- telling

    def fill(self, to: int, have: int) -> bool:
        """Send chosen entries after `have`; whether that is all of them."""
        held = self.state
        base = held.base if have < held.base.seq else None
        first = (base.seq if base else have) + 1
        prev_hash = base.hash if base else b""
        payloads: list[bytes] = []
        size = 0
        seq = first
        while seq <= held.chosen and size < FILL_BYTES:
            before, payload = held.read(seq)
            if seq == first:
                prev_hash = before
            payloads.append(payload)
            size += len(payload)
            seq += 1
        fill = (FILL, base and tuple(base), first, prev_hash, tuple(payloads), held.chosen)
        self.step.out.append((SEND, to, fill))
        return seq > held.chosen

    def on_need(self, sender: int, have: int) -> bool:
        """Fill a replica; whether it has then caught up."""
        return have >= self.state.chosen or self.fill(sender, have)

    def inform(self, members: Collection[int]) -> None:
        """Announce the last chosen entry."""
        held = self.state
        for member in members:
            if member != held.me:
                self.step.out.append((SEND, member, (ANNOUNCE, held.chosen, held.head)))

    def answer(self, sender: int, seq: int) -> None:
        """Tell who announced `seq` that it is known here, if it is: durably, as it is told once."""
        if seq <= self.state.chosen:
            self.step.out.append((REPLY, sender, (LEARNED, self.state.chosen)))

    def on_learned(self, sender: int, seq: int) -> None:
        """A replica knows what is chosen up to `seq`."""
        if seq >= self.state.chosen:
            self.uninformed.discard(sender)

    def schedule_announce(self, members: Collection[int]) -> None:
        """The last chosen entry may be new to these: announce it unless another follows soon."""
        me = self.state.me
        self.uninformed = {m for m in members if m != me}
        self.announce_pause = ANNOUNCE_AFTER
        self.announce_at = self.step.now + ANNOUNCE_AFTER

    def announce(self, *, idle: bool) -> None:
        """For an owner, at its ticks: tell those that may not know the last chosen entry."""
        now = self.step.now
        if self.uninformed and now >= self.announce_at:
            self.announce_pause = min(self.announce_pause * 2, ANNOUNCE_MAX)
            self.announce_at = now + self.announce_pause
            if idle:
                self.inform(sorted(self.uninformed))

    def hand_over(self) -> None:
        """In a replica that is no member: tell the members that have not confirmed to know."""
        held = self.state
        if held.me in held.members or held.blank:
            return
        if self.handed != held.chosen:
            self.handed = held.chosen
            self.uninformed = set(held.members)
        self.inform(sorted(self.uninformed))
