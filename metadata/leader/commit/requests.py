"""The requests that `LeaderCore` processes, and the checks of a commit's arguments.

`dfs.wire.methods` describes the fields. The constructors check nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from dfs.base.ids import Ino, SessionId
from dfs.errors import InvalidArgument
from dfs.volume.commitsize import MAX_READS, MAX_REQUEST, size_of
from dfs.volume.items import GROUP_SIZE, LEASES_KEY, MAX_KEY
from dfs.volume.records.params import GrantFields
from dfs.volume.records.session_kinds import SessionKind, session_kind
from dfs.volume.validation import MAX_EFFECTS, validate
from dfs.wire.methods.session_rpc import CommitRequest, WireTxn

MAX_TXNS = 4096  # in one commit
NONCE_SIZE = 16
# effects that are checked without yielding to other tasks: about 2 ms of work
EFFECTS_PER_YIELD = 512

Txn = WireTxn


@dataclass(slots=True, eq=False)
class Request:
    """A request in the core's queues."""

    # Receives the answer: a `ResultWaiter` or `ResultCallback`, except in the simulator.
    token: Any = field(default=None, init=False, repr=False)


class Commit(Request):
    """Transactions of one session that are validated together: `vol.commit`."""

    __slots__ = ("base", "epoch", "no", "oldest", "sid", "size", "txns", "writing")

    def __init__(
        self,
        sid: SessionId,
        no: int,
        base: int,
        txns: tuple[Txn, ...],
        oldest: int = 0,
        epoch: int = 0,
    ) -> None:
        self.token = None
        self.sid = sid
        self.no = no
        self.base = base
        self.txns = txns
        self.oldest = oldest
        self.epoch = epoch
        self.writing = any(effects for _, _, effects in txns)
        self.size = sum([size_of(effects) for _, _, effects in txns]) if self.writing else 0

    @property
    def checked(self) -> bool:
        """Whether the client vouches that the transactions stay out of others' subtree leases."""
        return bool(self.epoch) or all(keys[-1:] == (LEASES_KEY,) for keys, _, _ in self.txns)


@dataclass(slots=True, eq=False)
class Open(Request):
    """Opens a session under a newly minted ID: `vol.open`."""

    sid: SessionId
    mode: str
    nonce: bytes
    name: str
    before: tuple[bytes, ...] = ()  # nonces of the sessions that this one will `Succeed`
    since: int = 0  # the entry at which the client was first admitted; 0 for a new client
    knows_format_6: bool | None = None  # see `../clients/format_gate.py`
    kind: SessionKind = field(init=False)

    def __post_init__(self) -> None:
        self.kind = session_kind(self.name)


@dataclass(slots=True, eq=False)
class Close(Request):
    """Closes sessions, and ignores those that are already closed."""

    sids: tuple[SessionId, ...]


@dataclass(slots=True, eq=False)
class Succeed(Request):
    """Replaces the session of a dead process by a successor.

    See `../clients/session_recovery.py`.
    """

    sid: SessionId  # the successor, which is already open
    nonce: bytes  # of the old session


@dataclass(slots=True, eq=False)
class Delete(Request):
    """Deletes the volume: `vol.delete`."""

    sid: SessionId  # a new ID for the marker session
    name: str
    force: bool = False  # delete even if sessions are open


class LeaseChange(Request):
    """A grant, return or revocation of leases."""

    __slots__ = ()


@dataclass(slots=True, eq=False)
class GrantLease(LeaseChange):
    """Grants the write lease on `/` to a writing session, if no lease exists."""

    sid: SessionId


@dataclass(slots=True, eq=False)
class ReturnLease(LeaseChange):
    """Returns the write lease on `/`, if `sid` holds it in that epoch."""

    sid: SessionId
    epoch: int


@dataclass(slots=True, eq=False)
class RevokeLease(LeaseChange):
    """Revokes the write lease on `/` and closes its holder's session, if the epoch is current."""

    epoch: int


@dataclass(slots=True, eq=False)
class GrantSubtree(LeaseChange):
    """Grants a subtree lease that overlapped no conflicting one after entry `base`."""

    sid: SessionId
    root: Ino
    write: bool
    base: int
    keys: tuple[bytes, ...]  # the INODE items from which the client concluded that
    shared: bool = False


@dataclass(slots=True, eq=False)
class ReturnSubtrees(LeaseChange):
    """Returns those of the session's subtree leases that still have these epochs."""

    sid: SessionId
    epochs: dict[Ino, int]  # by root


@dataclass(slots=True, eq=False)
class Configure(Request):
    """Changes the journal's members; see `CONFIG` in `dfs.volume.entries`."""

    version: int  # must follow the current one
    members: tuple[int, ...]
    keeps_leases: bool = False  # all new members know subtree leases; otherwise those must end
    keeps_shared: bool = False  # the same for shared leases


@dataclass(slots=True, eq=False)
class Checkpoint(Request):
    """Records a stored tree `root` that contains all entries up to `covered`."""

    covered: int
    root: bytes
    tree_bytes: int  # an estimate
    round: int = 0  # the GC cycle in which the build began; no new tree node is older


class Flush(Request):
    """Asks all sessions to commit their buffered writes: `vol.flush`."""

    __slots__ = ()


@dataclass(slots=True, eq=False)
class SetFormat(Request):
    """Allows or pauses the writing of format 6; see `../clients/format_gate.py`."""

    allowed: bool


class NoteWatch(Request):
    """Records that the volume is watched, so that its replicas keep entries for cursors."""

    __slots__ = ()


@dataclass(slots=True, eq=False)
class NoteAbsence(Request):
    """Opens the placeholder of a session that is about to end; see `../locking/absences.py`."""

    sid: SessionId


@dataclass(slots=True, eq=False)
class NoteGrants(Request):
    """Records locks that were granted while a client is absent."""

    grants: tuple[GrantFields, ...]


class Survey(Request):
    """Asks all sessions to describe their locks: `vol.locks`."""

    __slots__ = ()


@dataclass(slots=True, eq=False)
class Evict(Request):
    """Records that a client is evicted, but closes none of its sessions yet: `vol.evict`."""

    client: bytes
    force: bool  # also if the client has no session
    forget_oldest: bool  # also if that displaces the oldest eviction


@dataclass(slots=True, eq=False)
class FenceHost(Request):
    """Sets or lifts the fence of a host, but closes none of its sessions yet: `vol.fence`."""

    host: str
    lifts: int  # the entry of the fence to lift, or 0 to set one


class Replay(Request):
    """Moves the lease holders' intents from the witnesses into the journal: `vol.replay`."""

    __slots__ = ()


@dataclass(slots=True, eq=False)
class Rollback(Request):
    """Resets the volume to an older tree: `vol.rollback`."""

    sid: SessionId  # must be exclusive, and the only session
    root: bytes
    force: bool = False


@dataclass(slots=True, eq=False)
class Mark(Request):
    """Marks a state that gets a tree of its own, and may begin a GC cycle: `vol.mark`."""

    round: int
    with_intents: bool = True  # The replay costs each lease holder a slower `fsync`.


def check_commit(args: CommitRequest) -> int:
    """Check the shape of the transactions, and return the number of their effects.

    Raises `InvalidArgument`. A commit that passes this, `check_effects` and `parse_commit` can
    neither make the core fail nor grow its memory by more than `MAX_REQUEST`.
    """
    txns = args.txns
    if not 0 < len(txns) <= MAX_TXNS:
        raise InvalidArgument(f"a commit holds 1 to {MAX_TXNS} transactions")
    count = 0
    for txn in txns:
        if type(txn) is not tuple or len(txn) != 3:
            raise InvalidArgument(f"a transaction is (keys, groups, effects), not {txn!r:.80}")
        keys, groups, effects = txn
        _check_reads(keys, MAX_KEY)
        _check_reads(groups, GROUP_SIZE)
        if type(effects) is not tuple or len(effects) > MAX_EFFECTS:
            raise InvalidArgument(f"effects must be a tuple of at most {MAX_EFFECTS}")
        count += len(effects)
    return count


def check_effects(args: CommitRequest, *, system: bool) -> Iterator[None]:
    """Check the effects after `check_commit`, yielding after about `EFFECTS_PER_YIELD` of them.

    `system` allows the items of the system volume. Raises `InvalidArgument`.
    """
    left = EFFECTS_PER_YIELD
    for _, _, effects in args.txns:
        for at in range(0, len(effects), EFFECTS_PER_YIELD):
            part = effects[at : at + EFFECTS_PER_YIELD]
            validate(part, system=system, leased=args.epoch > 0)
            left -= len(part)
            if left <= 0:
                left = EFFECTS_PER_YIELD
                yield


def parse_commit(args: CommitRequest) -> tuple[Commit, int]:
    """Return the request and `have` from checked arguments; reject an oversized commit."""
    request = Commit(args.sid, args.no, args.base, args.txns, args.oldest, args.epoch)
    if request.size > MAX_REQUEST:
        raise InvalidArgument(
            f"commit of {request.size} bytes is over the limit of {MAX_REQUEST}: split it"
        )
    return request, args.have


def _check_reads(names: object, limit: int) -> None:
    if type(names) is not tuple or len(names) > MAX_READS:
        raise InvalidArgument(f"reads must be a tuple of at most {MAX_READS} names")
    for name in names:
        if type(name) is not bytes or len(name) > limit:
            raise InvalidArgument(f"a transaction read an invalid item name: {name!r:.80}")
