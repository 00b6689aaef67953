"""The *control state* of a volume: its sessions, parameters and write lease.

Only journal entries change the control state, and every checkpoint entry repeats it. Every leader
therefore rebuilds the same state.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from dfs.base.ids import SessionId
from dfs.errors import Corrupt
from dfs.volume.entries import OWNER_SEPARATOR, REPORTS_GC_CYCLE, REPORTS_LOCKS, REPORTS_ORPHANS
from dfs.volume.grants.evictions import host_of
from dfs.volume.records.entry_types import SessionFields, StoredControl
from dfs.volume.records.labels import checkpoint_params
from dfs.volume.records.params import VolumeParams
from dfs.volume.records.session_kinds import SessionKind, session_kind
from dfs.wire.geo_report import SESSION_NAME
from dfs.wire.methods.session_rpc import LastCommit

READ_WRITE, READ_ONLY = "rw", "ro"
EXCLUSIVE = "rwx"  # the only writer; see `clients/exclusion.py`
DELETED = "del"  # the marker of a deleted volume; see `deletion.py`
CONTROL_VERSION = 1
MAX_PREDECESSORS = 8  # predecessors of a session whose last outcome is kept
MAX_LABEL = 256  # characters, as in `vol.open`
_OWNER = OWNER_SEPARATOR  # separates name and owner in a label

Outcome = LastCommit | tuple[()]  # () if unknown


def owned_label(name: str, owner: str) -> str:
    """Join a session's name and owner into the *label* that the journal stores.

    Older releases take the label for the name, so their checkpoints preserve the owner.
    """
    if name == SESSION_NAME and not owner:
        return name  # COMPAT(0.3): it recognizes the sessions of dead workers by this exact name
    return f"{name.partition(_OWNER)[0][: MAX_LABEL - 1 - len(owner)]}{_OWNER}{owner}"


@dataclass(slots=True, eq=False)
class SessionRecord:
    """An open session, with the outcome of its last request that reached the journal.

    One outcome is enough, because a client sends a request only after the previous one is answered.
    """

    sid: SessionId
    mode: str
    nonce: bytes
    name: str  # The constructor takes a label, and splits off the owner.
    no: int = 0  # number of the last request
    seq: int = 0  # the entry that contains it
    results: tuple[bool, ...] = ()  # its commit results
    predecessors: dict[bytes, Outcome] = field(default_factory=dict)  # by nonce, oldest first
    commits: int = 0  # transactions that this leader has seen; only for monitoring
    owner: str | None = None  # a user's name, "" for an operator, or None if it was not recorded
    knows_format_6: bool | None = None  # only in this leader's memory; see `clients/format_gate.py`
    kind: SessionKind = field(init=False)
    host: str | None = field(init=False)  # None if the name identifies no process

    def __post_init__(self) -> None:
        self.kind = session_kind(self.name)
        if _OWNER in self.name:
            self.name, _, self.owner = self.name.partition(_OWNER)
        elif self.kind is SessionKind.GEO_WORKER:  # COMPAT(0.3): see `owned_label`
            self.owner = ""
        self.host = host_of(self.name)

    def has_label(self, label: str) -> bool:
        """Whether the label has this session's name, which `owned_label` may have shortened."""
        name = label.partition(_OWNER)[0]
        return name.startswith(self.name) or self.name.startswith(name)

    @property
    def writes(self) -> bool:
        """Whether the session may change the volume."""
        return self.mode != READ_ONLY

    @property
    def reports_gc_cycle(self) -> bool:
        """Whether its commits name a GC cycle. Releases without garbage collection name none."""
        return self.nonce.startswith(REPORTS_GC_CYCLE)

    @property
    def reports_orphans(self) -> bool:
        """Whether the session reports its open orphans; see `clients/open_orphans.py`."""
        return self.nonce.startswith(REPORTS_ORPHANS)

    @property
    def reports_locks(self) -> bool:
        """Whether the session may hold locks that concern others, and reports them on request."""
        return self.mode != EXCLUSIVE and self.nonce.startswith(REPORTS_LOCKS)

    @property
    def outcome(self) -> LastCommit:
        """The outcome of the last request that reached the journal, or else the session's ID."""
        return LastCommit(self.no, seq=self.seq if self.no else self.sid, verdicts=self.results)

    def succeed(self, old: SessionRecord) -> None:
        """Inherit the outcomes of a predecessor; see `clients/session_recovery.py`."""
        known = [*old.predecessors.items(), (old.nonce, old.outcome)]
        self.predecessors = dict([*self.predecessors.items(), *known][-MAX_PREDECESSORS:])

    def encode(self) -> SessionFields:
        """As a codec value, in the order of the constructor."""
        label = self.name if self.owner is None else owned_label(self.name, self.owner)
        return (self.sid, self.mode, self.nonce, label, self.no, self.seq, self.results)


class ControlState:
    """The decoded control state of a checkpoint entry."""

    __slots__ = ("epoch", "holder", "params", "sessions", "tree_bytes")

    def __init__(
        self,
        params: VolumeParams,
        sessions: Iterable[SessionRecord],
        epoch: int,
        holder: SessionId,
        tree_bytes: int,
    ) -> None:
        """`epoch` and `holder` (0: none) describe the write lease; `tree_bytes` is an estimate."""
        self.params = params
        self.sessions = list(sessions)
        self.epoch = epoch
        self.holder = holder
        self.tree_bytes = tree_bytes

    def encode(self) -> StoredControl:
        """As a codec value."""
        return StoredControl(
            version=CONTROL_VERSION,
            params=self.params,
            sessions=tuple(session.encode() for session in self.sessions),
            epoch=self.epoch,
            holder=self.holder,
            tree_bytes=self.tree_bytes,
        )

    @classmethod
    def decode(cls, value: object) -> ControlState:
        """Parse; raises `Corrupt` for anything that is not of this version."""
        if not isinstance(value, tuple) or len(value) != 6 or value[0] != CONTROL_VERSION:
            raise Corrupt(f"control state is not of version {CONTROL_VERSION}: {str(value)[:40]}")
        stored = StoredControl._make(value)
        try:
            sessions = [SessionRecord(*fields) for fields in stored.sessions]
            params = checkpoint_params(stored.params)
            return cls(params, sessions, stored.epoch, stored.holder, stored.tree_bytes)
        except (TypeError, ValueError) as e:
            raise Corrupt(f"malformed control state: {e}") from e
