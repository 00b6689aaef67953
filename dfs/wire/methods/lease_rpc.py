"""The methods that grant and return the leases of a volume."""

from typing import Annotated, NamedTuple

from dfs.volume.grants.leases import LeaseStep
from dfs.wire.arguments import many, number
from dfs.wire.fields import Count, Id, Sid
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, PROGRAM, Method, Permission
from dfs.wire.volume_fields import Entries, LeaderReply, ReplicaRequest, SeqReply, SessionRequest


class DelegateReply(NamedTuple):
    epoch: int
    seq: int
    wait: float
    leader: int


DELEGATE = Method(
    "vol.delegate",
    SessionRequest,
    DelegateReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="Grants the write lease on `/` to the only active session. Once its view has reached"
    " `seq`, the holder may answer reads and acknowledge changes locally. The lease lasts until 12"
    " s after the holder *sent* the last `vol.watch`, `vol.commit` or `vol.delegate` whose reply"
    " named it with this epoch. Epoch 0 is a refusal: ask again in `wait` seconds. A repeated"
    " request of the holder returns the current epoch. A session that is unexpectedly named as the"
    " holder asks again or returns the lease. Errors: Fenced, InvalidArgument (the session is"
    " read-only).",
)


class ReturnRequest(NamedTuple):
    volume: Id
    sid: Sid
    epoch: Count
    hops: Count | None = None


RETURN = Method(
    "vol.return",
    ReturnRequest,
    SeqReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="Returns the write lease on `/`. Idempotent. The holder loses the changes that it has"
    " not committed. The request does not count as a heartbeat. Errors: Fenced (the session has"
    " ended, for example by a revocation).",
)


class LeaseRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    step: Count
    roots: Annotated[tuple[int, ...], many("inodes", number(1))]
    proof: Annotated[tuple[bytes | int, ...], many("keys or epochs")]
    hops: Count | None = None


class LeaseReply(NamedTuple):
    wait: float
    seq: int
    entries: Entries
    leader: int


def _lease_needs(request: LeaseRequest) -> Permission:
    """A user needs a grant for the volume, and a write grant for the steps 2 and 4."""
    writes = request.step in (LeaseStep.WRITE, LeaseStep.SHARED)
    return Permission.WRITE if writes else Permission.READ


LEASE = Method(
    "vol.lease",
    LeaseRequest,
    LeaseReply,
    senders=PROGRAM,
    needs=_lease_needs,
    repeatable=True,
    about="Changes the session's subtree leases. Step 1 requests a read lease on one root, step 2"
    " a write lease, and step 4 a shared lease. `proof` then lists the INODE keys from which the"
    " client has concluded, as of entry `have`, that the lease conflicts with no other. Step 0"
    " returns leases, and `proof` lists the epochs of their grants.\n"
    "The outcome is in the entries, which are those after `have`. `wait` is the seconds for which"
    " the session should request no lease. Errors: Fenced, InvalidArgument. Older nodes reply with"
    " UnknownMethod.",
)


class FeaturesReply(NamedTuple):
    features: tuple[str, ...]


FEATURES = Method(
    "vol.features",
    NO_FIELDS,
    FeaturesReply,
    senders=NODE,
    repeatable=True,
    about="Names what this node could continue as a volume's leader. A leader grants subtree"
    " leases only if all replicas name `subtree-leases`, and shared leases only if they name"
    " `shared-leases`. Older nodes reply with UnknownMethod.",
)


class VouchRequest(NamedTuple):
    volume: Id
    candidate: Count | None = None
    leader: Count | None = None


class VouchReply(NamedTuple):
    leader: int | None


VOUCH = Method(
    "vol.vouch",
    VouchRequest,
    VouchReply,
    senders=NODE,
    repeatable=True,
    about="The pre-vote of a `candidate`, which names the last `leader` that it knows. The reply"
    " names a leader that the receiver reaches and that a majority has just confirmed, or None."
    " Without a candidate, the receiver answers only for itself. Older nodes reply with"
    " UnknownMethod, which counts as None.",
)

LEAD = Method(
    "vol.lead",
    ReplicaRequest,
    LeaderReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="The lease holder asks a replica that is closer than the leader to become the leader."
    " A leader that is starved or has a failed disk asks too. A replica refuses if it is in such a"
    " state itself, or cannot reach the leader and a majority."
    " For requests in progress, this is an ordinary failover. Errors: NotHome, Busy, DiskFull; the"
    " leader then stays the same.",
)
