"""The sending half of a SWIM member, which builds messages and spreads updates.

Every message carries the sender's own belief and vitals, and as many queued updates (`rumours.py`)
as fit. While updates are queued, they also go to a few peers four times a second, and reach all
members in O(log n) rounds.
"""

from math import ceil, inf, log

from dfs.gossip.effects import Effect, SendGossip
from dfs.gossip.member_table import Member, MemberTable, RandomSource
from dfs.gossip.messages import (
    ACK,
    ALIVE,
    GOSSIP,
    NOBODY,
    PING,
    TABLE,
    VERSION,
    MemberBelief,
    Vitals,
    encode,
)
from dfs.gossip.rumours import Rumours

GOSSIP_EVERY = 0.25  # seconds between rounds of gossip while there is news
FANOUT = 3  # peers per round of gossip
CERTAINTY = 9  # each member sends a belief ln(n) + this many times; e^-9 of beliefs miss a member
VITALS_SENDS = 4  # sends per member; 98 % of members get the vitals, the rest the next ones
MAX_UPDATE_BYTES = 1200  # bytes of updates in a message other than TABLE
MAX_TABLE_BYTES = 32 << 10  # bytes of beliefs in one TABLE message


class Disseminator:
    """The base class of `Swim` that builds and queues its outgoing messages."""

    def __init__(self, me: MemberBelief, chance: RandomSource) -> None:
        self.me = me
        self.my_raw = encode(me)
        self.vitals = Vitals(me.key, me.boot, 0, 0, bytes(32), 0, 0, 0.0)
        self.my_vitals_raw = encode(self.vitals)
        self.table = MemberTable(me, chance)
        self._beliefs = Rumours()
        self._others = Rumours()  # vitals
        self._burst = 0  # messages still to send to spread this member's own update
        self._gossiped = -inf
        self._out: list[Effect] = []

    # ----------------------------------------------------------------------------------- rules

    def rule_limit(self) -> int:
        """How many times each member sends a belief.

        With k sends to random members, a fraction e^-k of the members misses the belief (Demers et
        al., "Epidemic algorithms", 1987).
        """
        return CERTAINTY + ceil(log(len(self.table.peers) + 2))

    def rule_first(self, member: Member) -> bytes:
        """The update that a recipient gets first: an accusation against it, if there is one."""
        return member.raw if member.belief.status != ALIVE else b""

    # --------------------------------------------------------------------------------- myself

    def _set_me(self, me: MemberBelief) -> None:
        self.me = me
        self.my_raw = encode(me)
        self.table.set_me(me)

    def _announce_self(self) -> None:
        self._burst = self.rule_limit()

    # --------------------------------------------------------------------------------- telling

    def _gossip_at(self) -> float:
        return self._gossiped + GOSSIP_EVERY if self._burst > 0 or len(self._beliefs) else inf

    def _gossip(self, now: float) -> None:
        self._gossiped = now
        limit = self.rule_limit()
        sent = False
        for member in self.table.sample(FANOUT):
            beliefs = self._beliefs.take(MAX_UPDATE_BYTES, limit, member.belief.key)
            if beliefs or self._burst > 0:
                sent = True
                self._burst -= 1
                self._post(member.belief.address, GOSSIP, 0, 0, beliefs, [])
        if not sent:  # the only peer there is needs no news about itself
            self._burst = 0
            self._beliefs = Rumours()

    def _send_table(self, to: MemberBelief, heard: bytes, wanted: int, *, answer: bool) -> None:
        """Send the members of some buckets, in parts; with `answer`, request the same in return."""
        parts: list[tuple[list[bytes], list[bytes]]] = [([], [])]
        recipient = self.table.members.get(to.key)
        size = 0
        for member in self.table.of_buckets(wanted):
            if size > MAX_TABLE_BYTES:
                parts.append(([], []))
                size = 0
            if member is recipient and member.raw == heard:
                continue  # it knows that of itself
            parts[-1][0].append(member.raw)
            size += len(member.raw)
            if member.vitals is not None and member is not recipient:
                parts[-1][1].append(member.vitals_raw)
        for i, (beliefs, others) in enumerate(parts):
            ask = answer and i == len(parts) - 1
            self._post(to.address, TABLE, 0, (wanted, ask), beliefs, others)

    def _reply(self, kind: int, to: MemberBelief, heard: bytes, serial: int) -> None:
        """Reply, and include the table's belief about the recipient if it differs from its own."""
        member = self.table.members.get(to.key)
        first = b"" if member is None or member.raw == heard else member.raw
        self._send(to.address, kind, serial, 0, first=first, avoid=to.key)

    def _send(
        self,
        address: str,
        kind: int,
        serial: int,
        subject: object,
        *,
        to: Member | None = None,
        first: bytes = b"",
        avoid: int = NOBODY,
        room: int = MAX_UPDATE_BYTES,
    ) -> None:
        """Send a message with piggybacked updates; an accusation against the recipient is first."""
        if to is not None:
            avoid = to.belief.key
            first = self.rule_first(to)
        beliefs: list[bytes] = []
        if first:
            beliefs.append(first)
            room -= len(first)
        others: list[bytes] = []
        if room > 0:
            sent = self._beliefs.take(room, self.rule_limit(), avoid)
            beliefs += sent
            if kind in (PING, ACK):
                room -= sum(map(len, sent)) + 3 * len(sent)
                others = self._others.take(room, VITALS_SENDS, avoid)
        self._post(address, kind, serial, subject, beliefs, others)

    def _post(
        self,
        address: str,
        kind: int,
        serial: int,
        subject: object,
        beliefs: list[bytes],
        others: list[bytes],
    ) -> None:
        message = (
            VERSION, kind, self.my_raw, self.my_vitals_raw, serial, subject,
            tuple(beliefs), tuple(others),
        )  # fmt: skip
        self._out.append(SendGossip(address, message))
