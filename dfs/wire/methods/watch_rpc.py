"""The methods with which clients follow the journal of a volume."""

from typing import Annotated, NamedTuple

from dfs.base.ids import SessionId
from dfs.volume.effects import Effect
from dfs.wire.arguments import BYTES, ArgumentType, counts, many
from dfs.wire.fields import COUNT, INT, Count, Flag, Id, Integer, Seconds, Sid
from dfs.wire.message_format import NO_FIELDS
from dfs.wire.method import NODE, PROGRAM, Method, Permission
from dfs.wire.volume_fields import Entries, Inodes, LeaderReply, SessionRequest, VolumeLeaseState

_ECHO = ArgumentType(
    "a tuple of 0, 2 or at least 4 integers",
    test=lambda v: v.__class__ is tuple and len(v) not in (1, 3) and all(map(COUNT.test, v)),
)

Need = tuple[int, int, int]  # the root of a lease, the inode that is wanted or 0, a `LeaseNeed`
Access = tuple[int, int, int]  # an inode, the time of its read, and its access time before that
FullPart = tuple[int, SessionId, tuple[Effect, ...]]  # (seq, author, effects)


class CheckpointTree(NamedTuple):
    """The tree that contains the entries up to `covered`."""

    covered: int
    root: bytes


class LeaseNotice(NamedTuple):
    """What other sessions need from a lease holder."""

    ticket: int  # 0 if nothing was asked
    needs: tuple[Need, ...]


class UnconfirmedBallot(NamedTuple):
    """The ballot of a leader, which the caller must confirm with a majority of the members."""

    ballot: tuple[int, int]
    members: tuple[int, ...]


class WatchRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    wait: Seconds
    hops: Count | None = None


class WatchReply(NamedTuple):
    seq: int
    entries: Entries
    reset: CheckpointTree | None
    leader: int
    lease: VolumeLeaseState


WATCH = Method(
    "vol.watch",
    WatchRequest,
    WatchReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A long poll, which is also the session's heartbeat. The leader replies at once if there"
    " are entries after `have`. Otherwise it replies after `wait` seconds (at most 3) and after a"
    " majority has acknowledged a `Confirm`. The reply therefore includes everything that was"
    " committed before it.\n"
    "`reset` is (covered, root) if `have` is older than the entries that the leader still holds."
    " The entries then start after `covered`, and the caller compares the two trees.\n"
    "`lease` is (epoch, holder or 0, wanted) at the time of the reply. If `wanted` is set, the"
    " lease holder must commit its changes and call `vol.return`, and any other session must"
    " report its locks with `vol.lock`. A waiting poll returns as soon as `wanted` is set. The"
    " holder's own commits do not wake its poll, and the reply omits entries that the holder has"
    " acknowledged in a commit.",
)


class FollowRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    wait: Seconds
    held: Inodes
    hops: Count | None = None


FOLLOW = Method(
    "vol.follow",
    FollowRequest,
    WatchReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Like `vol.watch`, and also reports the unlinked files that the session has open, as of"
    " entry `have`. Inode 0 stands for any file. The session's nonce shows whether it makes these"
    " reports. Older nodes reply with UnknownMethod.",
)


class TailRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    wait: Seconds
    held: Inodes
    echo: Annotated[tuple[int, ...], _ECHO]
    needs: Annotated[tuple[Need, ...], many("needs", counts(3))]
    hops: Count | None = None


class TailReply(NamedTuple):
    seq: int
    entries: Entries
    reset: CheckpointTree | None
    leader: int
    lease: VolumeLeaseState
    notice: LeaseNotice
    accesses: tuple[Access, ...] | None = None


TAIL = Method(
    "vol.tail",
    TailRequest,
    TailReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Like `vol.follow`, but it recalls no lease by itself, so the reply lacks what the"
    " holders of write leases have not committed yet. The reply waits for the `needs`, each of"
    " which is (root, wanted inode or 0, need) and concerns the leases of other sessions on that"
    " root. With need 0, the holder of a write lease commits what it has acknowledged. With need"
    " 1, it also returns the lease if a smaller one would do. With need 2, all holders return"
    " their leases. With need 0, the holder also commits the buffered writes of the wanted inode."
    " The need (0, file, 3) waits until the sessions that have asked for that file earlier have had"
    " their turn. Older nodes ignore it.\n"
    "`notice` lists the needs 1 and 2 of other sessions, and (0, file, 0) for each file to commit."
    " File 0 stands for all files in shared directories. A holder answers a new ticket with"
    " `echo`, which is (ticket, number of its last acknowledged operation that the journal may"
    " lack, or 0). The holder of a shared lease appends the serial number of its last `vol.claim`,"
    " the number up to which it releases its oplocks, and the numbers that it excepts. Only need 2"
    " concerns shared leases. A reply without need 2 renews the caller's subtree leases for 12 s"
    " from the sending of the request. Errors: Busy (a holder has not answered within a second)."
    " Older nodes reply with UnknownMethod.\n"
    "`accesses` are those of `vol.accessed` that have arrived since the last long poll.",
)

_ACCESS = ArgumentType(
    "a tuple of 3 integers",
    test=lambda v: v.__class__ is tuple and len(v) == 3 and all(map(INT.test, v)) and v[0] > 0,
)


class AccessedRequest(NamedTuple):
    volume: Id
    sid: Sid
    root: Count
    accesses: Annotated[tuple[Access, ...], many("accesses", _ACCESS)]
    hops: Count | None = None


ACCESSED = Method(
    "vol.accessed",
    AccessedRequest,
    LeaderReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="Passes access times to a holder of the write lease or shared lease on `root`, which"
    " commits them and keeps its lease. Each of the `accesses` is (inode, time of the read, access"
    " time that the reader saw). They can be lost, so the caller repeats the request until the"
    " journal has them. Older nodes reply with UnknownMethod.",
)


class LookRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    held: Inodes
    hops: Count | None = None


class LookReply(NamedTuple):
    seq: int
    entries: Entries
    reset: CheckpointTree | None
    leader: int
    lease: VolumeLeaseState
    notice: LeaseNotice
    leadership: UnconfirmedBallot | None


LOOK = Method(
    "vol.look",
    LookRequest,
    LookReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Like a `vol.tail` that does not wait and makes a holder of `/` commit. If `leadership`"
    " names a ballot, the leader has not confirmed it. The caller may then rely on the reply only"
    " if the leader and the members whose `vol.promised` is no higher are a majority. Older nodes"
    " reply with UnknownMethod.",
)


class ClaimRequest(NamedTuple):
    volume: Id
    sid: Sid
    have: Count
    held: Inodes
    serial: Count
    keys: Annotated[tuple[bytes, ...], many("keys", BYTES)]
    confirm: Flag
    hops: Count | None = None


class ClaimReply(NamedTuple):
    seq: int
    entries: Entries
    reset: CheckpointTree | None
    leader: int
    lease: VolumeLeaseState
    notice: LeaseNotice
    granted: bool
    leadership: UnconfirmedBallot | None


CLAIM = Method(
    "vol.claim",
    ClaimRequest,
    ClaimReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Like `vol.look`, after the sessions that have an oplock on one of the ENTRY or INODE"
    " `keys` have committed what they had acknowledged. The INODE key of a shared directory stands"
    " for all oplocks of its holders, and an empty key for all oplocks. With a `serial` above 0,"
    " the holder of a shared lease also acquires oplocks on the keys, after their owners have"
    " released them. With `confirm`, the leader confirms its ballot itself. Errors: Busy (after a"
    " second), InvalidArgument (over 1,024 keys). Older nodes reply with UnknownMethod.",
)


class PromisedRequest(NamedTuple):
    volume: Id
    leader: Count


class PromisedReply(NamedTuple):
    ballot: tuple[int, int] | None


PROMISED = Method(
    "vol.promised",
    PromisedRequest,
    PromisedReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="The highest ballot that this replica has promised. None if it would not answer a"
    " `Confirm` of `leader`.",
)

OMIT = Method(
    "vol.omit",
    SessionRequest,
    LeaderReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Allows this leader to send the session thin entries (`dfs.volume.thin`) in later"
    " replies. They name the changed groups of items, and omit most effects. Older nodes reply"
    " with UnknownMethod.",
)


class PartsRequest(NamedTuple):
    volume: Id
    sid: Sid
    parts: Annotated[tuple[tuple[int, SessionId], ...], many("parts", counts(2))]
    hops: Count | None = None


class PartsReply(NamedTuple):
    parts: tuple[FullPart, ...]
    leader: int


PARTS = Method(
    "vol.parts",
    PartsRequest,
    PartsReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns the full effects of parts of DATA entries, each as (seq, author, effects). Each"
    " of the requested `parts` is (seq, the author's session). The reply ends after about 512 KiB,"
    " or before the first entry that the journal no longer has. The session gets later parts of"
    " these authors in full, until its next `vol.omit`. Older nodes reply with UnknownMethod.",
)


class ChangesRequest(NamedTuple):
    volume: Id
    have: Integer
    stamp: Count
    wait: Seconds
    hops: Count | None = None


class ChangesReply(NamedTuple):
    seq: int
    entries: Entries | None
    base: int
    checkpoint: CheckpointTree
    salt: bytes
    leader: int


CHANGES = Method(
    "vol.changes",
    ChangesRequest,
    ChangesReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A long poll for complete entries that needs no session and recalls no lease. The"
    " entries are None if `have` is negative, if they are trimmed, or if entry `have` lacks the"
    " timestamp `stamp`, unless that is 0. The journal holds the entries after `base`, and the"
    " newest checkpoint those up to `covered`. The first request for a volume writes an entry that"
    " sets its parameter `watched`.",
)


class WatchedReply(NamedTuple):
    watched: bool


WATCHED = Method(
    "vol.watched",
    NO_FIELDS,
    WatchedReply,
    senders=NODE,
    repeatable=True,
    about="Whether a watched volume with a replica on this node has had a checkpoint so recently"
    " that a cursor may need the tree before it. The collector then keeps unreferenced tree nodes"
    " for that time. Older nodes reply with UnknownMethod.",
)
