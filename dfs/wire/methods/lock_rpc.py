"""The methods that take, release and list the file locks of a volume."""

from typing import Annotated, NamedTuple

from dfs.volume.grants.lock_requests import LockRequestTuple, LockResult, SurveyedLock
from dfs.wire.arguments import counts, many, number
from dfs.wire.fields import COUNT, Count, Id, Seconds, Sid
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, PROGRAM, Method, Permission
from dfs.wire.volume_fields import Entries, Label, VolumeRequest

Asks = Annotated[tuple[LockRequestTuple, ...], many("asks")]


class LockRequest(NamedTuple):
    volume: Id
    sid: Sid
    no: Annotated[int, number(1)]
    have: Count
    whole: Count
    asks: Asks
    hops: Count | None = None


class LockReply(NamedTuple):
    outcomes: tuple[LockResult, ...] | None
    loan: int | tuple[int, ...]
    seq: int
    entries: Entries
    leader: int


LOCK = Method(
    "vol.lock",
    LockRequest,
    LockReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Takes, releases or tests file locks; `dfs.volume.grants.lock_requests` defines asks and"
    " outcomes. A session numbers these requests, has one in flight, and repeats it until it gets"
    " a reply.\n"
    "Outcomes of None mean that the leader does not know the session's locks and did nothing. The"
    " session then sends all its locks, and sets `whole` to the number returned in `loan`. `whole`"
    " is 0 in other requests. When `vol.watch` asks for the locks, the session starts with `whole`"
    " = 1.\n"
    "Otherwise, a `loan` above 0 is the epoch of the session's write lease. No other session has a"
    " lock then, and the session handles locks locally until it returns the lease. A holder of"
    " subtree write leases may get a tuple of inodes instead. It then handles the locks of all"
    " other files in its leases, and reports its locks before it returns one. A session that uses"
    " `vol.tail` first recalls the write leases on the files, and gets Busy if one was granted"
    " after `have`.\n"
    "The entries are those after `have`, up to `seq`. If some are missing, the session catches up"
    " with a watch before it uses the lock.",
)


class BorrowRequest(NamedTuple):
    volume: Id
    sid: Sid
    no: Annotated[int, number(1)]
    have: Count
    whole: Count
    asks: Asks
    repeats: Asks
    hops: Count | None = None


BORROW = Method(
    "vol.borrow",
    BorrowRequest,
    LockReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Like `vol.lock`, but under a loan the session grants only the locks in `repeats`, to any"
    " of its owners. The leader records them as granted, and so can still answer `vol.reclaim`."
    " Without `repeats`, there is no loan.",
)


class GrantedRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    tickets: Annotated[tuple[int, ...], many("tickets", COUNT)]
    wait: Seconds
    hops: Count | None = None


class GrantedReply(NamedTuple):
    decided: tuple[tuple[int, bool], ...] | None
    seq: int
    entries: Entries
    leader: int


GRANTED = Method(
    "vol.granted",
    GrantedRequest,
    GrantedReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A long poll for QUEUED locks. It returns when one of the tickets is decided, or after"
    " `wait` seconds (at most 0.5). A decision is (ticket, granted). A ticket is refused if"
    " waiting would deadlock. None and the entries have the same meaning as in `vol.lock`.",
)


class ReclaimRequest(NamedTuple):
    volume: Id
    sid: Sid
    lost: Sid
    asks: Asks
    hops: Count | None = None


class ReclaimReply(NamedTuple):
    uncontested: bool
    leader: int


RECLAIM = Method(
    "vol.reclaim",
    ReclaimRequest,
    ReclaimReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Asks whether it is certain that no lock which conflicts with `asks` was granted since"
    " the session `lost` ended. If so, they become the locks of `sid`. The asks have the form of a"
    " complete list in `vol.lock`.",
)


class AwaitedReply(NamedTuple):
    awaited: bool
    leader: int


AWAITED = Method(
    "vol.awaited",
    VolumeRequest,
    AwaitedReply,
    senders=NODE,
    repeatable=True,
    about="Asks whether the leader expects a `vol.reclaim`, which another leader could not answer.",
)


class SurveyedSession(NamedTuple):
    name: str
    user: str | None
    locks: tuple[SurveyedLock, ...]
    gap: str


class LocksReply(NamedTuple):
    sessions: tuple[SurveyedSession, ...]


LOCKS = Method(
    "vol.locks",
    VolumeRequest,
    LocksReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Asks all sessions for their locks with a journal entry, and waits up to 3 s for"
    " `vol.surveyed`. For a session that does not answer, the reply has the locks in the leader's"
    " table.",
)


class SurveyedRequest(NamedTuple):
    volume: Id
    sid: Sid
    seq: Count
    locks: Annotated[tuple[SurveyedLock, ...], many("locks", counts(7))]
    gap: Label
    hops: Count | None = None


SURVEYED = Method(
    "vol.surveyed",
    SurveyedRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A session answers the entry `seq` of `vol.locks`. A lock is (ino, flock, kind, start,"
    ' end, waiting, process ID or 0). `gap` says why the list may be incomplete, or is "".',
)
