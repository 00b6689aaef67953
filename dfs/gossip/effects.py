"""The outputs of `dfs.gossip.swim.Swim`: effects for its driver, and snapshots of members."""

from typing import NamedTuple

from dfs.gossip.member_table import Member
from dfs.gossip.messages import ALIVE, STATUSES, Message, Vitals, key_number, key_role


class LocalVitals(NamedTuple):
    """The values that the driver supplies for this member's `Vitals`."""

    epoch: int
    digest: bytes  # 32 bytes, of the cluster map
    total: int  # bytes of disk
    free: int  # bytes
    load: float


class MemberSnapshot(NamedTuple):
    """The locally known state of one member at one moment."""

    key: int
    number: int
    role: str
    node_id: bytes
    address: str
    status: str  # "alive", "suspect", "dead", "left"; "unknown" = named by the map, never heard of
    boot: int
    incarnation: int
    since: float  # monotonic seconds of the last change of status or boot
    vitals: Vitals | None


class SendGossip(NamedTuple):
    """Effect: send the message, at most once."""

    address: str
    message: Message


class MemberChanged(NamedTuple):
    """Effect: a member's status changed, or it started again (the statuses may then be equal)."""

    member: MemberSnapshot
    old: str
    new: str


class OtherMapSeen(NamedTuple):
    """Effect: a member has a newer map, or a different map with the same epoch."""

    address: str
    epoch: int
    digest: bytes


class DuplicateNodeSeen(NamedTuple):
    """Effect: another process has this identity; this one must stop."""

    reason: str


Effect = SendGossip | MemberChanged | OtherMapSeen | DuplicateNodeSeen


def status_of(member: Member) -> str:
    """A member's status as a word; see `MemberSnapshot.status`."""
    belief = member.belief
    return "unknown" if belief.boot == 0 and belief.status == ALIVE else STATUSES[belief.status]


def snapshot_of(member: Member) -> MemberSnapshot:
    """What is known of a member now."""
    belief = member.belief
    return MemberSnapshot(
        belief.key,
        key_number(belief.key),
        key_role(belief.key),
        belief.node_id,
        belief.address,
        status_of(member),
        belief.boot,
        belief.incarnation,
        member.since,
        member.vitals,
    )
