"""The sans-IO state machine of one member in SWIM, with the Lifeguard extensions.

Events (`tick`, `handle`, `refresh`, `configure`, `leave`) go in and effects come out. The caller
supplies the monotonic time and the randomness.

- Each second, the member probes one peer. After half a second without a reply, it asks three others
  to probe that peer. If they fail too, the peer is *suspect*, and later *dead* unless it refutes
  that.
- Updates are piggybacked on all messages, and gossiped to three peers four times a second.
- Every 30 s, two members compare digests of their tables and exchange the differences.
- Dead members are contacted occasionally, so that a network partition heals.
- Lifeguard: a member that is slow itself waits longer before it accuses (`awareness`), a suspect is
  notified first, and independent accusers shorten the timeout (`suspicion.py`).
- A member that was paused, for example by SIGSTOP, does not blame others for the gap.

The `rule_*` methods are the decisions that the simulator's mutants override.

A *member* is one daemon, and its *key* combines its node number and role. `messages.py` defines
beliefs, vitals, boot numbers and the layout of a message. `raw` is a belief or vitals in encoded
form. Statuses are ordered: ALIVE < SUSPECT < DEAD < LEFT. A deadline of `inf` is not set.
"""

from collections.abc import Iterable
from math import inf

from dfs.errors import RemoteProtocolError
from dfs.gossip.dissemination import FANOUT, MAX_UPDATE_BYTES, Disseminator
from dfs.gossip.effects import (
    DuplicateNodeSeen,
    Effect,
    LocalVitals,
    MemberChanged,
    MemberSnapshot,
    OtherMapSeen,
    snapshot_of,
    status_of,
)
from dfs.gossip.member_table import Member, RandomSource, outranks
from dfs.gossip.messages import (
    ACK,
    ALIVE,
    DEAD,
    GOSSIP,
    LEFT,
    NACK,
    NOBODY,
    PING,
    PING_REQ,
    SUSPECT,
    SYNC,
    TABLE,
    MemberBelief,
    Message,
    Vitals,
    check_message,
    decode_belief,
    decode_vitals,
    encode,
    key_role,
    show,
)
from dfs.gossip.suspicion import Suspicion, shortest

PROBE = 1.0  # seconds between probes, for a member that is not slow itself
TIMEOUT = 0.5  # seconds to answer a PING before others are asked
NACK_AFTER = 0.4  # seconds after which a relay reports that it got no reply
RELAYS = 3  # members that are asked for an indirect probe
SYNC_EVERY = 30.0  # seconds between comparisons of tables
JOIN_EVERY = 1.0  # seconds between attempts to join; doubled up to SYNC_EVERY
DEAD_PROBE_INTERVAL = 10.0  # seconds between attempts to contact a dead member
DEAD_KEEP = 3600.0  # seconds a dead member is remembered that the map does not name
VITALS_EVERY = 10.0  # seconds between vitals, in clusters of up to 50
VITALS_RATE = 5.0  # vitals per second in the whole of a larger cluster
AWARE_MAX = 8  # the upper limit of `Swim.awareness`
TIMER_SLACK = 0.05  # seconds by which a probe may be late without postponing the next one
STALL_THRESHOLD = 0.5  # seconds late from which a tick means that this process was not running
EPOCH_REPORT_INTERVAL = 1.0  # seconds after which the same foreign map is reported again
FORWARDS_MAX = 1024  # PING_REQs under way for others


class _Probe:
    """The state of one probe, which is first direct and then indirect."""

    __slots__ = ("acked", "ask_at", "expected", "key", "nacks", "serial")

    def __init__(self, key: int, serial: int, ask_at: float) -> None:
        self.key = key
        self.serial = serial
        self.ask_at = ask_at  # when others are asked; inf once they are, or once it answered
        self.acked = False
        self.expected = 0  # the relays that were asked
        self.nacks = 0  # the relays that have reported no reply from the target


class Swim(Disseminator):
    """One member's failure detector and view of the membership."""

    def __init__(
        self, number: int, role: str, node_id: bytes, address: str, boot: int, chance: RandomSource
    ) -> None:
        """Alone until `configure` names others; `boot` >= 1 must be higher at every start."""
        if boot < 1:
            raise ValueError(f"boot must be at least 1, not {boot}")
        key = number * 2 + (role != key_role(0))  # as in `member_key`
        super().__init__(MemberBelief(key, node_id, address, boot, 0, ALIVE, NOBODY), chance)
        self.awareness = 0  # 0: healthy; each step makes one probe period longer
        self.joined = False  # a message from another member has arrived
        self.stopped = ""  # why this member has stopped; "" while it runs
        self.refresh_at = 0.0  # when `refresh` is wanted
        self.counts = dict.fromkeys(
            ("probes", "indirect", "failed", "suspected", "declared", "refuted", "refused",
             "misdirected", "pauses", "syncs", "tables"), 0,
        )  # fmt: skip
        self._chance = chance
        self._usurped = False  # another process runs with this member's identity
        self._banned: dict[bytes, int] = {}  # node ID -> number, of removed nodes
        self._suspicions: dict[int, Suspicion] = {}
        # The probes that this member relays, by the serial of its own PING, oldest first: (time for
        # the NACK, requester's address, requester's serial, target's key).
        self._forwards: dict[int, tuple[float, str, int, int]] = {}
        self._probe: _Probe | None = None
        self._serial = 0
        self._reported_map = (0, b"", -inf)  # epoch, digest and time of the last `OtherMapSeen`
        self._sync_pause = JOIN_EVERY
        self._paused_from = self._paused_until = -inf  # the last pause of this process
        self._probe_at = self._sync_at = self._contact_dead_at = self._beat_at = inf

    # ---------------------------------------------------------------------------------- events

    def start(self, now: float) -> None:
        """Begin; the first effects come from `tick(now)`."""
        self._probe_at = now + PROBE * self._chance.random()
        self._sync_at = now
        self._contact_dead_at = now + DEAD_PROBE_INTERVAL * self._chance.random()
        self.refresh_at = now
        self._announce_self()

    def configure(
        self,
        seeds: Iterable[tuple[int, bytes, str]],
        banned: Iterable[tuple[int, bytes]],
        now: float,
    ) -> list[Effect]:
        """Apply the cluster map: its members as (key, node ID, address), and its removed nodes.

        Unknown members are assumed to be alive and are probed. Removed nodes are forgotten and
        refused.
        """
        out: list[Effect] = []
        self._out = out
        self._banned = {node_id: number for number, node_id in banned}
        for key, member in list(self.table.members.items()):
            member.mapped = False
            if member.belief.node_id in self._banned:
                self._forget(key)
        for key, node_id, address in seeds:
            if key == self.me.key:
                continue
            known = self.table.members.get(key)
            if known is not None and known.belief.node_id != node_id:
                self._forget(key)
                known = None
            if known is None:
                known = self.table.assume(key, node_id, address, now)
            known.mapped = True
        return out

    def refresh(self, info: LocalVitals, now: float) -> None:
        """Update this member's vitals; call it when the map changes and at `refresh_at`."""
        old = self.vitals
        self.vitals = Vitals(old.key, old.boot, old.heartbeat + 1, *info)
        self.my_vitals_raw = encode(self.vitals)
        self.refresh_at = now + max(VITALS_EVERY, len(self.table.peers) / VITALS_RATE)
        if (info.epoch, info.digest) != (old.epoch, old.digest):
            self._announce_self()

    def handle(self, message: tuple[object, ...], now: float) -> list[Effect]:
        """Process a message; raises `RemoteProtocolError` if it is malformed."""
        out: list[Effect] = []
        self._out = out
        if self.stopped:
            return out
        message = check_message(message)
        _, kind, raw, vitals_raw, _, _, beliefs, others = message
        belief = decode_belief(raw)
        key = belief.key
        if key == self.me.key:
            self._about_me(belief)
            return out
        if belief.node_id in self._banned:
            self.counts["refused"] += 1
            return out
        vitals = decode_vitals(vitals_raw)
        if vitals.key != key:
            raise RemoteProtocolError(f"{show(key)} sent the vitals of {show(vitals.key)}")
        self.joined = True
        relay = kind != TABLE
        self._learn(raw, now, relay=True)
        self._learn_vitals(vitals_raw, relay=True)
        self._compare_map(vitals, belief.address, now)
        for item in beliefs:
            self._learn(item, now, relay=relay)
        for item in others:
            self._learn_vitals(item, relay=relay)
        if not self._usurped:
            self._serve(belief, message, now)
        return out

    def _serve(self, belief: MemberBelief, message: Message, now: float) -> None:
        _, kind, raw, _, serial, subject, _, _ = message
        if kind == PING:
            if subject == self.me.key:
                self._reply(ACK, belief, raw, serial)
            else:
                self.counts["misdirected"] += 1
        elif kind == ACK:
            self._acked(belief.key, serial, now)
        elif kind == NACK:
            probe = self._probe
            if probe is not None and probe.serial == serial:
                probe.nacks += 1
        elif kind == PING_REQ:
            self._forward(belief, serial, subject, now)
        elif kind == SYNC:
            differing = self.table.differing(subject)
            if differing:
                self._send_table(belief, raw, differing, answer=True)
        elif kind == TABLE:
            self.counts["tables"] += 1
            if subject[1]:  # The subject is (buckets, whether to answer).
                self._send_table(belief, raw, subject[0], answer=False)

    def tick(self, now: float) -> list[Effect]:
        """Time has passed; do what is due."""
        out: list[Effect] = []
        self._out = out
        if self.stopped:
            return out
        late = now - self._watch_at()
        if late > STALL_THRESHOLD:
            self._paused_from, self._paused_until = now - late, now
            self._slept(late)
        # A tick is due at least this often, even when probes are slower, so that a pause is
        # noticed.
        self._beat_at = now + PROBE
        probe = self._probe
        if now >= self._probe_at:
            self._finish_probe(now)
            self._start_probe(now)
        elif probe is not None and now >= probe.ask_at:
            self._ask_others(probe)
        for serial, (deadline, address, their_serial, _) in list(self._forwards.items()):
            if now >= deadline:
                del self._forwards[serial]
                self._send(address, NACK, their_serial, 0, room=0)
        for key, suspicion in list(self._suspicions.items()):
            if now >= suspicion.deadline:
                self._declare_dead(key, now)
        if now >= self._gossip_at():
            self._gossip(now)
        if now >= self._sync_at:
            self._sync(now)
        if now >= self._contact_dead_at:
            self._contact_dead(now)
        return out

    def next_deadline(self) -> float:
        """When `tick` is due, in monotonic seconds; an event may bring it forward."""
        if self.stopped:
            return inf
        found = min(self._watch_at(), self._sync_at, self._gossip_at())
        if self.table.dead:
            found = min(found, self._contact_dead_at)
        if self._forwards:
            found = min(found, next(iter(self._forwards.values()))[0])
        return found

    def _watch_at(self) -> float:
        """The next failure-detection deadline; missing it means that this process was paused."""
        found = min(self._beat_at, self._probe_at)
        if self._probe is not None:
            found = min(found, self._probe.ask_at)
        if self._suspicions:
            found = min(found, min(s.deadline for s in self._suspicions.values()))
        return found

    def recent_pause(self, now: float) -> float:
        """The seconds for which this process has stood still just now, at least."""
        overdue = now - self._watch_at()  # The tick that notices the pause may come after the call.
        if now - self._paused_until < STALL_THRESHOLD:
            return max(overdue, self._paused_until - self._paused_from)
        return 0.0 if self.stopped else max(0.0, overdue)

    def leave(self) -> list[Effect]:
        """Announce the departure to some peers, which spread it, and then stop."""
        out: list[Effect] = []
        self._out = out
        if not self.stopped:
            self._set_me(self.me._replace(status=LEFT))
            for member in self.table.sample(max(FANOUT, self.rule_limit())):
                self._send(member.belief.address, GOSSIP, 0, 0, to=member)
            self.stopped = "left"
        return out

    # ----------------------------------------------------------------------------------- views

    @property
    def next_probe_at(self) -> float:
        """When the next probe begins, in monotonic seconds."""
        return self._probe_at

    def shares_map_with(self, address: str) -> bool:
        """Whether a live member at `address` announces the same cluster map as this one.

        A member whose own probes fail cannot tell: the others may have removed it from their map.
        """
        if self.stopped or self.awareness:
            return False
        for member in self.table.members.values():
            if member.belief.address == address and member.belief.status == ALIVE:
                return member.vitals is not None and member.vitals.digest == self.vitals.digest
        return False

    def status(self, key: int) -> str:
        """Of a member: "alive", "suspect", "dead" (or left), "unknown" (never heard of)."""
        if key == self.me.key:
            return "alive"
        member = self.table.members.get(key)
        text = "unknown" if member is None else status_of(member)
        return "dead" if text == "left" else text

    def is_up(self, key: int) -> bool:
        """Whether a member is alive or not yet probed.

        A suspect is not up, because the caller wants a node that replies quickly.
        """
        member = self.table.members.get(key)
        return key == self.me.key or (member is not None and member.belief.status == ALIVE)

    def snapshot(self, key: int) -> MemberSnapshot | None:
        """One member other than this one; None if it is not known."""
        member = self.table.members.get(key)
        return None if member is None else snapshot_of(member)

    def members(self) -> tuple[MemberSnapshot, ...]:
        """All members other than this one, by key."""
        members = self.table.members
        return tuple(snapshot_of(members[key]) for key in sorted(members))

    def cut_links(self) -> dict[int, float]:
        """The keys of the peers that answer only through relays, with the seconds observed."""
        cuts = ((peer.belief.key, peer.cut) for peer in self.table.peers if peer.cut is not None)
        return {key: last - first for key, (first, last) in cuts}

    def statistics(self) -> dict[str, int]:
        """Counters, and the number of members in each state."""
        return {
            **self.counts,
            "members": len(self.table.members),
            "up": len(self.table.peers) - len(self._suspicions),
            "suspect": len(self._suspicions),
            "dead": len(self.table.dead),
            "rumours": len(self._beliefs),
            "awareness": self.awareness,
            "incarnation": self.me.incarnation,
        }

    # ----------------------------------------------------------------------------------- rules

    def rule_relays(self) -> int:
        """The number of members that are asked for an indirect probe."""
        return RELAYS

    def rule_suspicion(self) -> float:
        """Seconds of the shortest suspicion."""
        return shortest(len(self.table.peers) + 1)

    def rule_refuted(self, belief: MemberBelief) -> int:
        """The incarnation with which this member refutes a belief about itself."""
        return max(self.me.incarnation, belief.incarnation) + 1

    def rule_outranks(self, new: MemberBelief, old: MemberBelief) -> bool:
        """Whether a belief replaces one about the same member."""
        return outranks(new, old)

    def rule_usurps(self, belief: MemberBelief) -> bool:
        """Whether a belief about this member comes from another process with its identity."""
        return belief.boot > self.me.boot or (
            belief.boot == self.me.boot and belief.address != self.me.address
        )

    def rule_keeps(self, member: Member, now: float) -> bool:
        """Whether a member that is gone is still remembered."""
        return member.mapped or now - member.since < DEAD_KEEP

    def rule_slow(self, change: int) -> None:
        """Raise or lower `awareness` after this member was late or on time."""
        self.awareness = min(AWARE_MAX, max(0, self.awareness + change))

    # -------------------------------------------------------------------------------- learning

    def _learn(self, raw: bytes, now: float, *, relay: bool) -> None:
        """Take in a belief if it is news. With `relay`, it is also gossiped to others."""
        belief = decode_belief(raw)
        key = belief.key
        member = self.table.members.get(key)
        if member is None:
            if key == self.me.key:
                self._about_me(belief)
            elif belief.node_id in self._banned:
                self.counts["refused"] += 1
            elif belief.status < DEAD:
                self._adopt(belief, raw, now, relay=relay)
            return
        if raw == member.raw:
            return
        old = member.belief
        if belief.node_id != old.node_id:
            self.counts["refused"] += 1
        elif self.rule_outranks(belief, old):
            # A table entry for a previously unknown member is not news to other members.
            self._adopt(belief, raw, now, relay=relay or old.boot > 0)
        elif (
            belief.status == SUSPECT == old.status
            and belief.incarnation == old.incarnation
            and belief.boot == old.boot
            and self._suspicions[key].confirm(belief.by)
        ):
            self._beliefs.add(key, raw)

    def _adopt(self, belief: MemberBelief, raw: bytes, now: float, *, relay: bool) -> None:
        key = belief.key
        member = self.table.members.get(key)
        old = "unknown" if member is None else status_of(member)
        boot = 0 if member is None else member.belief.boot
        member = self.table.set(belief, raw, now)
        if belief.status == SUSPECT:
            self._suspicions[key] = Suspicion(
                now, belief.by, self.rule_suspicion(), len(self.table.peers) + 1
            )
        else:
            self._suspicions.pop(key, None)
        if belief.status >= DEAD:
            self._others.discard(key)
        if relay:
            self._beliefs.add(key, raw)
        new = status_of(member)
        if old != new or boot != belief.boot:
            self._out.append(MemberChanged(snapshot_of(member), old, new))

    def _about_me(self, belief: MemberBelief) -> None:
        """Refute an accusation, or stop if another process has this member's identity."""
        me = self.me
        if belief.node_id != me.node_id:
            self.counts["refused"] += 1
        elif self.rule_usurps(belief):
            self.stopped = (
                f"another process runs as {show(me.key)}: at {belief.address}, boot {belief.boot}; "
                f"this one is at {me.address}, boot {me.boot}. Stop one of them; if there is only "
                "one, its data directory was replaced by an older copy"
            )
            self._usurped = True
            self._out.append(DuplicateNodeSeen(self.stopped))
        elif belief.boot == me.boot and (belief.incarnation, belief.status) > (
            me.incarnation,
            me.status,
        ):
            self.counts["refuted"] += 1
            self.rule_slow(+1)
            self._set_me(me._replace(incarnation=self.rule_refuted(belief)))
            self._announce_self()

    def _learn_vitals(self, raw: bytes, *, relay: bool) -> None:
        vitals = decode_vitals(raw)
        member = self.table.members.get(vitals.key)
        if member is None or raw == member.vitals_raw:
            return
        old = member.vitals
        if old is not None and (vitals.boot, vitals.heartbeat) <= (old.boot, old.heartbeat):
            return
        member.vitals = vitals
        member.vitals_raw = raw
        if relay:
            self._others.add(vitals.key, raw)

    def _compare_map(self, theirs: Vitals, address: str, now: float) -> None:
        mine = self.vitals
        if theirs.epoch < mine.epoch or not mine.epoch:
            return
        if theirs.epoch == mine.epoch and theirs.digest == mine.digest:
            return
        epoch, digest, when = self._reported_map
        if (epoch, digest) == (theirs.epoch, theirs.digest) and now - when < EPOCH_REPORT_INTERVAL:
            return
        self._reported_map = (theirs.epoch, theirs.digest, now)
        self._out.append(OtherMapSeen(address, theirs.epoch, theirs.digest))

    def _forget(self, key: int) -> None:
        self.table.forget(key)
        self._suspicions.pop(key, None)
        self._beliefs.discard(key)
        self._others.discard(key)

    # --------------------------------------------------------------------------------- probing

    def _start_probe(self, now: float) -> None:
        slow = 1 + self.awareness
        # Timers always fire a little late. The probes must not drift for that reason, because other
        # timers of the daemon are aligned with them.
        began = self._probe_at if now - self._probe_at < TIMER_SLACK else now
        self._probe_at = began + PROBE * slow
        member = self.table.next_peer()
        if member is None:
            self._probe = None
            return
        key = member.belief.key
        self.counts["probes"] += 1
        self._serial = serial = self._serial + 1
        self._probe = _Probe(key, serial, now + TIMEOUT * slow)
        self._send(member.belief.address, PING, serial, key, to=member)

    def _ask_others(self, probe: _Probe) -> None:
        probe.ask_at = inf
        target = self.table.members.get(probe.key)
        if target is None:
            return
        relays = self.table.sample(self.rule_relays(), avoid=probe.key)
        probe.expected = len(relays)
        self.counts["indirect"] += 1
        subject = (probe.key, target.belief.address)
        for member in relays:
            self._send(member.belief.address, PING_REQ, probe.serial, subject, to=member)

    def _finish_probe(self, now: float) -> None:
        """End the current probe, and suspect its target if no ACK arrived."""
        probe = self._probe
        self._probe = None
        if probe is None or probe.acked:
            return
        self.counts["failed"] += 1
        # Relays that did not even say "no answer" speak for a fault on this side.
        self.rule_slow(max(0, probe.expected - probe.nacks) if probe.expected else 1)
        member = self.table.members.get(probe.key)
        if member is None or member.belief.status > SUSPECT:
            return
        self.counts["suspected"] += 1
        belief = member.belief._replace(status=SUSPECT, by=self.me.key)
        self._learn(encode(belief), now, relay=True)

    def _acked(self, key: int, serial: int, now: float) -> None:
        member = self.table.members.get(key)
        if member is not None:  # Even a late ACK shows that the link works in both directions.
            member.cut = None
        probe = self._probe
        if probe is not None and probe.serial == serial:
            if not probe.acked:
                probe.acked = True
                probe.ask_at = inf
                self.rule_slow(-1)
                if key != probe.key and (target := self.table.members.get(probe.key)):
                    since, _ = target.cut or (now, now)
                    target.cut = (since, now)
            return
        forward = self._forwards.get(serial)
        if forward is not None and forward[3] == key:
            del self._forwards[serial]
            first = b"" if member is None else member.raw
            self._send(forward[1], ACK, forward[2], 0, first=first)

    def _forward(
        self, origin: MemberBelief, serial: int, subject: tuple[int, str], now: float
    ) -> None:
        key, address = subject
        if len(self._forwards) >= FORWARDS_MAX:
            return
        self._serial = mine = self._serial + 1
        self._forwards[mine] = (now + NACK_AFTER, origin.address, serial, key)
        self._send(address, PING, mine, key, to=self.table.members.get(key))

    def _declare_dead(self, key: int, now: float) -> None:
        member = self.table.members[key]
        self.counts["declared"] += 1
        belief = member.belief._replace(status=DEAD, by=self.me.key)
        self._adopt(belief, encode(belief), now, relay=True)

    def _slept(self, late: float) -> None:
        """Discount a pause of this process, so that no member is blamed for it."""
        self.counts["pauses"] += 1
        self.rule_slow(+1)
        if self._probe is not None:
            self._probe.acked = True
            self._probe.ask_at = inf
        for suspicion in self._suspicions.values():
            suspicion.postpone(late)

    # ------------------------------------------------------------------------------- comparing

    def _sync(self, now: float) -> None:
        count = FANOUT
        if self.joined:  # the first peer to reply may be new too, and know few members
            count = 1
            self._sync_pause = min(2 * self._sync_pause, SYNC_EVERY)
        self._sync_at = now + self._sync_pause * (0.8 + 0.4 * self._chance.random())
        for member in self.table.sample(count):
            self._send_sync(member)
        for key, member in list(self.table.members.items()):
            if member.belief.status >= DEAD and not self.rule_keeps(member, now):
                self._forget(key)

    def _send_sync(self, member: Member) -> None:
        self.counts["syncs"] += 1
        sums = self.table.sums()
        self._send(
            member.belief.address, SYNC, 0, sums, to=member, room=MAX_UPDATE_BYTES - len(sums)
        )

    def _contact_dead(self, now: float) -> None:
        """Possibly contact a dead member; the whole cluster contacts each about once a second."""
        self._contact_dead_at = now + DEAD_PROBE_INTERVAL * (0.8 + 0.4 * self._chance.random())
        some = self.table.some_dead()
        share = DEAD_PROBE_INTERVAL * len(self.table.dead) / (len(self.table.peers) + 1)
        if some is not None and self._chance.random() < share:
            self._send_sync(some)
