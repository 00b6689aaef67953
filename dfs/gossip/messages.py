"""The messages of the SWIM protocol, and the two kinds of update that they carry.

- A `MemberBelief` states that a member is alive, suspect, dead or has left. The belief with the
  higher (boot, incarnation, status) wins. Only the member itself raises its incarnation, to refute
  a belief, and its boot number, by restarting.
- `Vitals` are a member's own report of its map, disk and load, ordered by (boot, heartbeat).

Each update is encoded once and forwarded as the same bytes. A message is a `dfs.base.codec` tuple:

    (version, kind, belief, vitals, serial, subject, beliefs, vitals of others)

`belief` and `vitals` are the sender's own, so that the receiver always learns of the sender.

    kind      subject                                  meaning
    PING      key of the member that is meant          answer with ACK
    ACK       0                                        `serial` of the PING or PING_REQ
    NACK      0                                        the target of that PING_REQ did not reply
    PING_REQ  (key, address)                           PING the target, answer ACK or NACK
    GOSSIP    0                                        only the beliefs
    SYNC      512 bytes, a digest per bucket           send TABLE for the differing buckets
    TABLE     (64 bits: buckets, whether to answer)    all that the sender knows of those buckets

Sources: Das, Gupta, Motivala, "SWIM" (2002); Dadgar, Phillips, Currey, "Lifeguard" (2017).
"""

from functools import lru_cache
from typing import Any, NamedTuple, TypeGuard

from dfs.base import codec
from dfs.base.ids import NODE_BITS
from dfs.cluster.address import is_address
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import RemoteProtocolError

VERSION = 1
PING, ACK, NACK, PING_REQ, GOSSIP, SYNC, TABLE = range(1, 8)
KINDS = ("?", "ping", "ack", "nack", "ping_req", "gossip", "sync", "table")
ALIVE, SUSPECT, DEAD, LEFT = range(4)
STATUSES = ("alive", "suspect", "dead", "left")
NOBODY = -1  # the accuser of a belief that is not an accusation
BUCKETS = 64
BUCKET_BYTES = 8
MAX_KEY = 2 << NODE_BITS
MAX_UPDATES = 4096  # in one message; the largest that is sent has some hundreds

# The type of the subject depends on the kind.
Message = tuple[int, int, bytes, bytes, int, Any, tuple[bytes, ...], tuple[bytes, ...]]


class MemberBelief(NamedTuple):
    """A statement of a member's status at one boot number and incarnation."""

    key: int  # see `member_key`
    node_id: bytes  # 16 bytes
    address: str
    boot: int  # higher at each start of the process; 0 = assumed from the map, never heard
    incarnation: int
    status: int  # ALIVE, SUSPECT, DEAD or LEFT
    by: int  # key of the accuser; NOBODY for other beliefs


class Vitals(NamedTuple):
    """A member's own report of its cluster map, disk and load."""

    key: int
    boot: int
    heartbeat: int  # counts the vitals of this boot
    epoch: int  # of its cluster map
    digest: bytes  # of its cluster map, 32 bytes
    total: int  # bytes of disk
    free: int  # bytes of it that are free
    load: float  # any unit that all members share


def member_key(number: int, role: str) -> int:
    """The identity of a daemon as one integer: node number and role."""
    return number * 2 + (role == CHUNK)


def key_number(key: int) -> int:
    """The node number in a key."""
    return key >> 1


def key_role(key: int) -> str:
    """The role in a key."""
    return CHUNK if key & 1 else METADATA


def show(key: int) -> str:
    """Format a key for messages: `metadata 3`."""
    return f"{key_role(key)} {key >> 1}"


def encode(value: MemberBelief | Vitals) -> bytes:
    """Encode an update for the wire."""
    return codec.pack(value)


def _natural(value: object, limit: int = 1 << 63) -> TypeGuard[int]:
    return type(value) is int and 0 <= value < limit


def _decode[UpdateT: (MemberBelief, Vitals)](raw: bytes, kind: type[UpdateT], what: str) -> UpdateT:
    value = codec.unpack(raw)
    if type(value) is not tuple or len(value) != len(kind._fields):
        raise RemoteProtocolError(f"{what} of another form: {value!r:.200}")
    return kind(*value)


# Pure functions of bytes: the same statement arrives many times, so its parse is remembered.
@lru_cache(maxsize=1 << 14)
def decode_belief(raw: bytes) -> MemberBelief:
    """Decode and validate; raises `RemoteProtocolError`."""
    belief = _decode(raw, MemberBelief, "a belief")
    if not (
        _natural(belief.key, MAX_KEY)
        and type(belief.node_id) is bytes
        and len(belief.node_id) == 16
        and type(belief.address) is str
        and len(belief.address) <= 300
        and is_address(belief.address)
        and _natural(belief.boot)
        and _natural(belief.incarnation)
        and _natural(belief.status, len(STATUSES))
        and (belief.by == NOBODY or _natural(belief.by, MAX_KEY))
    ):
        raise RemoteProtocolError(f"malformed belief: {belief!r:.300}")
    return belief


@lru_cache(maxsize=1 << 14)
def decode_vitals(raw: bytes) -> Vitals:
    """Decode and validate; raises `RemoteProtocolError`."""
    vitals = _decode(raw, Vitals, "vitals")
    if not (
        _natural(vitals.key, MAX_KEY)
        and _natural(vitals.boot)
        and _natural(vitals.heartbeat)
        and _natural(vitals.epoch)
        and type(vitals.digest) is bytes
        and len(vitals.digest) == 32
        and _natural(vitals.total)
        and _natural(vitals.free)
        and type(vitals.load) is float
    ):
        raise RemoteProtocolError(f"malformed vitals: {vitals!r:.300}")
    return vitals


def check_message(message: tuple[object, ...]) -> Message:
    """Return the message if it has the form of its kind, or raise `RemoteProtocolError`."""
    if len(message) != 8 or message[0] != VERSION:
        version = message[0] if message else None
        raise RemoteProtocolError(
            f"gossip of version {version!r}, this program speaks {VERSION}: upgrade the older one"
        )
    _, kind, belief, vitals, serial, subject, beliefs, others = message
    if (
        type(belief) is bytes
        and type(vitals) is bytes
        and _natural(serial)
        and _is_updates(beliefs)
        and _is_updates(others)
        and _natural(kind, len(KINDS))
        and _fits(kind, subject)
    ):
        return VERSION, kind, belief, vitals, serial, subject, beliefs, others
    raise RemoteProtocolError(f"malformed gossip of kind {kind!r}")


def _is_updates(value: object) -> TypeGuard[tuple[bytes, ...]]:
    return (
        type(value) is tuple
        and len(value) <= MAX_UPDATES
        and all(type(raw) is bytes for raw in value)
    )


def _fits(kind: int, subject: object) -> bool:
    if kind == PING:
        return _natural(subject, MAX_KEY)
    if kind == SYNC:
        return type(subject) is bytes and len(subject) == BUCKETS * BUCKET_BYTES
    if kind in (PING_REQ, TABLE):
        if type(subject) is not tuple or len(subject) != 2:
            return False
        if kind == TABLE:
            return _natural(subject[0], 1 << BUCKETS) and type(subject[1]) is bool
        return _natural(subject[0], MAX_KEY) and type(subject[1]) is str and is_address(subject[1])
    return kind in (ACK, NACK, GOSSIP)
