"""Builders of gossip messages between metadata nodes, with names for their fields.

Builders take node numbers. Messages and `Swim` identify a member by its key: `key_of(number)`.
`dfs.gossip.messages` explains the fields. Their order is repeated here, so that a change of the
wire format fails the tests.
"""

from collections import namedtuple

from dfs.gossip.messages import ALIVE, NOBODY, VERSION, MemberBelief, Vitals, encode

# `belief` and `vitals` are the sender's own. `beliefs` and `others` (vitals) concern other members.
GossipFields = namedtuple(
    "GossipFields", "version kind belief vitals serial subject beliefs others"
)


def key_of(number):
    return number * 2


def node_id_of(number):
    return bytes([number]) * 16


def address_of(number):
    return f"tcp://10.0.0.{number}:1"


def belief(number, status=ALIVE, *, incarnation=0, boot=1, by=NOBODY, **overrides):
    """A belief about node `number`. `by` is the key of the accuser."""
    usual = MemberBelief(
        key_of(number), node_id_of(number), address_of(number), boot, incarnation, status, by
    )
    return usual._replace(**overrides)


def vitals(number, *, heartbeat=1, epoch=1, digest=bytes(32), boot=1):
    return Vitals(key_of(number), boot, heartbeat, epoch, digest, total=100, free=50, load=0.5)


def message(kind, *, sender, serial=0, subject=0, beliefs=(), others=(), status=ALIVE):
    """A plain tuple, as it arrives from the wire. `status` is the sender's own."""
    fields = GossipFields(
        version=VERSION,
        kind=kind,
        belief=encode(belief(sender, status)),
        vitals=encode(vitals(sender)),
        serial=serial,
        subject=subject,
        beliefs=tuple(map(encode, beliefs)),
        others=tuple(map(encode, others)),
    )
    return tuple(fields)


def altered(original, **fields):
    """A copy of a message with other values in some fields."""
    return tuple(GossipFields(*original)._replace(**fields))


def table_subject(*, buckets, wants_answer):
    """The subject of a TABLE message. `buckets` is a bit mask."""
    return (buckets, wants_answer)
