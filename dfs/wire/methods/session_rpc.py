"""The methods that open and close the sessions of a volume, and commit their changes."""

from typing import Annotated, NamedTuple

from dfs.base.ids import SessionId
from dfs.volume.effects import Effect
from dfs.volume.records.params import VolumeParams
from dfs.wire.arguments import ArgumentType, many, number, one_of
from dfs.wire.fields import ID, Count, Flag, Id, Integer, Sid
from dfs.wire.message_format import NO_FIELDS, WireTuple
from dfs.wire.method import NODE, OPERATOR, PROGRAM, Method, Permission
from dfs.wire.volume_fields import (
    Entries,
    Inodes,
    Label,
    SeqReply,
    SessionRequest,
    VolumeLeaseState,
    VolumeRequest,
    audit_volume,
)

STILL_SENDING = 0  # as the `call` of `vol.flushed`
ANY_INODE = 0  # in `vol.writing`, in place of too many inodes
HOLDER_IS_SENDING = "sending"  # a detail of `Busy`: the lease holder has just reported that
LEADER_IS_SENDING = "replicating"  # a detail of `Busy`: a slow link between the replicas is at work

_NONCES = ArgumentType(
    "a tuple of up to 16 nonces",
    test=lambda v: v.__class__ is tuple and len(v) <= 16 and all(map(ID.test, v)),
)
# Among the predecessors, it asks for the history of their locks. It is the nonce of no session, so
# older leaders ignore it.
KEEP_LOCK_HISTORY = b"keep the history"

Mode = Annotated[str, one_of("rw", "ro", "rwx")]
Nonces = Annotated[tuple[bytes, ...], _NONCES]
WireTxn = tuple[tuple[bytes, ...], tuple[bytes, ...], tuple[Effect, ...]]  # (keys, groups, effects)


class OpenRequest(NamedTuple):
    volume: Id
    mode: Mode
    nonce: Id
    name: Label
    hops: Count | None = None


class SucceedRequest(NamedTuple):
    volume: Id
    mode: Mode
    nonce: Id
    name: Label
    before: Nonces
    hops: Count | None = None


class ResumeRequest(NamedTuple):
    volume: Id
    mode: Mode
    nonce: Id
    name: Label
    before: Nonces
    since: Count
    hops: Count | None = None


class LastCommit(NamedTuple):
    """The last commit of a session that has reached the journal.

    If the session has none, `no` is 0 and `seq` holds the session's ID; see `is_of`.
    """

    no: int
    seq: int
    verdicts: tuple[bool, ...]

    def is_of(self, sid: SessionId) -> bool:
        """Whether this describes session `sid`, and not a later session with the same nonce.

        A client resends an open until it gets a reply, and a paused node can forward its copy at
        any later time. If the session has ended by then, the copy opens a second one. No client
        learns that session's ID, so it never commits. A successor that took it for `sid` would
        repeat committed changes, and would rely on locks and leases that have ended with `sid`.
        """
        return self.no > 0 or self.seq in (sid, 0)  # COMPAT(0.6): its leaders send 0.


class OpenReply(NamedTuple):
    sid: SessionId
    seq: int
    covered: int
    root: bytes
    entries: Entries
    leader: int
    params: VolumeParams


class SucceedReply(NamedTuple):
    sid: SessionId
    seq: int
    covered: int
    root: bytes
    entries: Entries
    leader: int
    params: VolumeParams
    last_commits: tuple[LastCommit | tuple[()], ...]


def _open_needs(request: OpenRequest | SucceedRequest | ResumeRequest) -> Permission:
    """A user needs a grant for the volume, and a write grant unless the mode is "ro"."""
    return Permission.READ if request.mode == "ro" else Permission.WRITE


def _audit_open(request: OpenRequest | SucceedRequest | ResumeRequest) -> dict[str, object]:
    return {**audit_volume(request), "mode": request.mode, "name": request.name}


OPEN = Method(
    "vol.open",
    OpenRequest,
    OpenReply,
    senders=PROGRAM,
    needs=_open_needs,
    repeatable=True,
    audit=_audit_open,
    about='Opens a session. Mode "rwx" makes it the only writer. `nonce` makes a retry idempotent,'
    " and `name` is a label for messages. `params` come from the genesis entry. The returned"
    " entries are those after `covered`, the last entry in the tree `root`, each as (seq, entry)."
    ' The empty tree is b"". Errors: VolumeNotFound, VolumeDeleted, InUse.',
)

SUCCEED = Method(
    "vol.succeed",
    SucceedRequest,
    SucceedReply,
    senders=PROGRAM,
    needs=_open_needs,
    repeatable=True,
    audit=_audit_open,
    about="Opens a session that replaces the sessions of dead processes, which `before` lists by"
    " nonce. They end without a timeout, and their write lease passes to the new session. Each of"
    " `last_commits` is (no, seq, verdicts) of that session's last commit in the journal; its"
    " later commits will never be applied. A value of () means that the session had already ended"
    " and the result is unknown. A session without commits has (0, its ID, ()). If that is not the"
    " expected ID, a late copy of an open has reused the nonce, and the result is unknown too.",
)

RESUME = Method(
    "vol.resume",
    ResumeRequest,
    SucceedReply,
    senders=PROGRAM,
    needs=_open_needs,
    repeatable=True,
    audit=_audit_open,
    about="`vol.succeed` for a client that has had a session before. `since` is the `seq` in the"
    ' reply to its first open. Errors: Forbidden with the detail "evicted" if its host was fenced'
    " after that entry, or if it is exclusive and another client has opened the volume for writing"
    ' since its last session. If `before` includes b"keep the history", the journal records the'
    " grants of locks from then on, so that `vol.reclaim` works after a lost reply.",
)


class TakeRequest(NamedTuple):
    volume: Id
    nonce: Id
    name: Label
    hops: Count | None = None


TAKE = Method(
    "vol.take",
    TakeRequest,
    OpenReply,
    senders=OPERATOR,
    repeatable=True,
    audit=audit_volume,
    about='Like `vol.open` in mode "rwx", but ends all conflicting sessions, even live ones.',
)


class CommitRequest(NamedTuple):
    volume: Id
    sid: Sid
    no: Annotated[int, number(1)]
    base: Count
    have: Count
    txns: Annotated[tuple[WireTxn, ...], many("transactions")]
    oldest: Integer
    epoch: Count = 0
    hops: Count | None = None


class CommitReply(NamedTuple):
    no: int
    seq: int
    verdicts: tuple[bool, ...]
    entries: Entries
    leader: int
    lease: VolumeLeaseState


COMMIT = Method(
    "vol.commit",
    CommitRequest,
    CommitReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    timed=True,
    about="Commits transactions. `txns` is ((keys, groups, effects), ...): the keys and groups"
    " that a transaction read, as bytes, and its effects (`dfs.volume.effects`). A transaction"
    " without effects is only validated. `base` is the seq that the reads came from, and `have` is"
    " the last seq applied to the caller's view.\n"
    "`oldest` describes the oldest chunk put or touch that the effects rely on. 0 means none. A"
    " negative value is its negated age in nanoseconds, by a clock that can run slow but cannot"
    " jump. A positive value is its wall-clock time. `epoch` is that of the caller's write lease,"
    " under which reads are not validated; 0 means an ordinary commit. A transaction whose last"
    " key is LEASES stays out of all subtree leases as of `base`. Any other ordinary commit"
    " recalls them all.\n"
    "`verdicts` has one bool per transaction: True for committed or valid, False for a conflict."
    " `seq` is the entry that holds the committed transactions, or the last chosen entry if there"
    " are none. The reply carries all entries in (have, seq], so it is never ahead of the caller's"
    " view. `lease` is as in `vol.watch`; it is confirmed if a verdict is True or the caller holds"
    " the lease.\n"
    "A result is final and the same at every replica. After Unreachable, DeadlineExceeded, Busy or"
    " NoQuorum, the client sends the identical request again, to any replica. Errors: Fenced (the"
    " session is unknown or has ended, or `epoch` is outdated), InvalidArgument (effects on"
    " forbidden keys, or a bad encoding).",
)

SYNC = Method(
    "vol.sync",
    VolumeRequest,
    SeqReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Returns the last seq, confirmed by a majority.",
)


class HeldRequest(NamedTuple):
    volume: Id
    sid: Sid
    seq: Count
    hops: Count | None = None


class HeldReply(NamedTuple):
    all_read: bool
    all_report: bool
    inos: tuple[int, ...]
    leader: int


HELD = Method(
    "vol.held",
    HeldRequest,
    HeldReply,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Asks which of the files unlinked up to entry `seq` must not be purged. `all_read` is"
    " true if every session has reported to the current leader that it has read that far, or has"
    " been unresponsive for 9 minutes; otherwise the caller asks again. The inodes are those that"
    " a session has open, and 0 stands for any. `all_report` is false while a writing session does"
    " not report its open files; files that this session unlinked may then be open without being"
    " listed. It is also false for 9 minutes after the leader has ended the session of an"
    " unresponsive client. With `seq` 0, the caller's own session is left out.",
)


class FlushRequest(NamedTuple):
    volume: Id
    call: Count
    hops: Count | None = None


class FlushReply(NamedTuple):
    call: int
    unflushed: tuple[tuple[SessionId, str], ...]
    leader: int
    sending: tuple[SessionId, ...] | None = None
    writing: tuple[tuple[SessionId, tuple[int, ...]], ...] | None = None
    frozen: tuple[int, bytes] | None = None


FLUSH = Method(
    "vol.flush",
    FlushRequest,
    FlushReply,
    senders=OPERATOR,
    repeatable=True,
    about="Asks all sessions to commit what programs have written. `call` = 0 starts a flush, and"
    " another value waits briefly for that flush. The reply lists the writing sessions that have"
    " not confirmed yet as (sid, name), and the caller asks again. It omits those that have been"
    " silent for 45 s. `sending` has those whose writes are crossing a slow link, and `writing`"
    " has (sid, inodes) for those that have answered with `vol.writing`. `frozen` is the"
    " (seq, root) of the checkpoint that `vol.frozen` has made for this flush or a later one.",
)

BARRIER = Method(
    "vol.barrier",
    FlushRequest,
    FlushReply,
    senders=OPERATOR,
    repeatable=True,
    about="Like `vol.flush`, but omits no open session. The leader instead closes those that have"
    " not confirmed and have been silent for 15 s, or mounts for 75 s. A site sends this before it"
    " overwrites files. Older daemons reply with UnknownMethod.",
)


class FlushedRequest(NamedTuple):
    volume: Id
    sid: Sid
    call: Count
    hops: Count | None = None


FLUSHED = Method(
    "vol.flushed",
    FlushedRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A session confirms a flush. With `call` = 0, it reports that its writes are crossing a"
    " slow link, so that flushes and recalls wait longer.",
)


class FrozenRequest(NamedTuple):
    volume: Id
    sid: Sid
    call: Count
    seq: Count
    hops: Count | None = None


class FrozenReply(NamedTuple):
    done: bool


FROZEN = Method(
    "vol.frozen",
    FrozenRequest,
    FrozenReply,
    senders=PROGRAM,
    needs=Permission.WRITE,
    repeatable=True,
    about="The mount of a block volume has frozen its file system for the flush `call`, and has"
    " committed everything by entry `seq`. The leader checkpoints that state for the replies of"
    " `vol.flush`. The mount repeats the request until it is `done`, and then thaws.",
)


class WritingRequest(NamedTuple):
    volume: Id
    sid: Sid
    call: Count
    inodes: Inodes
    hops: Count | None = None


WRITING = Method(
    "vol.writing",
    WritingRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="A session that cannot confirm a flush at once lists the files that may have uncommitted"
    " writes. The inode 0 stands for any file.",
)

CLOSE = Method(
    "vol.close",
    SessionRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Closes a session. Idempotent.",
)


class WithdrawRequest(NamedTuple):
    volume: Id
    nonce: Id
    hops: Count | None = None


WITHDRAW = Method(
    "vol.withdraw",
    WithdrawRequest,
    NO_FIELDS,
    senders=PROGRAM,
    needs=Permission.READ,
    repeatable=True,
    about="Cancels the open request with this nonce, and closes its session if there is one."
    " Duplicates of that request that arrive later, or after `vol.close`, fail with Fenced.",
)


class RelayRequest(NamedTuple):
    volume: Id
    user: Label
    writes: Flag
    method: Label
    arguments: Annotated[WireTuple, many("arguments")]


RELAY = Method(
    "vol.relay",
    RelayRequest,
    NO_FIELDS,
    senders=NODE,
    repeatable=True,
    about="Forwards a restricted user's request that names a session. `writes` says whether the"
    " user has a write grant, and `arguments` are those after the volume. The reply is that of"
    " `method`. Errors: Forbidden (the session belongs to another user). Older nodes reply with"
    " UnknownMethod.",
)
