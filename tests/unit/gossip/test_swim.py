"""The SWIM state machine, event by event, and the bytes of its messages.

The `core` under test is node 0. It does no I/O: `handle` and `tick` return effects, such as messages
to send. Times are in seconds. `dfs.gossip.messages` explains beliefs, vitals and message kinds.
"""

import itertools
import random
from pathlib import Path

import pytest

from dfs.base import codec
from dfs.errors import RemoteProtocolError
from dfs.gossip import swim
from dfs.gossip.dissemination import FANOUT, MAX_UPDATE_BYTES
from dfs.gossip.effects import (
    DuplicateNodeSeen,
    LocalVitals,
    MemberChanged,
    OtherMapSeen,
    SendGossip,
)
from dfs.gossip.messages import (
    ACK,
    ALIVE,
    DEAD,
    GOSSIP,
    LEFT,
    NACK,
    PING,
    PING_REQ,
    SUSPECT,
    SYNC,
    TABLE,
    VERSION,
    MemberBelief,
    Vitals,
    check_message,
    decode_belief,
    decode_vitals,
    encode,
    key_number,
    key_role,
    member_key,
)
from dfs.gossip.rumours import Rumours
from dfs.gossip.suspicion import Suspicion, shortest
from dfs.gossip.swim import Swim
from dfs.testing.gossip.mutants import core_class
from tests.support.protocol.gossip import (
    GossipFields,
    address_of,
    altered,
    belief,
    key_of,
    message,
    node_id_of,
    table_subject,
    vitals,
)

GOLDEN = Path(__file__).parents[2] / "data" / "gossip-v1.txt"
INSTANT = 1e-9  # the least step of the clock
INVALID_KEY = 1 << 20


def node(number):
    """A node of the cluster map, as `Swim.configure` takes it."""
    return key_of(number), node_id_of(number), address_of(number)


def a_core(size=5, mutant=None, boot=3, me=0):
    """The started core of node `me`, whose map has the nodes 0 to `size` - 1."""
    core = core_class(mutant)(
        me, "metadata", node_id_of(me), address_of(me), boot, random.Random(1)
    )
    core.start(0.0)
    core.configure([node(i) for i in range(size)], banned=(), now=0.0)
    return core


def ping_from(sender, *, to=0, serial=5, beliefs=()):
    return message(PING, sender=sender, serial=serial, subject=key_of(to), beliefs=beliefs)


def ping_request(*, sender, serial, target):
    """A request that the core relay a probe to node `target`."""
    subject = (key_of(target), address_of(target))
    return message(PING_REQ, sender=sender, serial=serial, subject=subject)


def ack_from_target(ping):
    target = key_number(ping.message.subject)
    return message(ACK, sender=target, serial=ping.message.serial)


def reply_from_relay(kind, ping):
    """An ACK or NACK for the probe, from a node other than its target."""
    relay = 3 if ping.message.subject == key_of(4) else 4
    return message(kind, sender=relay, serial=ping.message.serial)


def sync_from(core):
    """The message with which `core` asks a peer to compare member tables."""
    fields = GossipFields(
        VERSION,
        SYNC,
        belief=core.my_raw,
        vitals=core.my_vitals_raw,
        serial=0,
        subject=core.table.sums(),
        beliefs=(),
        others=(),
    )
    return tuple(fields)


def deliver(core, *beliefs, now=1.0, sender=4):
    """Gossip the beliefs to the core, and return its effects."""
    return core.handle(message(GOSSIP, sender=sender, beliefs=beliefs), now)


def sends(effects, kind=None):
    """The effects that send a message of this kind, or of any. Their messages have named fields."""
    named = [
        SendGossip(effect.address, GossipFields(*effect.message))
        for effect in effects
        if isinstance(effect, SendGossip)
    ]
    if kind is None:
        return named
    return [effect for effect in named if effect.message.kind == kind]


def changes(effects):
    """(node number, old status, new status) for each change of a member."""
    return [(e.member.number, e.old, e.new) for e in effects if isinstance(e, MemberChanged)]


def first_ping(core, until=3.0):
    """Advance the clock until the core sends a PING. Return that effect and the time."""
    now = 0.0
    while now < until:
        now = max(now + INSTANT, core.next_deadline())
        pings = sends(core.tick(now), PING)
        if pings:
            return pings[0], now
    raise AssertionError("no ping")


# ------------------------------------------------------------------------------------- the order


def test_a_key_is_number_and_role():
    assert [member_key(7, "metadata"), member_key(7, "chunk")] == [14, 15]
    assert (key_number(15), key_role(15), key_role(14)) == (7, "chunk", "metadata")


def test_beliefs_win_by_boot_then_incarnation_then_status():
    order = [
        belief(1, ALIVE, boot=1, incarnation=0),
        belief(1, SUSPECT, boot=1, incarnation=0),
        belief(1, DEAD, boot=1, incarnation=0),
        belief(1, LEFT, boot=1, incarnation=0),
        belief(1, ALIVE, boot=1, incarnation=1),
        belief(1, DEAD, boot=1, incarnation=1),
        belief(1, ALIVE, boot=2, incarnation=0),
        belief(1, SUSPECT, boot=2, incarnation=0),
    ]
    for i, held in enumerate(order):
        if held.status >= DEAD:
            continue  # beliefs about unknown members are not adopted
        for j, new in enumerate(order):
            core = a_core()
            deliver(core, held)
            deliver(core, new)
            got = core.table.members[key_of(1)].belief
            assert got == order[max(i, j)], (held, new)


def test_the_death_of_an_unknown_member_is_ignored():
    core = a_core(size=3)
    assert changes(deliver(core, belief(9, DEAD), sender=1)) == [(1, "unknown", "alive")]
    assert core.snapshot(key_of(9)) is None
    assert changes(deliver(core, belief(9), sender=1)) == [(9, "unknown", "alive")]


def test_a_banned_node_is_forgotten_and_refused():
    core = a_core()
    deliver(core, belief(2))
    core.configure([node(i) for i in (0, 1, 3, 4)], banned=[(2, node_id_of(2))], now=1.0)
    assert core.snapshot(key_of(2)) is None
    assert deliver(core, belief(2)) == []
    assert core.handle(ping_from(2, serial=1), now=1.0) == []
    assert core.counts["refused"] == 2


def test_a_number_with_another_node_id_is_refused():
    core = a_core()
    deliver(core, belief(2))
    deliver(core, belief(2, boot=9, node_id=b"x" * 16))
    assert core.snapshot(key_of(2)).node_id == node_id_of(2)
    assert core.counts["refused"] == 1


# -------------------------------------------------------------------------------------- probing


def test_a_silent_peer_is_probed_indirectly_then_suspected_then_declared_dead():
    core = a_core()
    for i in (1, 2, 3, 4):
        deliver(core, now=0.0, sender=i)
    ping, now = first_ping(core)
    target = ping.message.subject
    asked = []
    while core.status(target) == "alive":
        now = max(now + INSTANT, core.next_deadline())
        effects = core.tick(now)
        asked += sends(effects, PING_REQ)
        for other in sends(effects, PING):
            if other.message.subject != target:
                core.handle(ack_from_target(other), now)
    assert len(asked) == swim.RELAYS
    assert {e.message.subject for e in asked} == {(target, ping.address)}
    assert ping.address not in {e.address for e in asked}
    assert core.status(target) == "suspect"
    assert not core.is_up(target)
    # Three more accusers reduce the timeout from its maximum to its minimum.
    longest_timeout = 24.0
    shortest_timeout = 4.0
    suspicion = core._suspicions[target]
    assert suspicion.deadline - now == pytest.approx(longest_timeout)
    for i in [i for i in (1, 2, 3, 4) if key_of(i) != target]:
        deliver(core, belief(key_number(target), SUSPECT, by=key_of(i)), now=now)
    assert suspicion.deadline - now == pytest.approx(shortest_timeout)
    effects = []
    while core.status(target) == "suspect":
        now = max(now + INSTANT, core.next_deadline())
        effects = core.tick(now)
        for other in sends(effects, PING):
            core.handle(ack_from_target(other), now)
    assert now == pytest.approx(suspicion.start + shortest_timeout, abs=0.3)
    assert (key_number(target), "suspect", "dead") in changes(effects)


def test_an_answer_ends_the_probe_even_through_a_relay():
    core = a_core()
    ping, now = first_ping(core)
    core.tick(now + 0.5)  # The PING times out, and the core asks relays.
    core.handle(reply_from_relay(ACK, ping), now + 0.6)
    core.tick(now + 1.0)
    assert core.counts["suspected"] == 0


def test_a_relay_asks_and_passes_the_answer_on():
    core = a_core()
    (ping,) = sends(core.handle(ping_request(sender=1, serial=77, target=2), now=1.0))
    assert ping.address == address_of(2)
    assert ping.message.kind == PING
    assert ping.message.subject == key_of(2)
    (ack,) = sends(core.handle(message(ACK, sender=2, serial=ping.message.serial), now=1.1))
    assert (ack.address, ack.message.kind, ack.message.serial) == (address_of(1), ACK, 77)
    assert ack.message.beliefs[0] == encode(belief(2)), (
        "the update about the unresponsive member comes first"
    )


def test_a_relay_says_that_there_is_no_answer():
    core = a_core()
    core.tick(0.9)
    core.handle(ping_request(sender=1, serial=77, target=2), now=1.0)
    assert core.next_deadline() <= 1.0 + swim.NACK_AFTER
    (nack,) = sends(core.tick(1.0 + swim.NACK_AFTER), NACK)
    assert (nack.address, nack.message.serial) == (address_of(1), 77)


def test_a_ping_for_another_member_is_not_answered():
    core = a_core()
    assert not sends(core.handle(ping_from(1, to=4), now=1.0))
    (ack,) = sends(core.handle(ping_from(1, to=0, serial=5), now=1.0))
    assert (ack.message.kind, ack.message.serial, ack.address) == (ACK, 5, address_of(1))


@pytest.mark.parametrize(("nacks", "awareness"), [(0, 3), (1, 2), (3, 0)])
def test_missing_nacks_lower_the_local_health_of_the_prober(nacks, awareness):
    """`awareness` is 0 when healthy. Each of the three relays that stays silent adds 1."""
    core = a_core()
    ping, now = first_ping(core)
    core.tick(now + 0.5)  # The PING times out, and the core asks relays.
    for _ in range(nacks):
        core.handle(reply_from_relay(NACK, ping), now + 0.9)
    core.tick(now + 1.0)
    assert core.awareness == awareness
    probe = core._probe
    assert probe.ask_at == pytest.approx(now + 1.0 + swim.TIMEOUT * (1 + awareness))
    assert core._probe_at == pytest.approx(now + 1.0 + swim.PROBE * (1 + awareness))


def test_every_peer_is_probed_once_per_round():
    core = a_core(size=9)
    for _ in range(3):
        assert len({core.table.next_peer().belief.key for _ in range(8)}) == 8


# ----------------------------------------------------------------------------- about this member


def test_an_accusation_is_refuted():
    core = a_core(boot=3)
    accusation = belief(0, SUSPECT, incarnation=4, boot=3, by=key_of(1))
    effects = core.handle(ping_from(1, beliefs=[accusation]), now=1.0)
    (ack,) = sends(effects, ACK)
    mine = decode_belief(ack.message.belief)
    assert (mine.incarnation, mine.status) == (5, ALIVE)
    assert core.awareness == 1
    gossiped = [core.tick(1.0 + i / 4) for i in range(1, 20)]
    assert len([e for x in gossiped for e in sends(x, GOSSIP)]) >= core.rule_limit() - FANOUT


def test_an_accusation_of_an_earlier_boot_is_ignored():
    core = a_core(boot=3)
    deliver(core, belief(0, DEAD, incarnation=4, boot=2))
    assert core.me.incarnation == 0


def test_a_suspect_is_notified_first():
    accused = belief(2, SUSPECT, by=key_of(3))
    # The mutant "nobuddy" does not notify suspects.
    for mutant, first in ((None, True), ("nobuddy", False)):
        core = a_core(mutant=mutant)
        deliver(core, accused)
        core._beliefs = Rumours()  # Otherwise the PING could carry the accusation as a rumour.
        for i in range(30):
            pings = [e for e in sends(core.tick(1.0 + i), PING) if e.message.subject == key_of(2)]
            if pings:
                break
        assert (encode(accused) in pings[0].message.beliefs) is first, mutant


def test_a_sender_with_an_outdated_belief_gets_the_current_one():
    core = a_core()
    deliver(core, belief(2, DEAD))
    (ack,) = sends(core.handle(ping_from(2), now=1.0))
    assert ack.message.beliefs[0] == encode(belief(2, DEAD)) or not ack.message.beliefs
    deliver(core, belief(3))
    deliver(core, belief(3, DEAD))
    (ack,) = sends(core.handle(ping_from(3), now=1.0))
    assert ack.message.beliefs[0] == encode(belief(3, DEAD))


@pytest.mark.parametrize(
    "other", [belief(0, boot=4), belief(0, boot=3, address="tcp://10.9.9.9:1")]
)
def test_a_second_process_with_this_identity_ends_this_one(other):
    core = a_core(boot=3)
    (effect,) = [e for e in deliver(core, other) if isinstance(e, DuplicateNodeSeen)]
    assert "another process runs as metadata 0" in effect.reason
    assert core.stopped
    assert core.next_deadline() == float("inf")
    assert core.tick(99.0) == core.handle(ping_from(1), now=99.0) == core.leave() == []


def test_leaving_is_announced_and_stops_the_member():
    core = a_core()
    effects = core.leave()
    assert {e.address for e in sends(effects, GOSSIP)} == {address_of(i) for i in range(1, 5)}
    assert {decode_belief(e.message.belief).status for e in sends(effects)} == {LEFT}
    other = a_core(me=1)
    farewell = message(GOSSIP, sender=0, status=LEFT)
    assert changes(other.handle(farewell, now=1.0)) == [(0, "unknown", "left")]
    assert other.status(key_of(0)) == "dead"
    assert other.snapshot(key_of(0)).status == "left"
    assert not other.is_up(key_of(0))


def test_a_member_that_was_paused_suspects_no_peer():
    # The mutant "sleeper" blames its peers for the silence during its own pause.
    for mutant, suspected in ((None, 0), ("sleeper", 1)):
        core = a_core(mutant=mutant)
        _, now = first_ping(core)
        core.tick(now + 30.0)
        assert core.counts["suspected"] == suspected, mutant


def test_a_suspicion_is_extended_by_a_pause_of_the_observer():
    core = a_core()
    deliver(core, belief(2, SUSPECT, by=key_of(3)), now=0.5)
    core.tick(0.6)
    deadline = core._suspicions[key_of(2)].deadline
    core.tick(100.0)
    assert core.status(key_of(2)) == "suspect"
    assert core._suspicions[key_of(2)].deadline > deadline + 90.0


# ------------------------------------------------------------------------------ tables and maps


def test_tables_that_differ_are_exchanged():
    one, other = a_core(size=40, me=0), a_core(size=40, me=1)
    one.handle(message(GOSSIP, sender=7, beliefs=[belief(i) for i in range(20, 30)]), now=0.5)
    sync = sync_from(other)
    tables = sends(one.handle(sync, now=1.0), TABLE)
    _buckets, wants_answer = tables[-1].message.subject
    assert wants_answer is True
    for table in tables:
        back = sends(other.handle(tuple(table.message), now=1.0), TABLE)
    _buckets, wants_answer = back[-1].message.subject
    assert wants_answer is False
    for answer in back:
        one.handle(tuple(answer.message), now=1.0)
    assert [other.status(key_of(i)) for i in (7, 20, 29)] == ["alive"] * 3
    assert one.table.sums() == other.table.sums()
    again = sync_from(other)
    assert not sends(one.handle(again, now=2.0), TABLE), "equal tables are not sent"


def test_a_newcomer_asks_for_tables_more_than_once():
    """The first peer to answer may be just as new."""
    core, asked = a_core(), []
    for step in range(220):
        now = step / 10
        out = core.tick(now)
        if sends(out, SYNC):
            asked.append(now)
        if now == 2.0:
            core.handle(message(GOSSIP, sender=1), now)
    pauses = [b - a for a, b in itertools.pairwise(asked)]
    assert pauses[:6] == pytest.approx([1, 1, 1, 2, 4, 8], rel=0.3)


def test_messages_other_than_tables_are_small():
    core = a_core(size=5)
    for i in range(5, 200):
        deliver(core, belief(i), now=0.1)
        core.handle(message(GOSSIP, sender=4, others=[vitals(i)]), now=0.1)
    for effect in sends(core.tick(1.5)) + sends(core.handle(ping_from(1), now=1.6)):
        size = len(codec.pack(effect.message))
        assert size < MAX_UPDATE_BYTES + 400
        if effect.message.kind in (PING, ACK, GOSSIP):
            assert size > MAX_UPDATE_BYTES - 200, "many rumours are pending"


def test_dead_members_of_the_map_are_kept_and_others_eventually_forgotten():
    core = a_core()
    for i in (2, 9):
        deliver(core, belief(i))
        deliver(core, belief(i, DEAD))
    now = 1.0
    while now < swim.DEAD_KEEP + 100:
        now = max(now + 0.25, core.next_deadline())
        for ping in sends(core.tick(now), PING):
            core.handle(ack_from_target(ping), now)
        if now < swim.DEAD_KEEP - 100:
            assert core.status(key_of(9)) == "dead"
    assert core.snapshot(key_of(9)) is None
    assert core.status(key_of(2)) == "dead"


def test_another_map_is_reported_and_not_too_often():
    core = a_core()
    core.refresh(LocalVitals(epoch=5, digest=b"m" * 32, total=1, free=1, load=0.0), now=0.0)

    def hear(epoch, digest, now):
        raw = encode(vitals(1, heartbeat=int(now * 100), epoch=epoch, digest=digest))
        sent = altered(message(GOSSIP, sender=1), vitals=raw)
        return [(e.epoch, e.digest) for e in core.handle(sent, now) if isinstance(e, OtherMapSeen)]

    assert hear(epoch=5, digest=b"m" * 32, now=1.0) == []
    assert hear(epoch=4, digest=b"x" * 32, now=2.0) == []
    assert hear(epoch=5, digest=b"x" * 32, now=3.0) == [(5, b"x" * 32)]
    assert hear(epoch=6, digest=b"y" * 32, now=3.1) == [(6, b"y" * 32)]
    assert hear(epoch=6, digest=b"y" * 32, now=3.2) == []
    assert hear(epoch=6, digest=b"y" * 32, now=4.2) == [(6, b"y" * 32)]


# ---------------------------------------------------------------------------------- small parts


def test_rumours_are_ordered_by_fewest_transmissions_then_newest():
    """Each rumour here needs 13 bytes of `room`, and is sent at most `limit` times."""
    rumours = Rumours()
    for key, raw in ((1, b"a" * 10), (2, b"b" * 10), (3, b"c" * 10)):
        rumours.add(key, raw)
    assert rumours.take(room=26, limit=3) == [b"c" * 10, b"b" * 10]
    assert rumours.take(room=13, limit=3) == [b"a" * 10]
    rumours.add(2, b"d" * 10)
    assert rumours.take(room=100, limit=3, avoid=1) == [b"d" * 10, b"c" * 10]
    seen = [rumours.take(room=1000, limit=3) for _ in range(4)]
    assert [len(x) for x in seen] == [3, 2, 0, 0]
    assert len(rumours) == 0


def test_a_suspicion_is_shorter_for_every_new_accuser():
    suspicion = Suspicion(now=10.0, by=1, low=4.0, members=50)
    seen = [suspicion.deadline]
    for by in (1, 2, 2, 3, 4, 5):
        suspicion.confirm(by)
        seen.append(suspicion.deadline)
    one_accuser, first_repeats, two, second_repeats, three, four, five = seen
    assert one_accuser == first_repeats == 34.0  # now + 6 * low
    assert two == second_repeats == pytest.approx(24.0)
    assert three < second_repeats
    assert four == five == 14.0  # now + low
    assert Suspicion(now=0.0, by=1, low=4.0, members=2).deadline == 4.0, (
        "no other member can confirm"
    )
    assert [shortest(n) for n in (2, 10, 100, 1000)] == [4.0, 4.0, 8.0, pytest.approx(12.0)]


BAD = [
    (),
    (2, PING),  # an unknown version
    ping_from(1)[:-1],  # a missing field
    message(kind=9, sender=1),
    ping_from(1, serial=-1),
    message(PING, sender=1, serial=5, subject=(1, 2)),  # not a key
    message(PING, sender=1, serial=5, subject=INVALID_KEY),
    message(PING_REQ, sender=1, serial=5, subject=(key_of(2), "nowhere")),
    message(SYNC, sender=1, subject=b"short"),
    message(TABLE, sender=1, subject=table_subject(buckets=1, wants_answer=2)),  # not a bool
    altered(message(GOSSIP, sender=1), beliefs=("text",)),
    altered(message(GOSSIP, sender=1), belief=b"\xc1"),  # undecodable
    altered(message(GOSSIP, sender=1), vitals=encode(vitals(2))),  # not the sender's
    message(GOSSIP, sender=1, beliefs=[belief(2, status=7)]),
    message(GOSSIP, sender=1, beliefs=[belief(2, node_id=b"short")]),
    message(GOSSIP, sender=1, beliefs=[belief(2, address="x")]),
    message(GOSSIP, sender=1, beliefs=[belief(2, key=INVALID_KEY)]),
    message(GOSSIP, sender=1, beliefs=[belief(2, incarnation=True)]),
    message(GOSSIP, sender=1, others=[vitals(2, digest=b"")]),
]


@pytest.mark.parametrize("bad", BAD)
def test_malformed_messages_are_refused(bad):
    core = a_core()
    with pytest.raises(RemoteProtocolError):
        core.handle(bad, now=1.0)


def golden():
    """(name, value) of everything that travels, in its first version."""
    buckets = bytes(range(256)) * 2
    accused = MemberBelief(
        key=9,
        node_id=bytes(range(16)),
        address="unix:///run/dfs/c4",
        boot=1 << 40,
        incarnation=3,
        status=SUSPECT,
        by=14,
    )
    gossiped = [belief(1), accused, belief(2, LEFT, incarnation=2, boot=7)]
    large_vitals = Vitals(
        key=9,
        boot=3,
        heartbeat=70000,
        epoch=12,
        digest=bytes(range(32)),
        total=1 << 42,
        free=1 << 41,
        load=0.25,
    )
    updates = {"beliefs": gossiped, "others": [vitals(2)]}
    some_buckets = table_subject(buckets=(1 << 63) | 5, wants_answer=True)
    return [
        ("claim", belief(1)),
        ("accusation", accused),
        ("vitals", large_vitals),
        ("ping", message(PING, sender=1, serial=300, subject=accused.key, **updates)),
        ("ack", message(ACK, sender=1, serial=300, beliefs=gossiped)),
        ("nack", message(NACK, sender=1, serial=300)),
        (
            "ping_req",
            message(PING_REQ, sender=1, serial=301, subject=(accused.key, accused.address)),
        ),
        ("gossip", message(GOSSIP, sender=1, beliefs=gossiped)),
        ("sync", message(SYNC, sender=1, subject=buckets)),
        ("table", message(TABLE, sender=1, subject=some_buckets, **updates)),
    ]


def test_the_bytes_of_version_1_stay_as_they_are():
    lines = [x for x in GOLDEN.read_text().splitlines() if x and not x.startswith("#")]
    kept = dict(line.split(" ", 1) for line in lines)
    assert kept == {name: codec.pack(value).hex() for name, value in golden()}
    for name, text in kept.items():
        value = codec.unpack(bytes.fromhex(text))
        if name in ("claim", "accusation"):
            assert encode(decode_belief(bytes.fromhex(text))).hex() == text
        elif name == "vitals":
            assert encode(decode_vitals(bytes.fromhex(text))).hex() == text
        else:
            check_message(value)


def test_boot_must_be_counted():
    with pytest.raises(ValueError, match="boot"):
        Swim(0, "metadata", bytes(16), "tcp://h:1", boot=0, chance=random.Random(1))


@pytest.mark.parametrize(("late", "period"), [(0.01, 1.0), (0.3, 1.3)])
def test_only_a_probe_that_is_clearly_late_postpones_the_next_one(late, period):
    core = a_core()
    due = core.next_probe_at
    core.tick(due + late)
    assert core.next_probe_at == pytest.approx(due + period)
