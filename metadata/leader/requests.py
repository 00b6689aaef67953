"""What clients and timers ask of a volume's home, checked and in the form the core works on.

A request keeps its place in the core's queues until its outcome is known.  Its `token` belongs to
whoever submitted it.
"""

from collections.abc import Iterator
from typing import Any

from dfs.base.ids import SessionId
from dfs.errors import InvalidArgument
from dfs.volume.commitsize import MAX_READS, MAX_REQUEST, size_of
from dfs.volume.effects import Effect
from dfs.volume.items import GROUP_SIZE, MAX_KEY
from dfs.volume.validation import MAX_EFFECTS, validate

MAX_TXNS = 4096  # in one commit
NONCE_SIZE = 16
MANY = 512  # effects that are checked without giving others a turn: some 2 ms of work

Txn = tuple[tuple[bytes, ...], tuple[bytes, ...], tuple[Effect, ...]]  # (keys, groups, effects)


class Request:
    """Anything that waits for its turn at the home."""

    __slots__ = ("token",)
    token: Any


class Commit(Request):
    """Transactions of one session, judged together: `vol.commit`."""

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
        """See `vol.commit` of `dfs.wire.catalogue`; nothing is checked here."""
        self.token = None
        self.sid = sid
        self.no = no
        self.base = base
        self.txns = txns
        self.oldest = oldest
        self.epoch = epoch
        self.writing = any(txn[2] for txn in txns)
        self.size = sum([size_of(txn[2]) for txn in txns]) if self.writing else 0


class Open(Request):
    """A session that opens under an id that was just minted."""

    __slots__ = ("before", "mode", "name", "nonce", "sid")

    def __init__(
        self, sid: SessionId, mode: str, nonce: bytes, name: str, before: tuple[bytes, ...] = ()
    ) -> None:
        """See `vol.open` of `dfs.wire.catalogue`; nothing is checked here.

        `before`: nonces of sessions that this one will `Succeed`.
        """
        self.token = None
        self.before = before
        self.sid = sid
        self.mode = mode
        self.nonce = nonce
        self.name = name


class Close(Request):
    """Sessions that end: closed by their clients, or expired."""

    __slots__ = ("sids",)

    def __init__(self, sids: tuple[SessionId, ...]) -> None:
        """Sessions that are not open any more do no harm."""
        self.token = None
        self.sids = sids


class Succeed(Request):
    """A session takes the place of one whose process has died: `dfs.metadata.leader.session_recovery`."""

    __slots__ = ("nonce", "sid")

    def __init__(self, sid: SessionId, nonce: bytes) -> None:
        """`sid` is open already; `nonce`: of the one that ends."""
        self.token = None
        self.sid = sid
        self.nonce = nonce


class Delete(Request):
    """The volume ends, unless sessions are open: `vol.delete`."""

    __slots__ = ("force", "name", "sid")

    def __init__(self, sid: SessionId, name: str, *, force: bool = False) -> None:
        """`sid` was just minted; `force`: whoever has the volume open."""
        self.token = None
        self.sid = sid
        self.name = name
        self.force = force


class LeaseChange(Request):
    """What gives the volume's delegation to somebody, or takes it away."""

    __slots__ = ()


class GrantLease(LeaseChange):
    """A session gets the delegation, as soon as `dfs.metadata.leader.write_lease` admits it."""

    __slots__ = ("sid",)

    def __init__(self, sid: SessionId) -> None:
        """`sid` is open for writing."""
        self.token = None
        self.sid = sid


class ReturnLease(LeaseChange):
    """The holder gives the delegation back."""

    __slots__ = ("epoch", "sid")

    def __init__(self, sid: SessionId, epoch: int) -> None:
        """Nothing happens if `sid` does not hold it with that epoch."""
        self.token = None
        self.sid = sid
        self.epoch = epoch


class RevokeLease(LeaseChange):
    """The home takes the delegation of an epoch away and ends its holder's session."""

    __slots__ = ("epoch",)

    def __init__(self, epoch: int) -> None:
        """Nothing happens if the epoch is over."""
        self.token = None
        self.epoch = epoch


class Configure(Request):
    """The journal's members change: node numbers, and the version that follows the present one."""

    __slots__ = ("members", "version")

    def __init__(self, version: int, members: tuple[int, ...]) -> None:
        """See `CONFIG` of `dfs.volume.entries`."""
        self.token = None
        self.version = version
        self.members = members


class Checkpoint(Request):
    """A tree that was folded and stored: `root` holds every entry up to `covered`."""

    __slots__ = ("covered", "root", "round", "tree_bytes")

    def __init__(self, covered: int, root: bytes, tree_bytes: int, began: int = 0) -> None:
        """`tree_bytes` is an estimate of the tree's size.

        `began`: the collector's round in this volume when the fold began; its new nodes are no
        older.
        """
        self.token = None
        self.covered = covered
        self.root = root
        self.tree_bytes = tree_bytes
        self.round = began


class Flush(Request):
    """All sessions shall commit what they hold back: `vol.flush`."""

    __slots__ = ()


class Replay(Request):
    """What witnesses hold of the holder's work goes into the journal: `vol.replay`."""

    __slots__ = ()


class Rollback(Request):
    """The volume is what an older tree of it holds: `vol.rollback`."""

    __slots__ = ("root", "sid")

    def __init__(self, sid: SessionId, root: bytes) -> None:
        """`sid`: the only session, an exclusive one."""
        self.token = None
        self.sid = sid
        self.root = root


class Mark(Request):
    """A state of the volume is kept, and a round of the collector may begin with it."""

    __slots__ = ("round",)

    def __init__(self, number: int) -> None:
        """`number`: as of `vol.mark` of `dfs.wire.catalogue`."""
        self.token = None
        self.round = number


def check_commit(args: tuple[Any, ...]) -> int:
    """The number of effects in (sid, no, base, have, txns, oldest, epoch), as on the wire.

    Checks the transactions but not the effects themselves; raises `InvalidArgument`.  What passes
    this and `checks` can neither make the core fail nor, once `parse_commit` takes it, grow its
    memory beyond `MAX_REQUEST`.
    """
    txns = args[4]
    if not 0 < len(txns) <= MAX_TXNS:
        raise InvalidArgument(f"a commit holds 1 to {MAX_TXNS} transactions")
    count = 0
    for txn in txns:
        if type(txn) is not tuple or len(txn) != 3:
            raise InvalidArgument(f"a transaction is (keys, groups, effects), not {txn!r:.80}")
        _check_reads(txn[0], MAX_KEY)
        _check_reads(txn[1], GROUP_SIZE)
        if type(txn[2]) is not tuple or len(txn[2]) > MAX_EFFECTS:
            raise InvalidArgument(f"effects must be a tuple of at most {MAX_EFFECTS}")
        count += len(txn[2])
    return count


def check_effects(args: tuple[Any, ...], *, system: bool) -> Iterator[None]:
    """Check the effects of what passed `check_commit`; yields after some `MANY` of them each time.

    `system` admits items of the system volume.  Raises `InvalidArgument`.
    """
    left = MANY
    for _, _, effects in args[4]:
        for at in range(0, len(effects), MANY):
            part = effects[at : at + MANY]
            validate(part, system=system)
            left -= len(part)
            if left <= 0:
                left = MANY
                yield


def parse_commit(args: tuple[Any, ...]) -> tuple[Commit, int]:
    """The request and `have`, of arguments that passed the checks; or it is too large."""
    sid, no, base, have, txns, oldest, epoch = args
    request = Commit(sid, no, base, txns, oldest, epoch)
    if request.size > MAX_REQUEST:
        raise InvalidArgument(
            f"commit of {request.size} bytes is over the limit of {MAX_REQUEST}: split it"
        )
    return request, have


def _check_reads(names: Any, limit: int) -> None:
    if type(names) is not tuple or len(names) > MAX_READS:
        raise InvalidArgument(f"reads must be a tuple of at most {MAX_READS} names")
    for name in names:
        if type(name) is not bytes or len(name) > limit:
            raise InvalidArgument(f"a transaction read an invalid item name: {name!r:.80}")
