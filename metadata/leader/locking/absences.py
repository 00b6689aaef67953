"""The part of the lock history that the journal keeps, so that it outlasts the leader.

A client is *absent* if its session was closed although it may only be paused. While a client is
absent, each lock enters the journal before its new owner learns of the grant. That takes one entry
for each different lock, however often it changes hands. Without an absence, locks need no entries.

A leader of release 0.5 or older records no grants, and its term may leave no entry at all. An
absence therefore begins with a *placeholder*: a read-only session that seems to take locks, and
never reports them. An older leader must close such a session before it grants or lends any lock.
So the record is complete for as long as the placeholder is open, whichever node has led. Newer
releases keep placeholders apart from the sessions, and close one when they stop recording for it.

This is control state. The module does no I/O and reads no clock.

An absence lasts a day. After its first five minutes, lease holders repeat their latest 256 locks
without a round trip. A new `--survive` process that inherits locks causes the same entries for five
minutes, or for a day if the leader changes within that time.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from dfs.base.ids import SessionId
from dfs.metadata.leader.commit.requests import NONCE_SIZE
from dfs.metadata.leader.locking.grant_record import GrantRecord, RecordedGrant
from dfs.metadata.leader.sessions import READ_ONLY, SessionRecord, owned_label
from dfs.volume.entries import KNOWS_OPLOCKS, PLACEHOLDER_BIT, REPORTS_LOCKS
from dfs.volume.records.entry_types import SessionEntry
from dfs.volume.records.params import GrantFields, VolumeParams

PARAMETER: Final = "absences"
_LABEL = owned_label("the locks of an absent client", "")
_NONCE_PREFIX = REPORTS_LOCKS + KNOWS_OPLOCKS


class ClosingEntry(NamedTuple):
    """The journal entry that closed the session of an absent client."""

    seq: int
    stamp: int  # ns


def placeholder_id(sid: SessionId) -> SessionId:
    """The ID of a session's placeholder."""
    return SessionId(sid | PLACEHOLDER_BIT)


def absent_id(placeholder: SessionId) -> SessionId:
    """The ID of the session for which a placeholder stands."""
    return SessionId(placeholder & ~PLACEHOLDER_BIT)


def placeholder_of(sid: SessionId) -> SessionEntry:
    """The entry that opens the placeholder of a session."""
    nonce = _NONCE_PREFIX + sid.to_bytes(NONCE_SIZE - len(_NONCE_PREFIX))
    return SessionEntry(placeholder_id(sid), mode=READ_ONLY, nonce=nonce, label=_LABEL)


class ClientAbsences:
    """The absent clients of a volume, and the locks that were granted during their absence."""

    def __init__(self) -> None:
        self.placeholders: dict[SessionId, SessionRecord] = {}  # by their own IDs
        self.ends: dict[SessionId, ClosingEntry] = {}  # only of sessions whose record is complete
        self.grants = GrantRecord()  # Its events are journal entries.

    def unrecorded(self, grants: Iterable[GrantFields]) -> tuple[GrantFields, ...]:
        """Those of the locks that no entry has named since the latest absence began."""
        latest = max((end.seq for end in self.ends.values()), default=0)
        return tuple(g for g in grants if self.grants.exact.get(RecordedGrant(*g), 0) < latest)

    def apply_grants(self, seq: int, grants: Iterable[GrantFields]) -> None:
        """Apply a GRANTS entry."""
        for grant in grants:
            self.grants.add(RecordedGrant(*grant), seq)

    def apply_close(self, seq: int, stamp: int, sid: SessionId) -> None:
        """Apply the end of a session or of a placeholder."""
        if self.placeholders.pop(sid, None) is not None:
            self.ends.pop(absent_id(sid), None)
            self.grants.forget_until(min((end.seq for end in self.ends.values()), default=seq))
        elif placeholder_id(sid) in self.placeholders:
            self.ends[sid] = ClosingEntry(seq, stamp)

    def apply_exclusive_open(self) -> None:
        """Forget all absences, because the leader does not see the locks of such a session."""
        self.ends.clear()
        self.grants = GrantRecord()

    def save(self, seq: int, params: VolumeParams) -> VolumeParams:
        """The parameters for checkpoint entry `seq`, whose sessions include the placeholders."""
        if not self.ends:
            return params
        ends = tuple((sid, end.seq, end.stamp) for sid, end in self.ends.items())
        exact = tuple(self.grants.exact.items())
        return {**params, PARAMETER: (seq, ends, exact, tuple(self.grants.spans))}

    def restore(self, seq: int, params: VolumeParams) -> None:
        """Load what `save` has put into checkpoint entry `seq`."""
        saved_at, ends, exact, spans = params.get(PARAMETER, (0, (), (), ()))
        # COMPAT(0.5): its checkpoints repeat an earlier value, which lacks the grants since then.
        if saved_at == seq:
            self.ends = {sid: ClosingEntry(closed_at, stamp) for sid, closed_at, stamp in ends}
            self.grants = GrantRecord(exact, spans)
