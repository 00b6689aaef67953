"""The fields and messages that several groups of `vol.*` methods share.

`have` is the last journal entry that the caller has. `leader` in a reply is the number of the node
that has served the request. A client leaves out `hops`, which a forwarding replica sets.
"""

from typing import Annotated, NamedTuple, Protocol

from dfs.base.ids import SessionId
from dfs.wire.arguments import many, text
from dfs.wire.fields import COUNT, Count, Id, Sid

Label = Annotated[str, text(256)]
Inodes = Annotated[tuple[int, ...], many("inodes", COUNT)]
Entries = tuple[tuple[int, bytes], ...]  # (seq, encoded entry)


class VolumeRequest(NamedTuple):
    """A request to the leader that needs no session."""

    volume: Id
    hops: Count | None = None


class ReplicaRequest(NamedTuple):
    """A request that the receiver serves itself."""

    volume: Id


class SessionRequest(NamedTuple):
    """A request that names only its session."""

    volume: Id
    sid: Sid
    hops: Count | None = None


class SeqReply(NamedTuple):
    """A reply with the last journal entry."""

    seq: int
    leader: int


class LeaderReply(NamedTuple):
    """A reply that names only the leader."""

    leader: int


class VolumeLeaseState(NamedTuple):
    """The write lease on `/`."""

    epoch: int
    holder: SessionId  # 0 if there is none
    wanted: bool  # The holder must return the lease, and another session must report its locks.


class NamesVolume(Protocol):
    """Any request for one volume."""

    @property
    def volume(self) -> bytes:
        """The volume's ID."""


def audit_volume(request: NamesVolume) -> dict[str, object]:
    """Pick only the volume for the audit log."""
    return {"volume": request.volume.hex()}
