"""One member's table of all other members, with the choice of probe targets.

Members that are alive or suspect are *peers*. Each round probes every peer once, in a new random
order (SWIM, section 4.3). Dead members stay in the table, because old gossip would revive them.

Each peer adds its belief's hash to one of `BUCKETS` sums. Two tables that differ in a few members
therefore differ in only a few buckets.
"""

from collections.abc import Iterable
from struct import Struct
from typing import Protocol

from dfs.base.codec import pack
from dfs.base.hashing import hash64
from dfs.gossip.messages import (
    ALIVE,
    BUCKETS,
    DEAD,
    NOBODY,
    SUSPECT,
    MemberBelief,
    Vitals,
    decode_belief,
    encode,
)

_SUMS = Struct(f">{BUCKETS}Q")
_MASK = (1 << 64) - 1
_NOT_HERE = -1


class RandomSource(Protocol):
    """The part of `random.Random` that gossip uses."""

    def random(self) -> float:
        """Uniform in [0, 1)."""
        ...


class Member:
    """The table's record of one other member."""

    __slots__ = ("at", "belief", "cut", "mapped", "mark", "raw", "since", "vitals", "vitals_raw")

    def __init__(self, belief: MemberBelief, raw: bytes, now: float) -> None:
        self.belief = belief
        self.raw = raw
        self.since = now  # of the last change of status or boot
        self.vitals: Vitals | None = None
        self.vitals_raw = b""
        self.mapped = False  # the cluster map names it
        # The times of the first and the last of the probes in a row that only relays have answered.
        self.cut: tuple[float, float] | None = None
        self.mark = 0  # its contribution to its bucket's sum
        self.at = _NOT_HERE  # index in the list of peers, or of the dead


def outranks(new: MemberBelief, old: MemberBelief) -> bool:
    """Whether a belief wins over an older one about the same member."""
    if new.boot != old.boot:
        return new.boot > old.boot
    if new.incarnation != old.incarnation:
        return new.incarnation > old.incarnation
    return new.status > old.status


class MemberTable:
    """All known members except the local one, indexed for probing and for comparison."""

    def __init__(self, me: MemberBelief, chance: RandomSource) -> None:
        self.members: dict[int, Member] = {}
        self.peers: list[Member] = []
        self.dead: list[Member] = []
        self._chance = chance
        self._order: list[Member] = []  # of probing; may name members that are gone
        self._next = 0
        self._sums = [0] * BUCKETS
        self._me = me
        self._my_mark = 0
        self.set_me(me)

    # ------------------------------------------------------------------------------- changing

    def set_me(self, me: MemberBelief) -> None:
        """Set the local member's belief, which is part of the bucket sums."""
        bucket = me.key % BUCKETS
        mark = _mark(me)
        self._sums[bucket] = (self._sums[bucket] - self._my_mark + mark) & _MASK
        self._me = me
        self._my_mark = mark

    def set(self, belief: MemberBelief, raw: bytes, now: float) -> Member:
        """Adopt a belief without asking whether it wins; keeps the lists and sums in step."""
        member = self.members.get(belief.key)
        if member is None:
            member = self.members[belief.key] = Member(belief, raw, now)
            was = None
        else:
            was = member.belief.status
            if was != belief.status or member.belief.boot != belief.boot:
                member.since = now
            if belief.status >= DEAD or member.belief.boot != belief.boot:
                member.cut = None
            member.belief = belief
            member.raw = raw
        bucket = belief.key % BUCKETS
        mark = _mark(belief)
        self._sums[bucket] = (self._sums[bucket] - member.mark + mark) & _MASK
        member.mark = mark
        if was != belief.status:
            self._move(member, was)
        return member

    def _move(self, member: Member, was: int | None) -> None:
        status = member.belief.status
        before = self._list(was)
        after = self._list(status)
        if before is after:
            return
        if before is not None:
            _take_out(before, member)
        if after is not None:
            member.at = len(after)
            after.append(member)
        if after is self.peers:
            # a new peer is probed some time in this round, not at a foreseeable moment
            left = len(self._order) - self._next
            self._order.insert(self._next + int(self._chance.random() * (left + 1)), member)

    def _list(self, status: int | None) -> list[Member] | None:
        if status is None:
            return None
        if status <= SUSPECT:
            return self.peers
        return self.dead if status == DEAD else None

    def forget(self, key: int) -> None:
        """Know nothing about a member any more."""
        member = self.members.pop(key, None)
        if member is None:
            return
        bucket = key % BUCKETS
        self._sums[bucket] = (self._sums[bucket] - member.mark) & _MASK
        before = self._list(member.belief.status)
        if before is not None:
            _take_out(before, member)

    def assume(self, key: int, node_id: bytes, address: str, now: float) -> Member:
        """Add a member from the cluster map, which counts as alive until a belief arrives."""
        belief = MemberBelief(key, node_id, address, 0, 0, ALIVE, NOBODY)
        raw = encode(belief)
        return self.set(decode_belief(raw), raw, now)

    # ------------------------------------------------------------------------------- choosing

    def next_peer(self) -> Member | None:
        """The next peer to probe; each peer is returned once per round."""
        order = self._order
        for _ in range(2):
            while self._next < len(order):
                member = order[self._next]
                self._next += 1
                if 0 <= member.at < len(self.peers) and self.peers[member.at] is member:
                    return member
            self._next = 0
            self._order = order = self.peers.copy()
            self._shuffle(order)
        return None

    def _shuffle(self, items: list[Member]) -> None:
        chance = self._chance.random
        for i in range(len(items) - 1, 0, -1):
            j = int(chance() * (i + 1))
            items[i], items[j] = items[j], items[i]

    def sample(self, count: int, avoid: int = -1) -> list[Member]:
        """Up to `count` different peers, not the one with key `avoid`."""
        peers = self.peers
        total = len(peers)
        chance = self._chance.random
        if total <= 2 * count:
            few = [x for x in peers if x.belief.key != avoid]
            self._shuffle(few)
            return few[:count]
        found: list[Member] = []
        while len(found) < count:
            member = peers[int(chance() * total)]
            if member.belief.key != avoid and member not in found:
                found.append(member)
        return found

    def some_dead(self) -> Member | None:
        """A random dead member."""
        return self.dead[int(self._chance.random() * len(self.dead))] if self.dead else None

    # ------------------------------------------------------------------------------ comparing

    def sums(self) -> bytes:
        """The digest of every bucket."""
        return _SUMS.pack(*self._sums)

    def differing(self, theirs: bytes) -> int:
        """One bit per bucket that is not the same in another table."""
        found = 0
        for bucket, (a, b) in enumerate(zip(self._sums, _SUMS.unpack(theirs), strict=True)):
            if a != b:
                found |= 1 << bucket
        return found

    def of_buckets(self, wanted: int) -> Iterable[Member]:
        """The members in the buckets whose bits are set."""
        return (m for key, m in self.members.items() if wanted >> key % BUCKETS & 1)


def _take_out(items: list[Member], member: Member) -> None:
    last = items.pop()
    if last is not member:
        items[member.at] = last
        last.at = member.at
    member.at = _NOT_HERE


def _mark(belief: MemberBelief) -> int:
    # The hash omits dead members and the accuser, on which two tables may legitimately differ.
    if belief.status >= DEAD:
        return 0
    return hash64(b"swim", pack((belief.key, belief.boot, belief.incarnation, belief.status)))
